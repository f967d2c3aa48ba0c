//! Repository rules that the compiler does not check: layering, banned patterns, and names in the documents.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

fn repository() -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/..")).canonicalize().unwrap()
}

fn read(path: &str) -> String {
    fs::read_to_string(repository().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The crates of the workspace: where they are.
fn members() -> Vec<String> {
    let workspace: toml::Value = toml::from_str(&read("Cargo.toml")).unwrap();
    let members = workspace["workspace"]["members"].as_array().unwrap();
    members.iter().map(|member| member.as_str().unwrap().to_owned()).collect()
}

/// The sources below `directory`, paths within the repository.
fn sources(directory: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut left = vec![repository().join(directory)];
    while let Some(directory) = left.pop() {
        for entry in fs::read_dir(&directory).unwrap() {
            let path = entry.unwrap().path();
            // A crate inside another one is its own.
            if path.is_dir() && !path.join("Cargo.toml").exists() {
                left.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                found.push(path.strip_prefix(repository()).unwrap().display().to_string());
            }
        }
    }
    found.sort();
    assert!(!found.is_empty(), "{directory}");
    found
}

/// A source without its tests, which come last, and without comments.
fn code(path: &str) -> String {
    let text = read(path);
    let code = text.split("#[cfg(test)]\n").next().unwrap_or_default();
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    lines.collect::<Vec<_>>().join("\n")
}

fn is_test(path: &str) -> bool {
    path.contains("/tests/") || path.contains("tests.rs") || path.contains("/examples/") || path.contains("/sim/")
}

#[test]
fn crates_use_only_what_is_below_them() {
    let allowed: &[(&str, &[&str])] = &[
        ("runtime/common", &[]),
        ("image", &["skep-common"]),
        ("net", &["skep-common"]),
        ("runtime", &["skep-common", "skep-image", "skep-net"]),
        ("net/routes", &["skep-common"]),
        ("net/dns01", &["skep-common"]),
        ("net/traefik", &["skep-common", "skep-routes"]),
        ("net/proxy", &["skep-common", "skep-routes"]),
        ("cluster/api", &["skep-common", "skep-routes"]),
        ("cluster", &["skep-cluster-api", "skep-common", "skep-routes"]),
        ("cli/compose", &["skep-common", "skep-routes"]),
        ("cli/client", &["skep-common", "skep-compose"]),
        ("cli/base", &["skep-cluster", "skep-common", "skep-image", "skep-net", "skep-runtime"]),
        ("cli/docker-types", &["skep-base", "skep-cluster", "skep-common", "skep-image"]),
        ("image/buildkit", &["skep-base", "skep-common", "skep-image", "skep-runtime"]),
        ("runtime/volumes", &["skep-common", "skep-image"]),
        ("tests/support", &[]),
        (
            "cli/engine",
            &[
                "skep-base",
                "skep-buildkit",
                "skep-volumes",
                "skep-docker-types",
                "skep-cluster",
                "skep-common",
                "skep-compose",
                "skep-image",
                "skep-dns01",
                "skep-traefik",
                "skep-net",
                "skep-proxy",
                "skep-routes",
                "skep-runtime",
            ],
        ),
        ("cli/api", &["skep-common", "skep-engine", "skep-image", "skep-runtime"]),
        ("cli/dashboard", &["skep-api", "skep-engine", "skep-image", "skep-runtime"]),
        (
            "cli",
            &[
                "skep-api",
                "skep-client",
                "skep-common",
                "skep-compose",
                "skep-dashboard",
                "skep-engine",
                "skep-image",
                "skep-net",
                "skep-runtime",
            ],
        ),
        ("tests", &[]),
    ];
    // The programs of earlier releases use every library.
    for member in members().into_iter().filter(|member| member != "tests/compat") {
        let manifest: toml::Value = toml::from_str(&read(&format!("{member}/Cargo.toml"))).unwrap();
        let used = manifest.get("dependencies").and_then(toml::Value::as_table).into_iter().flatten();
        let used: BTreeSet<&str> =
            used.map(|(name, _)| name.as_str()).filter(|name| name.starts_with("skep-")).collect();
        let (_, may) =
            allowed.iter().find(|(name, _)| *name == member).unwrap_or_else(|| panic!("no rule for {member}"));
        let more: Vec<&&str> = used.iter().filter(|name| !may.contains(name)).collect();
        assert!(more.is_empty(), "{member} must not use {more:?}");
    }
}

/// `make test-all PART=macos` compiles the client. This finds the usual mistakes without that toolchain.
#[test]
fn the_client_needs_nothing_that_only_linux_has() {
    let portable = "anyhow base64 bcrypt flate2 gotmpl http idna imbl ipnet md-5 rand regex ring rustix saphyr-parser serde \
                    serde_json sha2 signal-hook skep-common skep-compose skep-routes strsim subtle tar tempfile thiserror yaml_serde";
    let common = read("runtime/common/src/lib.rs");
    let gated =
        common.split("#[cfg(target_os = \"linux\")]\npub mod ").skip(1).filter_map(|rest| rest.split(';').next());
    let mut banned: Vec<String> = gated.map(|module| format!("skep_common::{module}")).collect();
    assert!(!banned.is_empty());
    banned.push("os::linux".to_owned());
    for member in ["cli/client", "cli/compose", "net/routes", "runtime/common"] {
        let manifest: toml::Value = toml::from_str(&read(&format!("{member}/Cargo.toml"))).unwrap();
        for name in manifest["dependencies"].as_table().unwrap().keys() {
            assert!(portable.split(' ').any(|it| it == name), "{member}: list {name} here if it compiles for macOS");
        }
        for path in sources(member).iter().filter(|path| member != "runtime/common" && !is_test(path)) {
            let code = code(path);
            assert_eq!(banned.iter().find(|name| code.contains(*name)), None, "{path}");
        }
    }
}

/// The top-level modules of a crate, lowest layer first. A module imports only from its own layer, whose members are joined by `+`, and
/// from lower ones.
const LAYERS: [(&str, &str); 3] = [
    ("net", "model+error files kernel host state dns ports plan reconcile node+net"),
    (
        "runtime",
        "error_chain kernel error files shim_log cdi records watch follow events logs+launch rootless docker_paths streams copy \
         lifecycle shim oci runtime reexec",
    ),
    (
        "cli/engine",
        "time host ports filters mount release reconnect engine agent client convert advertised firewall blobs logins log_details volumes \
         networks images streams containers volume_data usage info nodes services compose maintenance+usage_history swarm_volumes proxy executor stacks swarm events migrate uninstall reexec",
    ),
];

/// Any module may add methods to its crate's handle.
const HANDLES: [&str; 2] = ["crate::net::Net;", "crate::runtime::Runtime;"];

#[test]
fn modules_import_only_from_lower_layers() {
    let mut violations = Vec::new();
    for (member, layers) in LAYERS {
        let layer = |module: &str| layers.split(' ').position(|layer| layer.split('+').any(|name| name == module));
        let root = format!("{member}/src");
        for path in sources(&root).iter().filter(|path| !is_test(path) && !path.ends_with("/properties.rs")) {
            let module = path[root.len() + 1..].split(['/', '.']).next().unwrap();
            if module == "lib" {
                continue;
            }
            let own = layer(module).unwrap_or_else(|| panic!("{path}: add {module} to LAYERS"));
            // A `pub use` keeps an item at its released path.
            let imports = code(path).replace("pub use crate::", "");
            let code = HANDLES.iter().fold(imports, |code, handle| code.replace(handle, ""));
            for rest in code.split("crate::").skip(1) {
                let named = match rest.strip_prefix('{') {
                    Some(list) => list.split('}').next().unwrap(),
                    None => rest.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap(),
                };
                let higher = named.split(',').map(str::trim).filter(|name| layer(name).is_some_and(|it| it > own));
                violations.extend(higher.map(|name| format!("{path} imports crate::{name}")));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn every_file_says_what_it_is() {
    for member in members() {
        for path in sources(&member) {
            let text = read(&path);
            assert!(text.starts_with("//!"), "{path} does not begin with what it is");
        }
    }
}

#[test]
fn the_platform_is_the_machines() {
    for member in members().iter().filter(|member| !member.starts_with("tests")) {
        for path in sources(member).iter().filter(|path| !is_test(path)) {
            let code = code(path);
            for written in ["linux/amd64", "\"amd64\"", "x86_64-unknown"] {
                // Names of architectures are translated in one place.
                let translates = path.starts_with("runtime/common/src/architecture")
                    || path == "image/src/platform.rs"
                    || path.contains("seccomp/");
                assert!(translates || !code.contains(written), "{path} has {written}");
            }
        }
    }
}

#[test]
fn no_error_is_told_by_its_words() {
    for member in members().iter().filter(|member| !member.starts_with("tests")) {
        for path in sources(member).iter().filter(|path| !is_test(path)) {
            let code = code(path);
            for habit in
                ["contains(\"not found", "contains(\"out of sequence", "contains(\"No such", "message().contains("]
            {
                assert!(!code.contains(habit), "{path} reads an error's text: {habit}");
            }
        }
    }
}

#[test]
fn the_command_line_does_not_know_the_wire() {
    for path in sources("cli") {
        for name in ["tonic", "skep_cluster"] {
            assert!(!read(&path).contains(name), "{path} knows {name}: the engine's requests and answers are docker's");
        }
    }
}

/// The table of invariants names the test that holds each.
#[test]
fn every_invariant_has_its_test() {
    assert_held(&read("docs/design/invariants.md"));
}

/// And so does that of what other engines have let happen.
#[test]
fn every_escape_has_its_test() {
    assert_held(&read("tests/tests/e2e/escapes.rs").replace("//! ", ""));
}

/// What the last column of a table names is there.
fn assert_held(table: &str) {
    let rows: Vec<&str> = table
        .lines()
        .filter(|line| line.starts_with("| ") && !line.starts_with("| what") && !line.starts_with("| invariant"))
        .collect();
    assert!(rows.len() > 10, "{rows:?}");
    let everything: String = members().iter().flat_map(|member| sources(member)).map(|path| read(&path)).collect();
    for row in rows {
        let held = row.trim_end_matches([' ', '|']).rsplit('|').next().unwrap();
        let names: Vec<&str> = held.split('`').skip(1).step_by(2).collect();
        assert!(!names.is_empty(), "nothing holds: {row}");
        for name in names {
            let test = format!("fn {}(", name.rsplit("::").next().unwrap());
            let lint = format!("{name} = ");
            let listed =
                everything.contains(&test) || read("Cargo.toml").contains(&lint) || repository().join(name).exists();
            assert!(listed, "there is no {name}, which is to hold: {row}");
        }
    }
}

#[test]
fn the_documents_name_targets_and_paths_that_exist() {
    let makefile = read("Makefile");
    for page in crate::manual::pages() {
        let text = fs::read_to_string(&page).unwrap();
        let prose: String = text.split("```").step_by(2).collect();
        for quoted in prose.split('`').skip(1).step_by(2) {
            if let Some(target) = quoted.strip_prefix("make ").and_then(|rest| rest.split(' ').next()) {
                let is_history = page.ends_with("CHANGELOG.md");
                assert!(is_history || makefile.contains(&format!("\n{target}:")), "{}: {quoted}", page.display());
            }
            let is_source = quoted.contains("/src/") || quoted.starts_with("tests/");
            if is_source && !quoted.contains([' ', '<', '*', '…']) {
                for path in alternatives(quoted) {
                    assert!(repository().join(&path).exists(), "{} names {path}", page.display());
                }
            }
        }
    }
}

/// `a/{b,c}/d` → `a/b/d`, `a/c/d`.
fn alternatives(path: &str) -> Vec<String> {
    let Some((before, rest)) = path.split_once('{') else { return vec![path.to_owned()] };
    let (inside, after) = rest.split_once('}').unwrap();
    inside.split(',').map(|one| format!("{before}{one}{after}")).collect()
}
