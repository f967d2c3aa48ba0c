//! Which crates and modules may use which others, as ARCHITECTURE.md states it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::Regex;

use super::{alternatives, assert_only_in, code, is_test, members, read, sources};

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

fn package_name(member: &str) -> String {
    manifest(member)["package"]["name"].as_str().unwrap().replace("skep-", "")
}

/// Cargo forbids only cycles. Each pair has the crates that must not depend, directly or not, on the crates of the second path.
const INDEPENDENT: [(&str, &str); 7] = [
    ("{runtime,image,net,cluster}", "cli"),
    ("{runtime,image,net,cli/docker-types,cli/compose,cli/client}", "cluster"),
    ("cluster/agent", "cluster/{manager,store}"),
    ("cluster/manager", "cluster/agent"),
    ("cluster/worker", "cluster/{agent,manager}"),
    // Only the worker reaches the kernel.
    ("cluster/{api,model,transport,store,agent,manager,sim}", "{image,cluster/worker,runtime/volumes}"),
    ("net", "image"),
];

#[test]
fn independent_crates_stay_independent() {
    let crates: BTreeMap<String, (String, BTreeSet<String>)> =
        members().into_iter().map(|it| (package_name(&it), (it.clone(), workspace_dependencies(&it)))).collect();
    let is_in = |member: &str, paths: &str| alternatives(paths).iter().any(|path| member.starts_with(path));
    for (users, forbidden) in INDEPENDENT {
        for (name, (user, _)) in crates.iter().filter(|(_, (member, _))| is_in(member, users)) {
            let mut pending = BTreeSet::from([name]);
            while let Some(name) = pending.pop_first() {
                let (member, dependencies) = &crates[name];
                assert!(!is_in(member, forbidden), "{user} depends on {member}");
                pending.extend(dependencies);
            }
        }
    }
}

#[test]
fn architecture_map_shows_every_crate_above_its_dependencies() {
    let page = read("ARCHITECTURE.md");
    let map = page.split_once("\n## Crates").unwrap().1.split("```").nth(1).unwrap().split_whitespace();
    let mut lower = BTreeSet::new();
    for member in map.rev().filter_map(|token| token.strip_suffix('/')) {
        assert!(workspace_dependencies(member).is_subset(&lower), "{member} depends on a crate above it");
        lower.insert(package_name(member));
    }
    assert_eq!(lower.len(), members().iter().filter(|member| !member.starts_with("tests")).count());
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
            "cli/src/{rootless,commands/agent/mod,commands/api,commands/completion/names}.rs",
            // This checks the host's AppArmor and SELinux.
            "cli/src/install/kernel.rs",
        ],
    );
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

/// The modules of a crate, lowest layer first. A module imports only from its own layer, whose members are joined by `+`, and from lower
/// ones. A file belongs to the longest path that is listed.
const LAYERS: [(&str, &str); 5] = [
    ("net", "model+error interface_options files kernel host state dns ports plan reconcile node+net"),
    (
        "runtime",
        "error_chain kernel error files shim_log cdi records migrate previous_release shim_releases watch follow events logs+launch rootless \
         docker_paths streams copy lifecycle shim oci runtime reexec asynchronous",
    ),
    (
        "cluster/manager",
        "usage logs images routes status::node_reports dispatcher volumes::inventory reconciler ca one_off allocator scheduler orchestrator \
         releases volumes status control+volumes::calls+routes::calls+releases::calls+releases::driver+status::calls+status::driver leader",
    ),
    ("cluster/worker", "agent_lock installation mount ports convert images volume_data proxy executor"),
    (
        "cli/engine",
        "time filters reconnect engine agent client previous_release convert \
         host host::properties host::advertised host::firewall host::checks host::logins host::log_details host::volumes host::networks \
         host::images host::streams host::containers host::volume_data host::usage host::info host::compose host::proxy host::events \
         swarm::blobs swarm::nodes swarm::services swarm::maintenance+swarm::usage_history swarm::volumes swarm::stacks swarm \
         installation reexec",
    ),
];

/// The imports that run upward, each by the start of its file's path.
const UPWARD_IMPORTS: [(&str, &str); 3] = [
    // Any module may add methods to its crate's handle.
    ("net/", "net::Net"),
    ("runtime/", "runtime::Runtime"),
    // The specs of a release count as users of their volumes before they are stored.
    ("cluster/manager/src/volumes/inventory/", "releases::"),
];

/// The paths within its own crate that a file imports or names. `module` is the file's own path.
fn used_paths(module: &str, code: &str) -> Vec<String> {
    static PATH: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"(crate::|(?:super::)+)((?:\w+::)*)(\{[^}]*|\w+)").unwrap());
    let mut paths = Vec::new();
    for found in PATH.captures_iter(code) {
        let levels_up = if &found[1] == "crate::" { usize::MAX } else { found[1].matches("super").count() };
        let segments = Vec::from_iter(module.split("::"));
        let ancestor: String =
            segments[..segments.len().saturating_sub(levels_up)].iter().flat_map(|it| [*it, "::"]).collect();
        let names = found[3].trim_start_matches('{').split(',').filter_map(|name| name.split_whitespace().next());
        paths.extend(names.map(|name| format!("{ancestor}{}{name}", &found[2])));
    }
    paths
}

#[test]
fn modules_import_only_from_lower_layers() {
    let mut violations = Vec::new();
    for (member, layers) in LAYERS {
        let layer = |path: &str| {
            let modules = layers
                .split(' ')
                .enumerate()
                .flat_map(|(index, layer)| layer.split('+').map(move |name| (index, name)));
            let enclosing = modules.filter(|(_, name)| format!("{path}::").starts_with(&format!("{name}::")));
            enclosing.max_by_key(|(_, name)| name.len()).map(|(index, _)| index)
        };
        let root = format!("{member}/src");
        for path in sources(&root).iter().filter(|path| !is_test(path) && !path.ends_with("plan/properties.rs")) {
            let module = path[root.len() + 1..].trim_end_matches(".rs").trim_end_matches("/mod").replace('/', "::");
            if module == "lib" {
                continue;
            }
            let own_layer = layer(&module).unwrap_or_else(|| panic!("{path}: add {module} to LAYERS"));
            for used in used_paths(&module, &code(path)) {
                let is_listed =
                    UPWARD_IMPORTS.iter().any(|(file, import)| path.starts_with(file) && used.starts_with(import));
                if layer(&used).is_some_and(|it| it > own_layer) && !is_listed {
                    violations.push(format!("{path} imports crate::{used}"));
                }
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn used_paths_are_resolved_from_the_crate_and_from_parents() {
    let code = "use crate::a::{B, c as d};\nuse super::{e, F};\nsuper::super::g::h();";
    assert_eq!(used_paths("x::y::z", code), ["a::B", "a::c", "x::y::e", "x::y::F", "x::g::h"]);
}
