//! Tests the import rules between this crate's modules by reading the sources. The compiler would let pipeline stages
//! depend on each other, and a rule that two of them need would end up in one of them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The base modules that every module may use: the generated types, the model, errors, the injected clock and RNG, metrics and tracing.
const BASE_MODULES: [&str; 17] = [
    "migrate",
    "previous_release",
    "version",
    "liveness",
    "api",
    "catalog",
    "data_guard",
    "error",
    "id",
    "metrics",
    "model",
    "chunking",
    "streams",
    "env",
    "timing",
    "traces",
    "tunnel",
];

/// What each module may import besides the base modules and itself.
const RULES: [(&str, &[&str]); 22] = [
    ("alerts", &["executor", "problems", "store"]),
    ("api", &[]),
    ("model", &[]),
    ("catalog", &[]),
    ("data_guard", &[]),
    ("store", &[]),
    ("inventory", &["releases", "store"]),
    ("reconciler", &["inventory", "store"]),
    ("orchestrator", &["reconciler", "routes", "scheduler", "store"]),
    ("allocator", &["reconciler", "routes", "store"]),
    ("scheduler", &["inventory", "reconciler", "store"]),
    ("volumes", &["inventory", "orchestrator", "reconciler", "scheduler", "store"]),
    ("one_off", &["reconciler", "store"]),
    ("releases", &["logs", "orchestrator", "routes", "sim", "store"]),
    (
        "problems",
        &[
            "ca",
            "certificates",
            "inventory",
            "logs",
            "node_reports",
            "one_off",
            "orchestrator",
            "raft",
            "releases",
            "routes",
            "sim",
            "store",
            "volumes",
        ],
    ),
    ("usage", &["store"]),
    ("routes", &["store"]),
    // The tests of `certificates` use the simulator's clock.
    ("certificates", &["executor", "routes", "sim", "store"]),
    ("dispatcher", &["certificates", "node_reports", "routes", "store", "usage", "transport"]),
    ("logs", &["store", "transport"]),
    ("images", &["executor", "raft", "store", "transport"]),
    ("agent", &["executor", "node_reports", "store", "transport"]),
];

/// The control API imports the modules that it queries or displays: logs, task usage, images, certificates, Raft membership, the allocator's
/// and the scheduler's preview for a service, and the snapshot format.
const CONTROL: [&str; 19] = [
    "alerts",
    "images",
    "executor",
    "problems",
    "certificates",
    "routes",
    "volumes",
    "inventory",
    "scheduler",
    "allocator",
    "backup",
    "ca",
    "logs",
    "one_off",
    "raft",
    "releases",
    "store",
    "usage",
    "transport",
];

fn sources(path: &Path, found: &mut Vec<PathBuf>) {
    if path.is_dir() {
        for entry in std::fs::read_dir(path).unwrap() {
            sources(&entry.unwrap().path(), found);
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        found.push(path.to_owned());
    }
}

/// The modules that a source file names after `crate::`.
fn named(text: &str) -> BTreeSet<String> {
    let identifier = |rest: &str| -> String {
        rest.chars().take_while(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || *c == '_').collect()
    };
    text.split("crate::").skip(1).map(identifier).filter(|name| !name.is_empty()).collect()
}

#[test]
fn cluster_modules_import_only_their_allowed_modules() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut rules: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (part, allowed) in RULES.into_iter().chain([("control", CONTROL.as_slice())]) {
        rules.insert(part, allowed.iter().copied().chain(BASE_MODULES).chain([part]).collect());
    }
    // The base modules must not import the modules built on them.
    rules.insert("model", BTreeSet::from(["api", "id", "migrate", "model", "previous_release"]));
    rules.insert("api", BTreeSet::from(["api"]));
    let mut broken = Vec::new();
    for (part, allowed) in &rules {
        let mut files = Vec::new();
        sources(&root.join(part), &mut files);
        files.extend(Some(root.join(format!("{part}.rs"))).filter(|file| file.is_file()));
        assert!(!files.is_empty(), "{part} is gone: take it out of the rules");
        for file in files {
            let text = std::fs::read_to_string(&file).unwrap();
            for name in named(&text).into_iter().filter(|name| !allowed.contains(name.as_str())) {
                broken.push(format!("{} imports crate::{name}", file.strip_prefix(&root).unwrap().display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}
