//! The service, task or stack whose logs a client reads.

use std::sync::Arc;

use skep_cluster_model::error::Error;
use skep_cluster_model::{Service, Task};
use skep_cluster_store::View;
use skep_cluster_store::releases::STACK_LABEL;

#[derive(Debug, Clone)]
pub(crate) enum LogTarget {
    /// A service or a task in the store, by ID.
    Id(String),
    /// A stack, which may have been removed.
    Stack(String),
    /// The name or ID of a removed service or task, whose logs may exist only in the nodes' log archives.
    Removed(String),
}

impl LogTarget {
    fn services<'a>(&self, view: &'a View) -> Vec<&'a Arc<Service>> {
        match self {
            Self::Id(id) => view.services().get(id.as_str()).into_iter().collect(),
            Self::Stack(name) => view
                .services()
                .values()
                .filter(|stored_service| stored_service.spec.annotations.labels.get(STACK_LABEL) == Some(name))
                .collect(),
            Self::Removed(_) => Vec::new(),
        }
    }

    /// Returns the stored tasks of the service, task or stack whose logs are requested.
    pub(super) fn tasks<'a>(&'a self, view: &'a View) -> Vec<&'a Arc<Task>> {
        match self {
            Self::Id(id) => view.tasks_of_service(id).chain(view.tasks().get(id.as_str())).collect(),
            _ => self.services(view).into_iter().flat_map(|service| view.tasks_of_service(&service.id)).collect(),
        }
    }

    pub(super) fn is_task(&self, view: &View) -> bool {
        matches!(self, Self::Id(id) if view.tasks().contains_key(id.as_str()))
    }

    pub(super) fn exists(&self, view: &View) -> bool {
        self.is_task(view) || !self.services(view).is_empty()
    }

    /// The names and IDs by which a node selects logs.
    pub(super) fn references(&self, view: &View) -> Vec<String> {
        match self {
            Self::Id(reference) | Self::Removed(reference) => vec![reference.clone()],
            Self::Stack(_) => self.services(view).iter().map(|service| service.id.to_string()).collect(),
        }
    }

    pub(super) fn not_found_error(&self) -> Error {
        Error::not_found(match self {
            Self::Id(name) | Self::Removed(name) => format!("no such task or service: {name}"),
            Self::Stack(name) => format!("nothing found in stack: {name}"),
        })
    }
}
