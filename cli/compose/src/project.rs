//! A merged Compose project: applies defaults and profiles, and validates references between its parts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::bundle::ResolvedService;
use crate::location::{Error, Place, Result, Warning};
use crate::model::{Blob, Condition, Dependency, Model, Network, Service, Volume};
use crate::node::{Node, Origin};
use crate::{Environment, ImagePolicy, Request, dotenv, load, order, output, read};

/// The network for services that list no networks.
pub(crate) const DEFAULT_NETWORK: &str = "default";

/// The variable that selects profiles when the request names none.
const PROFILES: &str = "COMPOSE_PROFILES";

/// A Compose project: services and their resources.
#[derive(Debug, Clone)]
pub struct Project {
    /// The project name.
    pub name: String,
    /// The project name from the variables, files or directory, ignoring an explicitly requested name such as a stack's.
    pub usual_name: String,
    /// The project directory.
    pub directory: PathBuf,
    /// The project's Compose files, as listed in the request.
    pub files: Vec<PathBuf>,
    /// The enabled services.
    pub services: BTreeMap<String, Service>,
    /// Services whose profiles are not enabled.
    pub inactive: BTreeMap<String, Service>,
    /// Networks, by their keys in the Compose files.
    pub networks: BTreeMap<String, Network>,
    /// The top-level `volumes`, by key.
    pub volumes: BTreeMap<String, Volume>,
    /// The top-level `secrets`, by key.
    pub secrets: BTreeMap<String, Blob>,
    /// The top-level `configs`, by key.
    pub configs: BTreeMap<String, Blob>,
    pub(crate) environment: Environment,
    pub(crate) tree: Node,
    pub(crate) blanks: Vec<crate::Blank>,
    /// The contents of secrets and configs, if the project was loaded on another machine.
    pub(crate) bundled_contents: Option<BTreeMap<String, Vec<u8>>>,
    /// The position of each service in `tree`, whose maps are searched linearly.
    positions: BTreeMap<String, usize>,
    /// The files were loaded without interpolation.
    is_raw: bool,
}

/// The source of a secret's or config's content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// The secret or config is `external`: it must already exist, and the project supplies no content.
    External,
    /// A local file.
    File(PathBuf),
    /// The project itself supplies the content of the secret or config.
    Text(String),
}

/// The inputs for loading a project, other than its Compose files.
#[derive(Clone)]
pub(crate) struct LoadContext<'a> {
    pub(crate) request: &'a Request<'a>,
    pub(crate) name: String,
    /// The project name to use when no name is explicitly requested: `COMPOSE_PROJECT_NAME` from the caller's environment or env files, if
    /// set. For a project received from another host, this is the sender's `Project::usual_name`.
    pub(crate) usual_name: Option<String>,
    pub(crate) environment: Environment,
    /// The values that were not interpolated, and need a variable from the env file of an `include`.
    pub(crate) include_dependent_values: Vec<Place>,
    pub(crate) blanks: Vec<crate::Blank>,
    pub(crate) service_files: ServiceFiles<'a>,
}

/// What to do with the `env_file` and `label_file` of services.
#[derive(Clone, Copy)]
pub(crate) enum ServiceFiles<'a> {
    Read,
    Skip,
    /// The enabled services of a project received from another host. The sending host has already read their `env_file` and `label_file`
    /// files.
    Resolved(&'a BTreeMap<String, ResolvedService>),
}

impl LoadContext<'_> {
    pub(crate) fn enables_profile(&self, profile: &str) -> bool {
        let matches_profile = |name: &str| name == profile || name == "*";
        match self.request.profiles.as_slice() {
            [] => self
                .environment
                .get(PROFILES)
                .is_some_and(|profile_list| profile_list.split(',').map(str::trim).any(matches_profile)),
            names => names.iter().map(String::as_str).any(matches_profile),
        }
    }
}

impl Project {
    pub(crate) fn new(mut tree: Node, context: LoadContext<'_>, warnings: &mut Vec<Warning>) -> Result<Self> {
        let LoadContext { request, name, usual_name, environment, blanks, .. } = context.clone();
        if !request.is_raw {
            crate::enums::normalize_enum_values(&mut tree)?;
        }
        let Model { name: declared_name, services, networks, volumes, secrets, configs, models: ai_models } =
            read::deserialize_from_node(&tree)?;
        if !request.is_raw {
            crate::extensions::validate::validate_values(&tree)?;
        }
        let usual_name = usual_name.into_iter().chain([declared_name]).find(|name| !name.is_empty());
        let usual_name = usual_name.unwrap_or_else(|| project_name_from_directory(&request.directory));
        let selected_services = with_same_profile_dependencies(&services, &request.services);
        let is_active = |name: &String, service: &Service| {
            service.profiles.is_empty()
                || selected_services.contains(name)
                || matches!(context.service_files, ServiceFiles::Resolved(enabled) if enabled.contains_key(name))
                || service.profiles.iter().any(|it| context.enables_profile(it))
        };
        let (services, inactive_services) = services.into_iter().partition(|(name, service)| is_active(name, service));
        let (directory, files) = (request.directory.clone(), request.files.clone());
        let mut project = Self {
            name,
            usual_name,
            directory,
            files,
            services,
            inactive: inactive_services,
            networks,
            volumes,
            secrets,
            configs,
            environment,
            positions: service_entries(&tree).iter().map(|entry| entry.key.clone()).zip(0..).collect(),
            tree,
            blanks,
            bundled_contents: None,
            is_raw: request.is_raw,
        };
        let message = "models are not supported: run one as a service";
        if let Some(model_name) = ai_models.keys().next() {
            return Err(project.key_error(&["models", model_name], message));
        }
        if let Some((name, _)) = project.services.iter().find(|(_, service)| !service.models.is_empty()) {
            return Err(project.key_error(&["services", name, "models"], message));
        }
        project.apply_service_defaults(&context, warnings)?;
        project.assign_default_resource_names();
        project.validate_services_and_dependencies(warnings)?;
        Ok(project)
    }

    /// The source position of the key at `path`. In a list, the key is an index.
    pub fn place(&self, path: &[&str]) -> Option<&Place> {
        match path {
            ["services", name, rest @ ..] if !rest.is_empty() => self.service_source(name)?.position_of_key_path(rest),
            _ => self.tree.position_of_key_path(path),
        }
    }

    pub(crate) fn service_source(&self, name: &str) -> Option<&Node> {
        Some(&service_entries(&self.tree).get(*self.positions.get(name)?)?.value)
    }

    /// An error about the key at `path`.
    pub fn key_error(&self, path: &[&str], message: impl std::fmt::Display) -> Error {
        with_key_position(&self.tree, Error::new(format!("{}: {message}", path.join("."))), path)
    }

    /// A warning about the key at `path`.
    pub fn warning(&self, path: &[&str], message: impl std::fmt::Display) -> Warning {
        Warning { place: self.place(path).cloned(), message: format!("{}: {message}", path.join(".")) }
    }

    /// The value of a variable of the caller's environment or of the project's env files.
    pub fn variable(&self, name: &str) -> Option<&str> {
        self.environment.get(name).map(String::as_str)
    }

    /// The service names, dependencies first.
    pub fn services_in_dependency_order(&self) -> Vec<&str> {
        // Cycles were rejected when the project was loaded.
        order::topological_sort(&self.dependency_graph()).unwrap_or_default()
    }

    /// The named services and their dependencies, in dependency order; all services if none is named.
    ///
    /// # Errors
    /// A service in `names` does not exist.
    pub fn select_services(&self, names: &[String], with_dependencies: bool) -> Result<Vec<&str>> {
        if let Some(name) = names.iter().find(|name| !self.services.contains_key(*name)) {
            return Err(Error::new(format!("no such service: {name}")));
        }
        let mut selected_services: Vec<&str> = names.iter().map(String::as_str).collect();
        let mut next_index = 0;
        while let Some(service) = selected_services.get(next_index).and_then(|name| self.services.get(*name)) {
            next_index += 1;
            let dependencies = service.depends_on.keys().filter(|_| with_dependencies).map(String::as_str);
            let dependencies: Vec<&str> = dependencies.filter(|name| !selected_services.contains(name)).collect();
            selected_services.extend(dependencies);
        }
        Ok(self
            .services_in_dependency_order()
            .into_iter()
            .filter(|name| names.is_empty() || selected_services.contains(name))
            .collect())
    }

    /// Returns the named services, plus the dependent services that restart with them.
    pub fn with_restarted_dependents(&self, names: &[String]) -> Vec<String> {
        let (mut to_restart, mut next_index) = (names.to_vec(), 0);
        while let Some(name) = to_restart.get(next_index).cloned() {
            next_index += 1;
            let dependents = self.services.iter().filter(|(_, dependent)| restarts_with(dependent, &name));
            let new_dependents: Vec<String> =
                dependents.map(|(key, _)| key.clone()).filter(|key| !to_restart.contains(key)).collect();
            to_restart.extend(new_dependents);
        }
        to_restart
    }

    /// Where a secret or a config comes from. `kind` is `secrets` or `configs`.
    ///
    /// # Errors
    /// The secret or config has no source or names an unset variable, or the project was loaded on another host (see
    /// [`Self::bundled_content`]).
    pub fn secret_or_config_source(&self, kind: &str, key: &str, resource: &Blob) -> Result<Source> {
        match (resource, &resource.environment) {
            (Blob { external: true, .. }, _) => Ok(Source::External),
            _ if self.bundled_contents.is_some() => Err(self.key_error(&[kind, key], "its source is on the client")),
            (Blob { file: Some(file), .. }, _) => Ok(Source::File(PathBuf::from(file))),
            (Blob { content: Some(text), .. }, _) => Ok(Source::Text(text.clone())),
            (_, Some(name)) => match self.secret_or_config_variable(kind, key, name) {
                Some(value) => Ok(Source::Text(value.to_owned())),
                None => Err(self.key_error(&[kind, key], format!("environment variable {name:?} is not set"))),
            },
            _ => Err(self.key_error(&[kind, key], "one of file, environment, content or external must be set")),
        }
    }

    /// The value of the variable `name`, for the file that defines a secret or config.
    pub(crate) fn secret_or_config_variable(&self, kind: &str, key: &str, name: &str) -> Option<&str> {
        match self.tree.at_key_path(&[kind, key, "environment"]).map(|node| &node.origin) {
            Some(Origin::IncludeVariable(value)) => Some(value),
            _ => self.environment.get(name).map(String::as_str),
        }
    }

    /// The whole project as one YAML file, in long syntax.
    ///
    /// # Errors
    /// The project cannot be serialized as YAML.
    pub fn to_yaml(&self) -> Result<String> {
        output::to_yaml(&self.to_document()?)
    }

    /// Renders the project as JSON.
    ///
    /// # Errors
    /// The project cannot be serialized as JSON.
    pub fn to_json(&self) -> Result<String> {
        Ok(format!("{:#}\n", self.to_document()?))
    }

    /// Converts the project to a Compose document; loading that document gives the same project.
    pub(crate) fn to_document(&self) -> Result<serde_json::Value> {
        let mut document = output::project_to_json(self, &self.tree)?;
        if !self.is_raw {
            output::escape_dollars(&mut document);
        }
        Ok(document)
    }

    fn dependency_graph(&self) -> BTreeMap<&str, Vec<&str>> {
        let services = self.services.iter();
        services
            .map(|(name, service)| (name.as_str(), service.depends_on.keys().map(String::as_str).collect()))
            .collect()
    }

    fn apply_service_defaults(&mut self, context: &LoadContext<'_>, warnings: &mut Vec<Warning>) -> Result<()> {
        let mut uses_default = false;
        for (name, service) in &mut self.services {
            add_implicit_dependencies(service);
            if service.networks.is_empty() && service.network_mode.is_none() {
                service.networks.insert(DEFAULT_NETWORK.to_owned(), None);
            }
            uses_default |= service.networks.contains_key(DEFAULT_NETWORK);
            if let Some(build_config) = &mut service.build {
                for (name, value) in &mut build_config.args {
                    *value = value.take().or_else(|| self.environment.get(name).cloned());
                }
            }
            match context.service_files {
                ServiceFiles::Read => resolve_service_variables(service, &self.environment, context.request, warnings)
                    .map_err(|error| with_key_position(&self.tree, error, &["services", name, "env_file"]))?,
                ServiceFiles::Skip => {}
                ServiceFiles::Resolved(resolved_services) => {
                    let missing_error =
                        || Error::new(format!("the client did not send the variables of service {name}"));
                    let resolved_service = resolved_services.get(name).ok_or_else(missing_error)?.clone();
                    (service.environment, service.labels) = (resolved_service.environment, resolved_service.labels);
                    (service.env_file, service.label_file) = (Vec::new(), Vec::new());
                }
            }
            if service.pull_policy.as_deref() == Some("if_not_present") {
                service.pull_policy = Some("missing".to_owned());
            }
        }
        if uses_default {
            self.networks.entry(DEFAULT_NETWORK.to_owned()).or_default();
        }
        Ok(())
    }

    /// Reads `env_file` and `label_file` for the requested services and their dependencies, after a load with [`ServiceFiles::Skip`].
    pub(crate) fn read_selected_service_files(
        &mut self,
        request: &Request<'_>,
        warnings: &mut Vec<Warning>,
    ) -> Result<()> {
        let selected_services: BTreeSet<String> =
            self.select_services(&request.services, true)?.into_iter().map(str::to_owned).collect();
        for (name, service) in self.services.iter_mut().filter(|(name, _)| selected_services.contains(*name)) {
            resolve_service_variables(service, &self.environment, request, warnings)
                .map_err(|error| with_key_position(&self.tree, error, &["services", name, "env_file"]))?;
        }
        Ok(())
    }

    /// Names each unnamed resource `PROJECT_KEY`, or just `KEY` if it is external.
    fn assign_default_resource_names(&mut self) {
        let project = &self.name;
        let assign_name = |key: &String, name: &mut String, is_external: bool| {
            if name.is_empty() {
                *name = if is_external { key.clone() } else { format!("{project}_{key}") };
            }
        };
        self.networks.iter_mut().for_each(|(key, network)| assign_name(key, &mut network.name, network.external));
        self.volumes.iter_mut().for_each(|(key, volume)| assign_name(key, &mut volume.name, volume.external));
        let resources = self.secrets.iter_mut().chain(&mut self.configs);
        resources.for_each(|(key, resource)| assign_name(key, &mut resource.name, resource.external));
    }

    fn validate_services_and_dependencies(&mut self, warnings: &mut Vec<Warning>) -> Result<()> {
        let service_names: BTreeSet<String> = self.services.keys().cloned().collect();
        for service in self.services.values_mut() {
            service.depends_on.retain(|name, dependency| dependency.required || service_names.contains(name));
        }
        for (name, service) in &self.services {
            self.validate_service(name, service)?;
            if service.develop.is_some() {
                warnings.push(
                    self.warning(
                        &["services", name, "develop"],
                        "watching files is not supported; this key is ignored",
                    ),
                );
            }
            if service.pull_refresh_after.is_some() && service.pull_policy.as_deref() != Some("refresh") {
                let message = "applies only with `pull_policy: refresh`";
                warnings.push(self.warning(&["services", name, "pull_refresh_after"], message));
            }
        }
        match order::topological_sort(&self.dependency_graph()) {
            Ok(_) => Ok(()),
            Err(cycle) => {
                let path = ["services", cycle.first().copied().unwrap_or_default(), "depends_on"];
                Err(self.key_error(&path, format!("dependency cycle detected: {}", cycle.join(" -> "))))
            }
        }
    }

    fn validate_service(&self, name: &str, service: &Service) -> Result<()> {
        let undefined_error = |key: &str, resource_kind: &str, referenced_name: &str| {
            let reason = format!(
                "service {name:?} refers to undefined {resource_kind} {referenced_name}: invalid compose project"
            );
            self.key_error(&["services", name, key], reason)
        };
        if service.image.is_none() && service.build.is_none() && service.provider.is_none() {
            let reason = "neither an image nor a build context is specified: invalid compose project";
            return Err(self.key_error(&["services", name], reason));
        }
        if let Err(reason) = ImagePolicy::of(service) {
            return Err(self.key_error(&["services", name, "pull_policy"], reason));
        }
        if let Some(referenced_name) =
            service.depends_on.keys().find(|referenced_name| !self.services.contains_key(*referenced_name))
        {
            let profile_hint =
                if self.inactive.contains_key(referenced_name) { " (its profile is not active)" } else { "" };
            let message = format!(
                "service {name:?} depends on undefined service {referenced_name}{profile_hint}: invalid compose project; add that service, or \
                 remove the dependency"
            );
            return Err(self.key_error(&["services", name, "depends_on"], message));
        }
        if service.network_mode.is_some() && !service.networks.is_empty() {
            let reason = "network_mode and networks exclude each other: invalid compose project";
            return Err(self.key_error(&["services", name, "network_mode"], reason));
        }
        if let Some(referenced_name) =
            service.networks.keys().find(|referenced_name| !self.networks.contains_key(*referenced_name))
        {
            return Err(undefined_error("networks", "network", referenced_name));
        }
        let mut volumes = service.volumes.iter().filter(|mount| mount.r#type == "volume");
        let is_undefined_volume =
            |referenced_name: &&str| !referenced_name.is_empty() && !self.volumes.contains_key(*referenced_name);
        if let Some(referenced_name) = volumes.find_map(|mount| mount.source.as_deref().filter(is_undefined_volume)) {
            return Err(undefined_error("volumes", "volume", referenced_name));
        }
        for (key, resource_kind, mounts, defined_resources) in [
            ("secrets", "secret", &service.secrets, &self.secrets),
            ("configs", "config", &service.configs, &self.configs),
        ] {
            if let Some(mount) = mounts.iter().find(|mount| !defined_resources.contains_key(&mount.source)) {
                return Err(undefined_error(key, resource_kind, &mount.source));
            }
        }
        Ok(())
    }
}

/// The named services, plus their dependencies that share one of their profiles or have none.
fn with_same_profile_dependencies(
    services: &BTreeMap<String, Service>,
    requested_services: &[String],
) -> BTreeSet<String> {
    let profiles: Vec<&String> =
        requested_services.iter().filter_map(|name| services.get(name)).flat_map(|it| &it.profiles).collect();
    let (mut selected_services, mut pending_services) = (BTreeSet::new(), requested_services.to_vec());
    while let Some(name) = pending_services.pop() {
        let Some(mut service) = services.get(&name).cloned().filter(|_| selected_services.insert(name)) else {
            continue;
        };
        add_implicit_dependencies(&mut service);
        let has_compatible_profile = |dependency: &Service| {
            dependency.profiles.is_empty() || dependency.profiles.iter().any(|it| profiles.contains(&it))
        };
        pending_services.extend(
            service
                .depends_on
                .into_keys()
                .filter(|dependency| services.get(dependency).is_some_and(has_compatible_profile)),
        );
    }
    selected_services
}

/// The name of a project in this directory, unless something else names it.
#[must_use]
pub fn project_name_from_directory(directory: &Path) -> String {
    normalize_project_name(&directory.file_name().unwrap_or_default().to_string_lossy())
}

/// Converts `name` to lower case and removes the characters that a project name may not contain.
pub(crate) fn normalize_project_name(name: &str) -> String {
    let name: String = name.to_lowercase().chars().filter(|character| is_project_name_char(*character)).collect();
    name.trim_start_matches(['-', '_']).to_owned()
}

/// Whether the name is valid for a single-host project.
pub fn is_valid_project_name(name: &str) -> bool {
    name.chars().all(is_project_name_char) && !name.starts_with(['-', '_']) && !name.is_empty()
}

fn is_project_name_char(character: char) -> bool {
    character.is_ascii_lowercase() || character.is_ascii_digit() || matches!(character, '-' | '_')
}

fn service_entries(tree: &Node) -> &[crate::node::Entry] {
    let services = tree.as_map().and_then(|map| map.entry("services")?.value.as_map());
    services.map_or(&[], |services| &services.0)
}

fn with_key_position(tree: &Node, error: Error, path: &[&str]) -> Error {
    match tree.position_of_key_path(path) {
        Some(position) => error.with_default_position(position),
        None => error,
    }
}

/// Whether `service` restarts when the service `dependency_name` is restarted or recreated.
pub fn restarts_with(service: &Service, dependency_name: &str) -> bool {
    service.depends_on.get(dependency_name).is_some_and(|dependency| dependency.restart)
}

/// Adds a dependency on each service that this one links to, or shares a namespace or volumes with.
fn add_implicit_dependencies(service: &mut Service) {
    let namespace_modes = [&service.network_mode, &service.ipc, &service.pid, &service.uts, &service.cgroup];
    let namespace_owners = namespace_modes.into_iter().flatten().filter_map(|mode| mode.strip_prefix("service:"));
    let volume_sources =
        service.volumes_from.iter().filter(|source| !source.starts_with("container:")).map(String::as_str);
    let linked_services = service
        .links
        .iter()
        .map(String::as_str)
        .chain(volume_sources)
        .map(|text| text.split(':').next().unwrap_or(text));
    let dependency_names: Vec<String> = namespace_owners.chain(linked_services).map(str::to_owned).collect();
    for name in dependency_names {
        let dependency = Dependency { condition: Condition::Started, restart: true, required: true };
        service.depends_on.entry(name).or_insert(dependency);
    }
}

/// Merges in the `env_file` variables; the service's `environment` takes precedence. A variable without a value takes one from the caller's
/// environment.
pub(crate) fn resolve_service_variables(
    service: &mut Service,
    environment: &Environment,
    request: &Request<'_>,
    warnings: &mut Vec<Warning>,
) -> Result<()> {
    let mut file_variables = Environment::new();
    for file in std::mem::take(&mut service.env_file) {
        let path = Path::new(&file.path);
        if !file.required && (request.read)(path).is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound) {
            continue;
        }
        let text = load::read_file(request, path)?;
        // Values in an env file may refer to the project's variables, or else to the service's environment.
        let service_env = service.environment.iter().filter_map(|(name, value)| Some((name.clone(), value.clone()?)));
        let lookup_env: Environment = service_env.chain(environment.clone()).collect();
        match file.format.as_deref() {
            Some("raw") => file_variables.extend(dotenv::parse_raw_env_file(&file.path, &text, environment)?),
            Some(format) => {
                return Err(Error::new(format!("unsupported env_file format {format:?}: only raw is supported")));
            }
            None => dotenv::parse_env_file(&file.path, &text, &lookup_env, &mut file_variables, warnings)?,
        }
    }
    let mut variables: BTreeMap<_, _> = file_variables.into_iter().map(|(name, value)| (name, Some(value))).collect();
    for (name, value) in std::mem::take(&mut service.environment) {
        let value = value.or_else(|| environment.get(&name).cloned());
        variables.insert(name, value);
    }
    service.environment = variables;
    let mut labels = BTreeMap::new();
    for path in std::mem::take(&mut service.label_file) {
        dotenv::parse_env_file(
            &path,
            &load::read_file(request, Path::new(&path))?,
            environment,
            &mut labels,
            warnings,
        )?;
    }
    labels.append(&mut service.labels);
    service.labels = labels;
    Ok(())
}
