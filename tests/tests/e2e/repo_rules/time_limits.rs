//! The rule that `SKEP_TEST_SLOW` scales the tests' time limits.

use regex::Regex;

use super::{members, read, sources};

/// A timeout below ten seconds is exempt: tests use those to poll, or to see that nothing arrives.
#[test]
fn time_limits_in_tests_are_scaled() {
    let timeout = r"\b(timeout\(|(recv|shutdown)_timeout\(|set_(read|write)_timeout\(Some\(|connect_timeout\(.*, )";
    let deadline = r"Instant::now\(\) \+ |elapsed\(\) < ";
    let limit = r"(std::time::)?Duration::from_(secs\(\d\d|mins)|(\d+ \* )?(LIMIT|TIMEOUT)\b";
    let unscaled = Regex::new(&format!(r"({timeout}|{deadline})\s*({limit})").replace(r"\b", r"(?-u:\b)")).unwrap();
    let mut found = Vec::new();
    for path in members().iter().flat_map(|member| sources(member)) {
        if path.starts_with("tests/src/bin/bench/") {
            continue;
        }
        let source = read(&path);
        let start =
            if path.contains("tests/") || path.ends_with("tests.rs") { Some(0) } else { source.find("mod tests {") };
        let tests = start.map_or("", |start| &source[start..]);
        found.extend(unscaled.find_iter(tests).map(|call| format!("{path}: {}", call.as_str())));
    }
    assert!(found.is_empty(), "wrap these limits in skep_test_support::slow: {found:#?}");
}
