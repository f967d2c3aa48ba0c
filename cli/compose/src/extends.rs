//! Resolves `extends`. Each file is read once and each service is resolved once, so long chains take linear time.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::load::Loader;
use crate::location::{Error, Result};
use crate::node::Node;
use crate::paths::PathBase;
use crate::{Environment, merge};

/// The services of each file that `extends` has needed so far, by service name. Once resolved, a service replaces its original definition
/// here.
type ServicesByFile = BTreeMap<PathBuf, BTreeMap<String, Node>>;

fn services_in_document(document: &Node) -> impl Iterator<Item = (String, Node)> {
    let services = document.get("services").and_then(Node::as_map).into_iter().flat_map(|services| &services.0);
    services.map(|entry| (entry.key.clone(), entry.value.clone()))
}

impl Loader<'_> {
    /// Merges each service of `document` over the service that it extends, which may come from `included_resources`.
    pub(crate) fn apply_service_extends(
        &mut self,
        document: &mut Node,
        included_resources: &Node,
        path: &Path,
        path_base: &PathBase,
        environment: &Environment,
    ) -> Result<()> {
        let has_extends = |service: &Node| service.get("extends").is_some();
        if !document
            .get("services")
            .and_then(Node::as_map)
            .is_some_and(|service_map| service_map.0.iter().any(|service_entry| has_extends(&service_entry.value)))
        {
            return Ok(());
        }
        let mut files = ServicesByFile::from([(
            path.to_owned(),
            services_in_document(included_resources).chain(services_in_document(document)).collect(),
        )]);
        let Some(services) = document.as_map_mut().and_then(|root| root.get_mut("services")?.as_map_mut()) else {
            return Ok(());
        };
        for entry in services.0.iter_mut().filter(|entry| has_extends(&entry.value)) {
            entry.value =
                self.resolve_extends_chain(&mut files, (path.to_owned(), entry.key.clone()), path_base, environment)?;
        }
        Ok(())
    }

    fn resolve_extends_chain(
        &mut self,
        files: &mut ServicesByFile,
        start_service: (PathBuf, String),
        path_base: &PathBase,
        environment: &Environment,
    ) -> Result<Node> {
        let (mut current_service, mut path_base) = (start_service, self.path_base_for_directory(&path_base.directory));
        let (mut extends_chain, mut visited_services) = (Vec::new(), BTreeSet::new());
        // Follow `extends` until a service that extends no other.
        let mut resolved_service = loop {
            let mut service = files
                .get(&current_service.0)
                .and_then(|services| services.get(&current_service.1))
                .cloned()
                .unwrap_or_default();
            let Some(extends) = service.as_map_mut().and_then(|service| service.remove("extends")) else {
                break service;
            };
            let name = &current_service.1;
            if !visited_services.insert(current_service.clone()) {
                return Err(Error::at(
                    &extends.position,
                    format!("Circular reference: service {name:?} extends itself"),
                ));
            }
            let (parent_name, mut file) = (extends.text_at_key("service").to_owned(), current_service.0.clone());
            if !extends.text_at_key("file").is_empty() {
                file = path_base.to_absolute_path(extends.text_at_key("file"));
                path_base = self.path_base_for_directory(file.parent().unwrap_or(&path_base.directory));
            }
            if !files.contains_key(&file) {
                let mut documents = self.load_documents(&file, &path_base, environment)?.into_iter();
                let merged_document = documents.try_fold(Node::default(), |merged_document, document| {
                    merge::merge_with_override(merged_document, document, &[])
                })?;
                files.insert(file.clone(), services_in_document(&merged_document).collect());
            }
            if !files.get(&file).is_some_and(|services| services.contains_key(&parent_name)) {
                let message =
                    format!("cannot extend service {name:?}: service {parent_name:?} not found in {}", file.display());
                return Err(Error::at(&extends.position, message));
            }
            extends_chain.push((std::mem::replace(&mut current_service, (file, parent_name)), service));
        };
        for ((file, name), service) in extends_chain.into_iter().rev() {
            // Resolve the base service's `!reset` tags before merging. They apply only to the files that define the base service, not to
            // the service that extends it.
            merge::finalize_merged_tree(&mut resolved_service, &["services", &name]);
            self.copied.add_within_limits(resolved_service.tree_size(), &service.position)?;
            resolved_service = merge::merge_with_override(resolved_service, service, &["services", &name])?;
            files.entry(file).or_default().insert(name, resolved_service.clone());
        }
        Ok(resolved_service)
    }
}
