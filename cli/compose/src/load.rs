//! Loads a project from Compose files: reads and interpolates the documents, resolves `extends` and `include`, and
//! merges them.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::include::{self, Includes};
use crate::interpolate::Interpolation;
use crate::location::{Error, Result, Warning};
use crate::node::{Entry, Map, Node, TreeSize, Value};
use crate::paths::PathBase;
use crate::project::{self, Project, ServiceFiles};
use crate::{Environment, canonical, deferred, dotenv, merge, short_syntax, yaml};

/// The file in the project directory that supplies variables for interpolation.
const ENV_FILE: &str = ".env";

/// The variable that holds the project name.
pub(crate) const PROJECT_NAME: &str = "COMPOSE_PROJECT_NAME";

/// A callback that reads a file as text.
pub(crate) type ReadFileFn<'a> = &'a dyn Fn(&Path) -> io::Result<String>;

/// The files and options of a project to load.
pub struct Request<'a> {
    /// The Compose files; each overrides the ones before.
    pub files: Vec<PathBuf>,
    /// The absolute project directory, against which relative paths are resolved.
    pub directory: PathBuf,
    /// The project name. Defaults to `name` in the files, then to the directory's name.
    pub name: Option<String>,
    /// The caller's environment variables.
    pub environment: Environment,
    /// Env files to read instead of `.env`.
    pub env_files: Vec<PathBuf>,
    /// Enabled profiles; `*` enables all.
    pub profiles: Vec<String>,
    /// Services that are enabled regardless of their profiles.
    pub services: Vec<String>,
    /// If true, variable references such as `${VAR}` in the Compose files are not expanded.
    pub is_raw: bool,
    /// The callback through which the loader reads files.
    pub read: ReadFileFn<'a>,
}

/// A loaded project and its warnings.
#[derive(Debug)]
pub struct Loaded {
    /// The loaded Compose project.
    pub project: Project,
    /// Warnings in line order, deduplicated.
    pub warnings: Vec<Warning>,
}

/// Loads a project from its Compose files.
///
/// # Errors
/// A file cannot be read or is invalid. The error has its name and line.
pub fn load(request: &Request<'_>) -> Result<Loaded> {
    load_project(request, ServiceFiles::Read)
}

pub(crate) fn load_without_service_files(request: &Request<'_>) -> Result<Loaded> {
    load_project(request, ServiceFiles::Skip)
}

pub(crate) fn load_selected(request: &Request<'_>) -> Result<Loaded> {
    let Loaded { mut project, mut warnings } = load_without_service_files(request)?;
    project.read_selected_service_files(request, &mut warnings)?;
    Ok(Loaded { project, warnings: without_repetitions(warnings) })
}

fn load_project(request: &Request<'_>, service_files: ServiceFiles<'_>) -> Result<Loaded> {
    let (tree, context, mut warnings) = load_tree(request, request.name.as_deref(), false)?;
    let project = Project::new(tree, project::LoadContext { service_files, ..context }, &mut warnings)?;
    Ok(Loaded { project, warnings: without_repetitions(warnings) })
}

pub(crate) fn without_repetitions(mut warnings: Vec<Warning>) -> Vec<Warning> {
    let mut seen_messages = BTreeSet::new();
    warnings.retain(|warning| seen_messages.insert(warning.message.clone()));
    warnings
}

/// Merges the files of a project. `name` is used instead of the request's project name.
pub(crate) fn load_tree<'a>(
    request: &'a Request<'a>,
    name: Option<&str>,
    defers_variables: bool,
) -> Result<(Node, project::LoadContext<'a>, Vec<Warning>)> {
    let mut loader = Loader {
        request,
        defers_variables,
        project_environment: Environment::new(),
        include_dependent_values: Vec::new(),
        blanks: Vec::new(),
        warnings: Vec::new(),
        includes: Includes::default(),
        copied: TreeSize::default(),
    };
    let mut environment = request.environment.clone();
    let path_base = loader.path_base_for_directory(&request.directory);
    read_env_files(&mut environment, &request.directory, &request.env_files, request.read, &mut loader.warnings)?;
    let name = name.map_or_else(|| loader.resolve_project_name(&environment), |name| Ok(name.to_owned()))?;
    let usual_name = environment.insert(PROJECT_NAME.to_owned(), name.clone());
    loader.project_environment = environment.clone();
    let mut tree = loader.load_and_merge_files(&request.files, &path_base, &environment)?;
    merge::finalize_merged_tree(&mut tree, &[]);
    canonical::wrap_single_backups(&mut tree);
    loader.remove_obsolete_keys(&mut tree);
    let include_dependent_values = loader.include_dependent_values;
    Ok((
        tree,
        project::LoadContext {
            blanks: loader.blanks,
            request,
            name,
            usual_name,
            environment,
            include_dependent_values,
            service_files: ServiceFiles::Read,
        },
        loader.warnings,
    ))
}

/// Reads a file that a project names.
///
/// # Errors
/// The file cannot be read; the message uses Go's wording.
pub(crate) fn read_file(request: &Request<'_>, path: &Path) -> Result<String> {
    (request.read)(path).map_err(|failure| file_open_error(path, &failure))
}

pub(crate) fn file_open_error(path: &Path, failure: &io::Error) -> Error {
    let reason = match failure.kind() {
        io::ErrorKind::NotFound => "no such file or directory".to_owned(),
        _ => failure.to_string(),
    };
    Error::new(format!("open {}: {reason}", path.display()))
}

/// Adds variables from the files in `env_files`, or else from `.env` in `directory`. Existing variables take precedence.
///
/// # Errors
/// A named file cannot be read or has an invalid line.
pub(crate) fn load_env_files(
    environment: &mut Environment,
    directory: &Path,
    env_files: &[PathBuf],
    read: ReadFileFn<'_>,
) -> Result<()> {
    read_env_files(environment, directory, env_files, read, &mut Vec::new())
}

pub(crate) fn read_env_files(
    environment: &mut Environment,
    directory: &Path,
    env_files: &[PathBuf],
    read: ReadFileFn<'_>,
    warnings: &mut Vec<Warning>,
) -> Result<()> {
    let default_files = [directory.join(ENV_FILE)];
    let files = if env_files.is_empty() { &default_files[..] } else { env_files };
    let mut file_variables = Environment::new();
    for file in files {
        let path = directory.join(file);
        // `.env` may be a directory, because Python virtual environments often have that name.
        let is_file_missing =
            |error: &io::Error| matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::IsADirectory);
        let text = match read(&path) {
            Err(error) if env_files.is_empty() && is_file_missing(&error) => continue,
            text => text.map_err(|error| file_open_error(&path, &error))?,
        };
        dotenv::parse_env_file(&path.display().to_string(), &text, environment, &mut file_variables, warnings)?;
    }
    for (name, value) in file_variables {
        environment.entry(name).or_insert(value);
    }
    Ok(())
}

/// The state of one [`load`].
pub(crate) struct Loader<'a> {
    pub(crate) request: &'a Request<'a>,
    /// Whether variables are left for later interpolation. See [`deferred`].
    defers_variables: bool,
    /// The project's variables, without those that includes add.
    pub(crate) project_environment: Environment,
    include_dependent_values: Vec<crate::Place>,
    blanks: Vec<crate::Blank>,
    pub(crate) warnings: Vec<Warning>,
    pub(crate) includes: Includes,
    /// The total size of the nodes that `extends` and `include` have copied so far.
    pub(crate) copied: TreeSize,
}

impl Loader<'_> {
    pub(crate) fn path_base_for_directory(&self, directory: &Path) -> PathBase {
        let home = self.request.environment.get("HOME").map(PathBuf::from);
        PathBase { directory: directory.to_owned(), home, defers_variables: self.defers_variables }
    }

    /// Determines the project name. It is needed first, because interpolation can refer to it.
    fn resolve_project_name(&self, environment: &Environment) -> Result<String> {
        let mut name = None;
        for path in &self.request.files {
            let file = Arc::from(path.display().to_string());
            for document in yaml::parse_documents(&file, &read_file(self.request, path)?)? {
                if let Some(node) = document.get("name")
                    && let Some(text) = node.as_text()
                {
                    let text = Interpolation::new(environment).interpolate(text);
                    name = Some(project::normalize_project_name(
                        &text.map_err(|message| Error::at(&node.position, message))?,
                    ));
                }
            }
        }
        match name.unwrap_or_else(|| project::project_name_from_directory(&self.request.directory)) {
            name if name.is_empty() => Err(Error::new("project name must not be empty: set one with --project-name")),
            name => Ok(name),
        }
    }

    /// Merges the files in order, with everything they include and extend.
    pub(crate) fn load_and_merge_files(
        &mut self,
        files: &[PathBuf],
        path_base: &PathBase,
        environment: &Environment,
    ) -> Result<Node> {
        let mut merged_tree = None;
        for path in files {
            for mut document in self.load_documents(path, path_base, environment)? {
                let included_resources = self.extract_and_load_includes(&mut document, path_base, environment)?;
                self.apply_service_extends(&mut document, &included_resources, path, path_base, environment)?;
                let earlier_tree =
                    merged_tree.unwrap_or_else(|| Node::new(&crate::Place::default(), Value::Map(Map::default())));
                merged_tree = Some(merge::merge_with_override(
                    earlier_tree,
                    include::merge_over_included(included_resources, document)?,
                    &[],
                )?);
            }
        }
        // An override file may hold nothing but comments.
        let first_file = files.first().map(|path| path.display().to_string()).unwrap_or_default();
        merged_tree.ok_or_else(|| Error::new(format!("{first_file}: empty compose file")))
    }

    /// The documents of a file, interpolated and in the long syntax.
    pub(crate) fn load_documents(
        &mut self,
        path: &Path,
        path_base: &PathBase,
        environment: &Environment,
    ) -> Result<Vec<Node>> {
        let file = Arc::from(path.display().to_string());
        let mut documents = yaml::parse_documents(&file, &read_file(self.request, path)?)?;
        for document in &mut documents {
            if !self.request.is_raw {
                let (warnings, blanks) = Interpolation::interpolate_document(environment, document)?;
                self.warnings.extend(warnings);
                self.blanks.extend(blanks);
                self.warnings.extend(short_syntax::check_volume_options(document)?);
            }
            if self.defers_variables {
                self.include_dependent_values
                    .extend(deferred::differing_values(document, [environment, &self.project_environment]));
                deferred::wrap_short_syntax(document, &[], path_base);
            }
            canonical::normalize_document(document)?;
            path_base.resolve_document_paths(document);
        }
        Ok(documents)
    }

    /// Removes the obsolete `version` key, with a warning.
    fn remove_obsolete_keys(&mut self, tree: &mut Node) {
        let Some(root) = tree.as_map_mut() else { return };
        let position = root.entry("version").map(|Entry { position, .. }| position.clone());
        if root.remove("version").is_some() {
            let message = "the attribute `version` is obsolete, it will be ignored, please remove it to avoid potential \
                           confusion";
            self.warnings.push(Warning { place: position, message: message.to_owned() });
        }
    }
}
