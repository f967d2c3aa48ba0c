//! Resolves symlinks in the paths that a Dockerfile copies, so that their targets are sent too.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use skep_builder::patterns::{Patterns, clean_path, has_wildcards};

/// The paths under `root` that must be sent for `paths` to resolve; `None` means all.
pub(crate) fn resolve_follow_paths(root: &Path, paths: &[String]) -> Option<BTreeSet<String>> {
    let mut resolver = SymlinkResolver { root, found: BTreeSet::new() };
    paths.iter().for_each(|path| resolver.follow_symlinks(path));
    (!resolver.found.contains("")).then_some(resolver.found)
}

struct SymlinkResolver<'a> {
    root: &'a Path,
    found: BTreeSet<String>,
}

impl SymlinkResolver<'_> {
    fn follow_symlinks(&mut self, path: &str) {
        let path = clean_path(path);
        let component_ends = path.match_indices('/').map(|(slash_index, _)| slash_index).chain([path.len()]);
        for component_end in component_ends {
            let (prefix, suffix) = path.split_at(component_end);
            let link_targets = self.read_symlink_targets(prefix);
            if link_targets.is_empty() && !suffix.is_empty() {
                continue;
            }
            // Skip a link that was already visited: it may be a loop.
            if self.found.insert(prefix.to_owned()) {
                link_targets.iter().for_each(|target| self.follow_symlinks(&format!("{target}{suffix}")));
            }
            return;
        }
    }

    /// The targets of the symlinks that match `path`, confined to the root directory.
    fn read_symlink_targets(&self, path: &str) -> Vec<String> {
        let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
        let names = match has_wildcards(name) {
            true => self.list_matching_names(parent, name),
            false => vec![name.to_owned()],
        };
        let link_targets = names.iter().filter_map(|name| fs::read_link(self.root.join(parent).join(name)).ok());
        link_targets.map(|link| Path::new("/").join(parent).join(link).to_string_lossy().into_owned()).collect()
    }

    fn list_matching_names(&self, directory: &str, pattern: &str) -> Vec<String> {
        let Ok(pattern) = Patterns::parse(&[pattern]) else { return Vec::new() };
        let entries = fs::read_dir(self.root.join(directory)).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        names.filter(|name| pattern.matches(name)).collect()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn build_context_includes_targets_of_copied_symlinks() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        fs::create_dir_all(root.join("a/b")).unwrap();
        for (link, target) in
            [("a/l", "../c"), ("c", "/a/b"), ("circle", "circle"), ("out", "../../x"), ("l1", "a"), ("l2", "/c")]
        {
            symlink(target, root.join(link)).unwrap();
        }
        for (path, found) in [
            ("a/b/file", vec!["a/b/file"]),
            ("a/l/file", vec!["a/b/file", "a/l", "c"]),
            ("circle/x", vec!["circle"]),
            ("out", vec!["out", "x"]),
            ("l?/file", vec!["a/b/file", "a/file", "c", "l?"]),
            ("*.txt", vec!["*.txt"]),
        ] {
            let sent = resolve_follow_paths(root, &[path.to_owned()]).unwrap();
            assert_eq!(sent.iter().map(String::as_str).collect::<Vec<_>>(), found, "{path}");
        }
        assert_eq!(resolve_follow_paths(root, &["a".to_owned(), "/".to_owned()]), None);
    }
}
