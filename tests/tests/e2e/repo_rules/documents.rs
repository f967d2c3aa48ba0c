//! Checks that the tests, make targets and paths which the documents name exist.

use std::fs;

use super::{alternatives, members, read, repository, sources};

/// The table of invariants names the test that checks each one.
#[test]
fn every_test_referenced_in_invariants_md_exists() {
    assert_held(&read("docs/design/invariants.md"));
}

/// The table of other engines' vulnerabilities names the test that covers each one.
#[test]
fn cve_table_names_existing_tests() {
    assert_held(&read("tests/tests/e2e/escapes.rs").replace("//! ", ""));
}

#[test]
fn every_test_in_the_list_of_long_tests_exists() {
    let everything: String = members().iter().flat_map(|member| sources(member)).map(|path| read(&path)).collect();
    for name in read("tests/long-tests.txt").lines().filter(|line| !line.starts_with('#')) {
        assert!(everything.contains(name.rsplit("::").next().unwrap()), "no test is called {name}");
    }
}

/// Asserts that everything named in a table's last column exists.
fn assert_held(table: &str) {
    let rows: Vec<&str> = table
        .lines()
        .filter(|line| line.starts_with("| ") && !line.starts_with("| what") && !line.starts_with("| invariant"))
        .collect();
    assert!(rows.len() > 10, "the table has too few rows: {rows:?}");
    let everything: String = members().iter().flat_map(|member| sources(member)).map(|path| read(&path)).collect();
    for row in rows {
        let last_column = row.trim_end_matches([' ', '|']).rsplit('|').next().unwrap();
        let names: Vec<&str> = last_column.split('`').skip(1).step_by(2).collect();
        assert!(!names.is_empty(), "this row names no test, lint or file: {row}");
        for name in names {
            let test = format!("fn {}(", name.rsplit("::").next().unwrap());
            let lint = format!("{name} = ");
            let listed =
                everything.contains(&test) || read("Cargo.toml").contains(&lint) || repository().join(name).exists();
            assert!(listed, "no test, lint or file is called {name}, in this row: {row}");
        }
    }
}

#[test]
fn make_targets_and_paths_named_in_docs_exist() {
    let makefile = read("Makefile");
    for page in crate::manual::pages() {
        let text = fs::read_to_string(&page).unwrap();
        let prose: String = text.split("```").step_by(2).collect();
        for quoted in prose.split('`').skip(1).step_by(2) {
            if let Some(target) = quoted.strip_prefix("make ").and_then(|rest| rest.split(' ').next()) {
                let is_history = page.ends_with("CHANGELOG.md");
                assert!(
                    is_history || makefile.contains(&format!("\n{target}:")),
                    "{}: no such target: {quoted}",
                    page.display()
                );
            }
            let is_source = quoted.contains("/src/") || quoted.starts_with("tests/");
            if is_source && !quoted.contains([' ', '<', '*', '…']) {
                for path in alternatives(quoted) {
                    assert!(repository().join(&path).exists(), "{} names {path}, which does not exist", page.display());
                }
            }
        }
    }
}
