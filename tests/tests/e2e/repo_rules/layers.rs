//! Which crates and modules may use which others, as ARCHITECTURE.md states it.

use std::collections::BTreeSet;

use regex::Regex;

use super::{assert_only_in, code, is_test, members, read, sources};

/// Each crate's folder and the workspace crates that it depends on, without `skep-`.
const DEPENDENCIES: &[(&str, &str)] = &[
    ("runtime/common", ""),
    ("net/roots", ""),
    ("net/http", "common"),
    ("net/routes", "common"),
    ("net/dns01", "common http"),
    ("net/traefik", "common routes"),
    ("net/proxy", "common routes"),
    ("net", "common"),
    ("image", "common http"),
    ("runtime/volumes", "common http image"),
    ("runtime", "common http image net"),
    ("cluster/api", "common routes"),
    ("cluster", "cluster-api common routes"),
    ("cli/base", "cluster common image net runtime"),
    ("image/builder", "common image runtime"),
    ("image/buildkit", "base builder common image runtime"),
    ("cli/compose", "common routes"),
    ("cli/docker-types", "base cluster common image"),
    ("cli/worker", "base cluster common dns01 http image net proxy routes runtime volumes"),
    (
        "cli/engine",
        "base builder buildkit cluster common compose docker-types http image net proxy routes runtime traefik volumes worker",
    ),
    ("cli/client", "common compose"),
    ("cli/api", "common engine image runtime"),
    ("cli/dashboard", "api common engine image runtime"),
    ("cli", "api client common compose dashboard engine http image net runtime"),
    ("tests/support", ""),
    ("tests", "test-support"),
];

fn manifest(member: &str) -> toml::Value {
    toml::from_str(&read(&format!("{member}/Cargo.toml"))).unwrap()
}

/// The workspace crates that a member uses outside its tests, on any platform.
fn workspace_dependencies(member: &str) -> BTreeSet<String> {
    let manifest = manifest(member);
    let platforms = manifest.get("target").and_then(toml::Value::as_table).into_iter().flat_map(toml::Table::values);
    let tables = platforms
        .chain([&manifest])
        .flat_map(|section| [section.get("dependencies"), section.get("build-dependencies")]);
    let names = tables.flatten().flat_map(|table| table.as_table().unwrap().keys());
    names.filter_map(|name| name.strip_prefix("skep-")).map(str::to_owned).collect()
}

#[test]
fn crates_depend_only_on_lower_layers() {
    let listed = DEPENDENCIES.iter().map(|(member, _)| *member);
    assert_eq!(listed.map(str::to_owned).collect::<BTreeSet<_>>(), BTreeSet::from_iter(members()));
    for (member, allowed) in DEPENDENCIES {
        let allowed: BTreeSet<String> = allowed.split_whitespace().map(str::to_owned).collect();
        assert_eq!(workspace_dependencies(member), allowed, "{member}");
    }
}

#[test]
fn architecture_map_shows_every_crate_above_its_dependencies() {
    let page = read("ARCHITECTURE.md");
    let map = page.split("```").nth(1).unwrap().split_whitespace();
    let mut lower = BTreeSet::new();
    for member in map.rev().filter_map(|token| token.strip_suffix('/')) {
        assert!(workspace_dependencies(member).is_subset(&lower), "{member} depends on a crate above it");
        lower.insert(manifest(member)["package"]["name"].as_str().unwrap().replace("skep-", ""));
    }
    assert_eq!(lower.len(), members().iter().filter(|member| !member.starts_with("tests")).count());
}

/// `BuildKit::build`, `BuildRelay::server` and `ImageLoader` have the engine's error type.
/// `BuildTarget::Directory` needs the extractor of `cp`.
#[test]
fn buildkit_crate_imports_only_allowlisted_items_from_base_and_runtime_crates() {
    let allowed = ["skep_base::blocking::run_blocking", "skep_base::error", "skep_runtime::unpack_to_host_path"];
    let import = Regex::new(r"skep_(base|runtime)(::[a-z_]+)*").unwrap();
    let code: String = sources("image/buildkit").iter().map(|path| code(path)).collect();
    let imports: BTreeSet<&str> = import.find_iter(&code).map(|path| path.as_str()).collect();
    assert_eq!(imports, BTreeSet::from(allowed));
}

#[test]
fn cli_api_and_dashboard_access_runtime_directly_only_in_allowlisted_files() {
    let front_ends = "cli/{src,api,dashboard}/";
    // The statement `node.runtime()?;` does not match: it only reports an unusable state directory early.
    let handles = r"\S .*\.runtime\(\)|\.runtime\(\)\??[^?;]|\W(Runtime|ImageStore|Net|NetworkStore)::";
    assert_only_in(
        front_ends,
        handles,
        &[
            "cli/src/context.rs",
            // These stream without an async runtime, which the engine's streams need.
            "cli/src/commands/container/{attach,copy,exec,lifecycle,logs,stats}.rs",
            "cli/src/{commands/compose/run,remote/images}.rs",
            // Samples containers as `stats` does.
            "cli/src/commands/ui/feed.rs",
        ],
    );
    let functions = r"skep_(image|net)::(\{([^}]*\s)?)?[a-z]|skep_runtime::(\{[^}]*)?(kernel|oci|rootless)";
    assert_only_in(
        front_ends,
        functions,
        &[
            // `skep oci` has no engine.
            "cli/src/{commands/oci/,terminal/child.rs}",
            // These set up their own process.
            "cli/src/{rootless,commands/agent,commands/api,commands/completion/names}.rs",
            // This checks the host's AppArmor and SELinux.
            "cli/src/install/kernel.rs",
        ],
    );
}

#[test]
fn executor_trait_is_implemented_only_in_the_worker_crate() {
    assert_only_in("{cli,cluster}/", r"impl (\w+::)*Executor for", &["cli/worker/"]);
}

/// `make test-all PART=macos` compiles the client. This finds the usual mistakes without that toolchain.
#[test]
fn client_crates_have_no_linux_only_dependencies() {
    let portable = "anyhow base64 bcrypt encoding_rs flate2 gotmpl hex http idna imbl ipnet md-5 rand regex ring rustix \
                    saphyr-parser serde serde_json sha2 signal-hook skep-common skep-compose skep-routes strsim subtle tar \
                    tempfile thiserror yaml_serde";
    let common = read("runtime/common/src/lib.rs");
    let gated =
        common.split("#[cfg(target_os = \"linux\")]\npub mod ").skip(1).filter_map(|rest| rest.split(';').next());
    let mut banned: Vec<String> = gated.map(|module| format!("skep_common::{module}")).collect();
    assert!(!banned.is_empty());
    banned.push("os::linux".to_owned());
    for member in ["cli/client", "cli/compose", "net/routes", "runtime/common"] {
        let manifest = manifest(member);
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
const LAYERS: [(&str, &str); 4] = [
    ("net", "model+error files kernel host state dns ports plan reconcile node+net"),
    (
        "runtime",
        "error_chain kernel error files shim_log cdi records migrate previous_release shim_releases watch follow events logs+launch rootless docker_paths streams copy \
         lifecycle shim oci runtime reexec",
    ),
    ("cli/worker", "agent_lock installation ports convert images volume_data proxy executor"),
    (
        "cli/engine",
        "time host filters mount release reconnect engine agent client previous_release convert advertised firewall host_checks blobs logins log_details volumes \
         networks images streams containers volume_data usage info nodes services compose maintenance+usage_history swarm_volumes proxy stacks swarm events migrate uninstall reexec",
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
            let module_layer = layer(module).unwrap_or_else(|| panic!("{path}: add {module} to LAYERS"));
            let imports = code(path);
            let code = HANDLES.iter().fold(imports, |code, handle| code.replace(handle, ""));
            for rest in code.split("crate::").skip(1) {
                let imported = match rest.strip_prefix('{') {
                    Some(list) => list.split('}').next().unwrap(),
                    None => rest.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap(),
                };
                let higher =
                    imported.split(',').map(str::trim).filter(|name| layer(name).is_some_and(|it| it > module_layer));
                violations.extend(higher.map(|name| format!("{path} imports crate::{name}")));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn cli_crate_does_not_use_tonic_or_cluster_crate() {
    for path in sources("cli") {
        for name in ["tonic", "skep_cluster"] {
            assert!(!read(&path).contains(name), "{path} mentions {name}: use the engine's Docker API types instead");
        }
    }
}
