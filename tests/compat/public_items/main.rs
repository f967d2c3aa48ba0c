//! New public items are listed deliberately, and new public types can grow. See ../README.md.
#![allow(clippy::unwrap_used, clippy::panic, clippy::disallowed_methods)]

mod scan;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// The member that marks a type which other crates can construct or match in full.
const EXHAUSTIVE: &str = "(exhaustive)";

/// The members of each `CRATE NAME`. A key has no module path, so that an item can move. Items with the same name share a key, and
/// repeat their members.
type Items = BTreeMap<String, Vec<String>>;

fn parse_list(text: &str) -> Items {
    let mut items = Items::new();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (key, members) = line.split_once(": ").unwrap_or_else(|| panic!("{line:?} is not `CRATE NAME: MEMBER…`"));
        items.entry(key.to_owned()).or_default().extend(members.split(' ').map(str::to_owned));
    }
    items
}

fn format_list(items: &Items) -> String {
    items.iter().map(|(key, members)| format!("{key}: {}\n", members.join(" "))).collect()
}

fn subtract(items: &Items, known: &Items) -> Items {
    let mut rest = items.clone();
    rest.retain(|key, members| {
        for member in known.get(key).into_iter().flatten() {
            if let Some(index) = members.iter().position(|it| it == member) {
                members.remove(index);
            }
        }
        !members.is_empty()
    });
    rest
}

fn violations(current: &Items, released: &Items, added: &Items) -> String {
    let new = subtract(current, released);
    let mut exhaustive = new.clone();
    exhaustive.retain(|_, members| members.iter().any(|member| member == EXHAUSTIVE));
    let findings = [
        ("Make these types #[non_exhaustive]", exhaustive),
        ("Make these private, or list them in added.txt", subtract(&new, added)),
        ("Remove these from added.txt", subtract(added, &new)),
    ];
    let findings = findings.iter().filter(|(_, items)| !items.is_empty());
    findings.map(|(remedy, items)| format!("{remedy}:\n{}", format_list(items))).collect()
}

#[test]
fn new_public_items_are_listed_and_new_public_types_are_non_exhaustive() {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    let workspace: toml::Value = toml::from_str(&fs::read_to_string(root.join("Cargo.toml")).unwrap()).unwrap();
    let mut current = Items::new();
    for member in workspace["workspace"]["members"].as_array().unwrap().iter().filter_map(toml::Value::as_str) {
        let directory = root.join(member).join("src");
        if !member.starts_with("tests") && directory.join("lib.rs").exists() {
            current.extend(scan::public_items(
                member,
                &fs::read_to_string(directory.join("lib.rs")).unwrap(),
                &directory,
            ));
        }
    }
    assert!(current.contains_key("cluster/api HeartbeatRequest"), "the generated code was not read");

    let lists = root.join("tests/compat/public_items");
    let read = |name: &str| parse_list(&fs::read_to_string(lists.join(name)).unwrap());
    let added = read("added.txt");
    if std::env::var("SKEP_RELEASED_ITEMS").as_deref() == Ok("write") {
        let header = "# The public items of the last release. Generated: do not edit.\n".to_owned();
        fs::write(lists.join("released.txt"), header + &format_list(&subtract(&current, &added))).unwrap();
    }
    let report = violations(&current, &read("released.txt"), &added);
    assert!(report.is_empty(), "see tests/compat/README.md\n{report}");
}

#[test]
fn public_item_rule_reports_each_kind_of_addition() {
    let scan = |more: &str| scan::public_items("c", &format!("pub struct Old; {more}"), Path::new(""));
    let report = |more: &str, added: &str| violations(&scan(more), &scan(""), &parse_list(added));
    assert_eq!(report("pub(crate) struct A; impl Old { fn f() {} } #[cfg(test)] pub fn g() {}", ""), "");
    for (source, line) in [
        ("pub fn f() {}", "c f: (fn)"),
        ("impl Old { pub fn f() {} }", "c Old: f"),
        ("pub use other::{A as B};", "c B: (use)"),
        ("pub trait T { fn f(); }", "c T: (trait) f"),
        ("pub struct A { pub a: u8, b: u8 }", "c A: (struct) a"),
        ("#[non_exhaustive] pub enum A { B }", "c A: (enum) B"),
        ("macro_rules! m { ($f:ident) => { pub fn $f() {} } } m!(f);", "c m!: f"),
    ] {
        assert_eq!(report(source, ""), format!("Make these private, or list them in added.txt:\n{line}\n"));
        assert_eq!(report(source, line), "");
        assert!(report("", line).starts_with("Remove these"));
    }
    for source in ["pub struct A { pub a: u8 }", "pub enum A {}", "mod other { pub struct Old; }"] {
        let listed = format_list(&subtract(&scan(source), &scan("")));
        assert!(report(source, &listed).starts_with("Make these types #[non_exhaustive]"), "{source}");
    }
}
