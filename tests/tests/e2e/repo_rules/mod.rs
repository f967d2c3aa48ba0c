//! Repository rules that the compiler does not check. This file reads the sources; its modules hold the rules.

mod conventions;
mod documents;
mod layers;
mod message_text;
mod side_effects;
mod time_limits;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use regex::Regex;

fn repository() -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/..")).canonicalize().unwrap()
}

fn read(path: &str) -> String {
    fs::read_to_string(repository().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The directories of the workspace's crates.
fn members() -> Vec<String> {
    let workspace: toml::Value = toml::from_str(&read("Cargo.toml")).unwrap();
    let members = workspace["workspace"]["members"].as_array().unwrap();
    members.iter().map(|member| member.as_str().unwrap().to_owned()).collect()
}

/// The sources below `directory`, paths within the repository.
fn sources(directory: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut pending = vec![repository().join(directory)];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(&directory).unwrap() {
            let path = entry.unwrap().path();
            // A nested crate is a separate member.
            if path.is_dir() && !path.join("Cargo.toml").exists() {
                pending.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                found.push(path.strip_prefix(repository()).unwrap().display().to_string());
            }
        }
    }
    found.sort();
    assert!(!found.is_empty(), "{directory}");
    found
}

fn code(path: &str) -> String {
    strip_tests_and_comments(&read(path))
}

/// Relies on rustfmt: an item ends at the indentation of its attributes.
fn strip_tests_and_comments(source: &str) -> String {
    let (mut code, mut test_item_indent) = (String::new(), None);
    // Clippy allows no item after the test module.
    for line in source.lines().take_while(|line| !line.ends_with("mod tests {")) {
        let text = line.trim_ascii_start();
        let indent = line.len() - text.len();
        match test_item_indent {
            _ if text.starts_with("//") => {}
            Some(start) if indent == start && text.ends_with([';', ',', '}']) => test_item_indent = None,
            Some(_) => {}
            None if text == "#[cfg(test)]" => test_item_indent = Some(indent),
            None => code.extend([line, "\n"]),
        }
    }
    code
}

fn is_test(path: &str) -> bool {
    ["/tests/", "tests.rs", "/examples/", "/sim/", "/testing"].iter().any(|part| path.contains(part))
}

/// The path and [`code`] of every source file of the product.
static PRODUCT: LazyLock<Vec<(String, String)>> = LazyLock::new(|| {
    let members = members().into_iter().filter(|member| !member.starts_with("tests"));
    let paths = members.flat_map(|member| sources(&format!("{member}/src"))).filter(|path| !is_test(path));
    paths.map(|path| (path.clone(), code(&path))).collect()
});

/// Asserts that the product's code in `scope` matches `pattern` only in `allowed`, and that every entry of `allowed` is
/// still needed. Both are path prefixes, with [`alternatives`].
#[track_caller]
fn assert_only_in(scope: &str, pattern: &str, allowed: &[&str]) {
    let regex = Regex::new(pattern).unwrap();
    let allowed: Vec<String> = allowed.iter().copied().flat_map(alternatives).collect();
    let mut matches = Vec::new();
    for prefix in alternatives(scope) {
        let files: Vec<_> = PRODUCT.iter().filter(|(path, _)| path.starts_with(&prefix)).collect();
        assert!(!files.is_empty(), "{prefix} has no sources");
        matches.extend(files.into_iter().filter_map(|(path, code)| Some((path, regex.find(code)?.as_str()))));
    }
    let unused: Vec<_> =
        allowed.iter().filter(|prefix| !matches.iter().any(|(path, _)| path.starts_with(*prefix))).collect();
    matches.retain(|(path, _)| !allowed.iter().any(|prefix| path.starts_with(prefix)));
    assert!(matches.is_empty() && unused.is_empty(), "not allowed: {matches:#?}\nexceptions to remove: {unused:#?}");
}

/// `a/{b,c}/d` → `a/b/d`, `a/c/d`.
fn alternatives(path: &str) -> Vec<String> {
    let Some((before, rest)) = path.split_once('{') else { return vec![path.to_owned()] };
    let (inside, after) = rest.split_once('}').unwrap();
    inside.split(',').map(|one| format!("{before}{one}{after}")).collect()
}

#[test]
fn strip_tests_and_comments_removes_cfg_test_items_but_keeps_following_code() {
    let source =
        "#[cfg(test)]\nmod tests;\nimpl A {\n    #[cfg(test)]\n    fn b() {\n        c();\n    }\n    // d\n}\n";
    assert_eq!(strip_tests_and_comments(source), "impl A {\n}\n");
}
