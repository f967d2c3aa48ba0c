//! Resolves `include`. Each included file is a project with its own directory and variables, and is loaded once.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::load::{Loader, read_env_files};
use crate::location::{Error, Result};
use crate::node::{Entry, Map, Node, Origin, Value};
use crate::paths::PathBase;
use crate::{Environment, merge};

/// The sections that an included project contributes.
const RESOURCES: [&str; 6] = ["services", "networks", "volumes", "secrets", "configs", "models"];
const DEPTH_MAX: usize = 100;

/// The includes of one project.
#[derive(Default)]
pub(crate) struct Includes {
    /// The files of the includes that are being loaded, outermost first.
    open: Vec<Vec<PathBuf>>,
    /// Loaded includes, keyed by files, project directory and variables.
    loaded: BTreeMap<(Vec<PathBuf>, PathBuf, Environment), Node>,
}

impl Loader<'_> {
    /// Removes `include` from `document`, and returns the resources of all included projects.
    pub(crate) fn extract_and_load_includes(
        &mut self,
        document: &mut Node,
        path_base: &PathBase,
        environment: &Environment,
    ) -> Result<Node> {
        let mut all_resources = Node::new(&document.position, Value::Map(Map::default()));
        let Some(include_node) = document.as_map_mut().and_then(|root| root.remove("include")) else {
            return Ok(all_resources);
        };
        for include_item in
            include_node.as_list().ok_or_else(|| include_node.type_error("a list").prepend_path_key("include"))?
        {
            let mut included_project = self.load_included_project(include_item, path_base, environment)?;
            remove_identical_resources(&mut included_project, &all_resources);
            if let Some((section, entry, earlier_definition)) =
                resources_defined_in_both(&included_project, &all_resources).next()
            {
                let message = format!(
                    "conflicts with what is included from {}: define it in one of them only",
                    earlier_definition.position
                );
                return Err(Error::at(&entry.position, message).prepend_path_key(&entry.key).prepend_path_key(section));
            }
            all_resources = merge::merge_with_override(all_resources, included_project, &[])?;
        }
        Ok(all_resources)
    }

    fn load_included_project(
        &mut self,
        include_item: &Node,
        path_base: &PathBase,
        environment: &Environment,
    ) -> Result<Node> {
        let resolve_paths = |node: Option<&Node>| -> Vec<PathBuf> {
            let items = node.map_or(&[][..], |node| node.as_list().unwrap_or(std::slice::from_ref(node)));
            items.iter().filter_map(Node::as_text).map(|path| path_base.to_absolute_path(path)).collect()
        };
        let files = resolve_paths(include_item.get("path").or(Some(include_item)));
        let first_file =
            files.first().ok_or_else(|| Error::at(&include_item.position, "include: a path is missing"))?;
        let include_stack = &self.includes.open;
        if let Some(cycle_start) = include_stack.iter().position(|open_files| *open_files == files) {
            let format_files = |files: &Vec<PathBuf>| {
                files.iter().map(|file| file.display().to_string()).collect::<Vec<_>>().join(" + ")
            };
            let include_cycle: Vec<String> =
                include_stack[cycle_start..].iter().chain([&files]).map(format_files).collect();
            return Err(Error::at(
                &include_item.position,
                format!("include cycle detected: {}", include_cycle.join(" -> ")),
            ));
        }
        if include_stack.len() >= DEPTH_MAX {
            return Err(Error::at(&include_item.position, format!("includes are nested more than {DEPTH_MAX} deep")));
        }
        let included_base = self.path_base_for_directory(&match include_item.text_at_key("project_directory") {
            "" => first_file.parent().unwrap_or(&path_base.directory).to_owned(),
            directory => path_base.to_absolute_path(directory),
        });
        let mut environment = environment.clone();
        read_env_files(
            &mut environment,
            &included_base.directory,
            &resolve_paths(include_item.get("env_file")),
            self.request.read,
            &mut self.warnings,
        )
        .map_err(|error| error.with_default_position(&include_item.position))?;
        let cache_key = (files, included_base.directory.clone(), environment);
        let included_project = match self.includes.loaded.get(&cache_key) {
            Some(included_project) => included_project.clone(),
            None => {
                self.includes.open.push(cache_key.0.clone());
                let mut included_project = self.load_and_merge_files(&cache_key.0, &included_base, &cache_key.2)?;
                self.includes.open.pop();
                included_base.set_default_build_contexts(&mut included_project);
                self.resolve_included_variables(&mut included_project, &cache_key.2);
                if let Some(root) = included_project.as_map_mut() {
                    // Keep a misplaced `x-skep`, so that validation rejects it.
                    root.0
                        .retain(|entry| RESOURCES.contains(&entry.key.as_str()) || entry.key == crate::extensions::KEY);
                }
                self.includes.loaded.insert(cache_key, included_project.clone());
                included_project
            }
        };
        self.copied.add_within_limits(included_project.tree_size(), &include_item.position)?;
        Ok(included_project)
    }

    /// Resolves the variables that an included project refers to by name, and that only its env files set.
    fn resolve_included_variables(&self, included_project: &mut Node, environment: &Environment) {
        let lookup_variable =
            |name: &str| environment.get(name).filter(|_| !self.project_environment.contains_key(name));
        let variables =
            included_project.entries_mut("services").iter_mut().flat_map(|it| it.value.entries_mut("environment"));
        for variable in variables.filter(|variable| variable.value.value == Value::Null) {
            if let Some(text) = lookup_variable(&variable.key) {
                variable.value.value =
                    Value::Text(if self.request.is_raw { text.replace('$', "$$") } else { text.clone() });
            }
        }
        for section in ["secrets", "configs"] {
            for name in included_project
                .entries_mut(section)
                .iter_mut()
                .filter_map(|it| it.value.as_map_mut()?.get_mut("environment"))
            {
                if let Some(text) = name.as_text().and_then(lookup_variable) {
                    name.origin = Origin::IncludeVariable(text.as_str().into());
                }
            }
        }
    }
}

/// Merges a Compose document with the resources loaded from its `include` section. The document takes precedence, by the same rules as a
/// Compose override file.
pub(crate) fn merge_over_included(mut included_resources: Node, document: Node) -> Result<Node> {
    remove_identical_resources(&mut included_resources, &document);
    merge::merge_with_override(included_resources, document, &[])
}

/// The resources that both `included_project` and `other_project` define. Each item has the section name and the entries from
/// `included_project` and `other_project`.
fn resources_defined_in_both<'a>(
    included_project: &'a Node,
    other_project: &'a Node,
) -> impl Iterator<Item = (&'a str, &'a Entry, &'a Entry)> {
    RESOURCES.into_iter().flat_map(move |section_name| {
        let (included_map, other_map) = (
            included_project.get(section_name).and_then(Node::as_map),
            other_project.get(section_name).and_then(Node::as_map),
        );
        let entries = included_map.into_iter().flat_map(|map| &map.0);
        entries.filter_map(move |entry| Some((section_name, entry, other_map?.entry(&entry.key)?)))
    })
}

/// Removes the included resources that `other_project` defines identically, because merging would repeat the items of their lists.
fn remove_identical_resources(included_project: &mut Node, other_project: &Node) {
    for section in included_project.as_map_mut().into_iter().flat_map(|root| &mut root.0) {
        if let (Some(entries), Some(other_section)) = (section.value.as_map_mut(), other_project.get(&section.key)) {
            entries.0.retain(|entry| other_section.get(&entry.key) != Some(&entry.value));
        }
    }
}
