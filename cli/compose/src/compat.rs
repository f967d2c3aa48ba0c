//! Deprecated names, which keep programs written for earlier releases compiling.

use std::path::{Path, PathBuf};

use crate::load::ReadFileFn;
use crate::model::Blob;
use crate::{Environment, Error, Project, Result, Source, is_valid_project_name, load_env_files};

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `load_env_files`")]
pub fn complete(
    environment: &mut Environment,
    directory: &Path,
    env_files: &[PathBuf],
    read: ReadFileFn<'_>,
) -> Result<()> {
    load_env_files(environment, directory, env_files, read)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `is_valid_project_name`")]
pub fn is_name(name: &str) -> bool {
    is_valid_project_name(name)
}

impl Project {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `key_error`")]
    pub fn refused(&self, path: &[&str], message: impl std::fmt::Display) -> Error {
        self.key_error(path, message)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `services_in_dependency_order`")]
    pub fn ordered(&self) -> Vec<&str> {
        self.services_in_dependency_order()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `select_services`")]
    pub fn selected(&self, names: &[String], with_dependencies: bool) -> Result<Vec<&str>> {
        self.select_services(names, with_dependencies)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `with_restarted_dependents`")]
    pub fn restarted_with(&self, names: &[String]) -> Vec<String> {
        self.with_restarted_dependents(names)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `secret_or_config_source`")]
    pub fn source(&self, kind: &str, key: &str, resource: &Blob) -> Result<Source> {
        self.secret_or_config_source(kind, key, resource)
    }
}
