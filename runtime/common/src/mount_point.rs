//! Normalises mount targets in a container and detects duplicates.

use std::collections::BTreeSet;

/// An absolute path without `.`, `..` and doubled slashes, as the kernel would walk it if nothing on it were a link;
/// `..` stays below the root.
pub fn normalised(path: &str) -> String {
    let mut components: Vec<&str> = Vec::new();
    for component in path.split('/') {
        match component {
            "" | "." => {}
            ".." => _ = components.pop(),
            component => components.push(component),
        }
    }
    format!("/{}", components.join("/"))
}

/// The [normalised] mount target, which must be an absolute path other than the root.
pub fn target(path: &str) -> Option<String> {
    let target = path.starts_with('/').then(|| normalised(path))?;
    (target != "/").then_some(target)
}

/// Whether two paths name the same mount point.
pub fn same_place(first_path: &str, second_path: &str) -> bool {
    normalised(first_path) == normalised(second_path)
}

/// The first duplicate mount point, as spelled by its later occurrence.
pub fn duplicate<'a>(targets: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let mut seen_targets = BTreeSet::new();
    targets.into_iter().find(|target| !seen_targets.insert(normalised(target)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_targets_are_normalized_below_the_root() {
        assert_eq!(target("/a//b/./../c/").as_deref(), Some("/a/c"));
        assert_eq!(target("/../../etc").as_deref(), Some("/etc"));
        for none in ["/..", "/", "//", "relative", "", "./a"] {
            assert_eq!(target(none), None, "{none}");
        }
    }

    #[test]
    fn duplicate_mount_targets_are_detected_after_normalization() {
        assert!(same_place("/data", "/data/"));
        assert!(same_place("/data", "//x/../data/."));
        assert!(!same_place("/data", "/data/x"));
        assert_eq!(duplicate(["/a", "/b", "/a/"]), Some("/a/"));
        assert_eq!(duplicate(["/a", "/a/b", "/b"]), None);
        assert_eq!(duplicate([]), None);
    }
}
