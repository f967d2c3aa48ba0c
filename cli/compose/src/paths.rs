//! Resolves relative paths in a Compose file to absolute ones, before merging loses track of the file they came from.

use std::path::{Component, Path, PathBuf};

use crate::deferred::starts_with_variable;
use crate::node::{Node, Origin, Value};

/// The directory that relative paths are resolved against, and the home directory for `~`.
#[derive(Debug, Clone)]
pub(crate) struct PathBase {
    pub(crate) directory: PathBuf,
    pub(crate) home: Option<PathBuf>,
    /// Whether the document is interpolated later, in which case `$` in the base and home directories must be escaped.
    pub(crate) defers_variables: bool,
}

impl PathBase {
    /// Makes a file path absolute.
    pub(crate) fn to_absolute_path(&self, path: &str) -> PathBuf {
        let home =
            path.strip_prefix('~').filter(|rest| rest.is_empty() || rest.starts_with('/')).zip(self.home.as_ref());
        normalize_path(&match home {
            Some((rest, home)) => home.join(rest.trim_start_matches('/')),
            None => self.directory.join(path),
        })
    }

    /// Makes a path in a Compose document absolute, unless it starts with a variable that has not been interpolated yet.
    pub(crate) fn resolve(&self, path: &str) -> String {
        if !self.defers_variables {
            return self.to_absolute_path(path).display().to_string();
        }
        if starts_with_variable(path) {
            return path.to_owned();
        }
        let escape_dollars = |path: &PathBuf| PathBuf::from(path.display().to_string().replace('$', "$$"));
        let escaped_base = Self {
            directory: escape_dollars(&self.directory),
            home: self.home.as_ref().map(escape_dollars),
            defers_variables: false,
        };
        // Only the directories before the first variable are normalised.
        match path.find('$').map(|prefix_len| path[..prefix_len].rfind('/').map_or(0, |slash| slash + 1)) {
            Some(prefix_len) => {
                format!("{}/{}", escaped_base.resolve(&path[..prefix_len]).trim_end_matches('/'), &path[prefix_len..])
            }
            None => escaped_base.resolve(path),
        }
    }

    /// Resolves every host path in a document.
    pub(crate) fn resolve_document_paths(&self, document: &mut Node) {
        for_each_in_section(document, "services", |service| self.resolve_service_paths(service));
        for section in ["secrets", "configs"] {
            for_each_in_section(document, section, |resource| self.field(resource, "file"));
        }
        for_each_in_section(document, "volumes", |volume| {
            // A volume of the `local` driver that bind-mounts a directory.
            if let Some(options) = field(volume, "driver_opts")
                && options.text_at_key("o").split(',').any(|option| option == "bind")
            {
                self.field(options, "device");
            }
        });
    }

    /// Defaults each build's context to this directory. Apply it to the merged project: one file may leave the context
    /// to another.
    pub(crate) fn set_default_build_contexts(&self, project: &mut Node) {
        for_each_in_section(project, "services", |service| {
            let Some(build_section) =
                field(service, "build").filter(|build_section| build_section.get("context").is_none())
            else {
                return;
            };
            let context = Node::text(&build_section.position, self.resolve("."));
            if let Some(build_section) = build_section.as_map_mut() {
                build_section.set("context", context);
            }
        });
    }

    fn resolve_service_paths(&self, service: &mut Node) {
        if let Some(build_section) = field(service, "build") {
            if is_local_build_context(build_section.text_at_key("context")) {
                self.field(build_section, "context");
            }
            if let Some(contexts) = field(build_section, "additional_contexts").and_then(Node::as_map_mut) {
                contexts.0.iter_mut().for_each(|entry| {
                    if entry.value.as_text().is_some_and(is_local_build_context) {
                        self.resolve_path_in_node(&mut entry.value);
                    }
                });
            }
        }
        for_each_item(service, "env_file", |file| self.field(file, "path"));
        for_each_item(service, "label_file", |file| self.resolve_path_in_node(file));
        for_each_item(service, "volumes", |mount| {
            if mount.text_at_key("type") == "bind" {
                self.field(mount, "source");
            }
        });
    }

    fn field(&self, node: &mut Node, key: &str) {
        if let Some(value) = field(node, key) {
            self.resolve_path_in_node(value);
        }
    }

    fn resolve_path_in_node(&self, node: &mut Node) {
        if let Value::Text(text) = &mut node.value
            && !text.is_empty()
        {
            if !text.starts_with('/') {
                node.origin = Origin::RelativePath;
            }
            *text = self.resolve(text);
        }
    }
}

fn field<'a>(node: &'a mut Node, key: &str) -> Option<&'a mut Node> {
    node.as_map_mut()?.get_mut(key)
}

fn for_each_in_section(document: &mut Node, section: &str, update_node: impl Fn(&mut Node)) {
    document.entries_mut(section).iter_mut().for_each(|entry| update_node(&mut entry.value));
}

fn for_each_item(node: &mut Node, key: &str, update_node: impl Fn(&mut Node)) {
    if let Some(Value::List(list)) = field(node, key).map(|node| &mut node.value) {
        list.iter_mut().for_each(update_node);
    }
}

/// Whether a build context is a local directory, not a remote repository or image.
fn is_local_build_context(context: &str) -> bool {
    !context.contains("://")
        && !["git@", "github.com/", "service:", "target:"].iter().any(|prefix| context.starts_with(prefix))
}

/// Removes `.` and `..` lexically.
pub(crate) fn normalize_path(path: &Path) -> PathBuf {
    let mut normalized_path = PathBuf::new();
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir if normalized_path.file_name().is_some() => {
                normalized_path.pop();
            }
            other => normalized_path.push(other),
        }
    }
    normalized_path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_paths_resolve_against_compose_file_directory() {
        let base = PathBase { directory: "/srv/shop".into(), home: Some("/root".into()), defers_variables: false };
        for (path, expected) in [
            (".", "/srv/shop"),
            ("./a/../b", "/srv/shop/b"),
            ("../c", "/srv/c"),
            ("/d", "/d"),
            ("~/e", "/root/e"),
            ("~user", "/srv/shop/~user"),
        ] {
            assert_eq!(base.to_absolute_path(path), Path::new(expected), "{path}");
        }
        assert!(
            is_local_build_context("./app")
                && !is_local_build_context("https://a/b.git")
                && !is_local_build_context("docker-image://a")
        );
    }
}
