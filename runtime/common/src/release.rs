//! The one rule for versions: a process talks only to its own release and the one before.

/// This release.
pub const CURRENT: &str = env!("CARGO_PKG_VERSION");
/// The oldest release whose nodes and running containers work with this one.
pub const PREVIOUS: &str = "0.3.0";

/// The major and the minor number of a version. Builds that differ only in the rest count as one release.
pub fn series(version: &str) -> Vec<u64> {
    version.split('.').take(2).map_while(|number| number.parse().ok()).collect()
}

/// The start of the one refusal for older processes. `subject` says which they are, as in "node web1 runs".
pub fn too_old(subject: &str) -> String {
    format!("{subject} a release of skep that is too old: {CURRENT} works only with {PREVIOUS} and later")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_their_first_two_numbers() {
        assert_eq!(series("0.4.1-rc.1"), series("0.4.0"));
        assert!(series("0.10.0") > series("0.9.7") && series("1.0.0") > series("0.10.0"));
        assert!(series(PREVIOUS) < series(CURRENT));
    }
}
