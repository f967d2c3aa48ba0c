//! Locates and loads the Compose project for `compose` and `stack` commands: its files, variables and name.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use skep_compose::{Config, Environment, Loaded, LocalProject, Project, is_valid_project_name};
use skep_engine::host::compose::{CONFIG_FILES, Member, WORKING_DIRECTORY, project_from_containers};

use crate::args::compose::ProjectFlags;
use crate::args::stack::FileFlags;
use crate::context::Node;
use crate::parse::csv::parse_go_bool;

/// Default Compose file names, in order of precedence.
const DEFAULT_FILE_NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];

/// Default names of the override file.
const OVERRIDE_FILE_NAMES: [&str; 4] =
    ["compose.override.yaml", "compose.override.yml", "docker-compose.override.yml", "docker-compose.override.yaml"];

/// One of the ways in which [`LocalProject`] loads a project.
type Load = fn(&LocalProject) -> skep_compose::Result<Loaded>;

/// Loads the project that the flags of `compose` select, to create containers of `services` or of all.
///
/// # Errors
/// No Compose file is found, or one is invalid; or the project may be another directory's.
pub(super) fn load_to_create(node: &Node, flags: &ProjectFlags, services: &[String]) -> Result<Project> {
    let local_project = locate_project(flags, services, false)?;
    let loaded = local_project.load_selected()?;
    let has_own_name = has_own_name(&local_project, &loaded.project);
    let project = accept_for_directory(node, local_project, loaded, LocalProject::load_selected)?;
    node.engine().claim_project_directory(&project, has_own_name)?;
    Ok(project)
}

/// Loads the project for a command that creates no container, and so needs no `env_file`.
///
/// # Errors
/// Same errors as [`load_to_create`].
fn load_definitions(node: &Node, flags: &ProjectFlags, services: &[String]) -> Result<Project> {
    let local_project = locate_project(flags, services, false)?;
    let loaded = local_project.load_without_service_files()?;
    accept_for_directory(node, local_project, loaded, LocalProject::load_without_service_files)
}

/// Loads the project for `build`, `pull` and `push`. They can affect another directory's project only through an image that is named
/// after it.
///
/// # Errors
/// Same errors as [`load_to_create`].
pub(super) fn load_for_images(node: &Node, flags: &ProjectFlags, services: &[String]) -> Result<Project> {
    let local_project = locate_project(flags, services, false)?;
    let loaded = local_project.load_without_service_files()?;
    if loaded.project.services.values().all(|service| service.image.is_some()) {
        return accept(loaded);
    }
    accept_for_directory(node, local_project, loaded, LocalProject::load_without_service_files)
}

/// Loads the project for `config`, which does not look at the host.
///
/// # Errors
/// No Compose file is found, or one is invalid.
pub(super) fn load_to_print(
    flags: &ProjectFlags,
    services: &[String],
    skip_interpolation: bool,
    load: Load,
) -> Result<Project> {
    accept(load(&locate_project(flags, services, skip_interpolation)?)?)
}

/// Whether a flag, a variable or a file names the project. Otherwise its directory does.
fn has_own_name(local_project: &LocalProject, project: &Project) -> bool {
    local_project.name.is_some() || project.place(&["name"]).is_some()
}

/// Like [`accept`]. A project without a name of its own must be that of its directory, and is loaded again if that has another name.
fn accept_for_directory(node: &Node, local_project: LocalProject, loaded: Loaded, load: Load) -> Result<Project> {
    if has_own_name(&local_project, &loaded.project) {
        return accept(loaded);
    }
    match node.engine().project_name_of_directory(&loaded.project)? {
        name if name == loaded.project.name => accept(loaded),
        name => accept(load(&LocalProject { name: Some(name), ..local_project })?),
    }
}

/// Loads the project for a command that starts, stops or removes existing containers. With a project name and without `--file`, it can be
/// rebuilt from container labels instead of the Compose files.
///
/// # Errors
/// Same errors as [`load_to_create`].
pub(super) fn load_to_manage(node: &Node, flags: &ProjectFlags, services: &[String]) -> Result<Project> {
    if flags.file.is_empty() { load_to_inspect(node, flags, services) } else { load_definitions(node, flags, services) }
}

/// Loads the project for a command that only has to find containers. With a project name, it can be rebuilt from container labels instead
/// of the Compose files.
///
/// # Errors
/// Same errors as [`load_to_create`].
pub(super) fn load_to_inspect(node: &Node, flags: &ProjectFlags, services: &[String]) -> Result<Project> {
    let mut local_project = LocalProject { services: services.to_vec(), ..LocalProject::default() };
    let loaded_project =
        apply_flags(&mut local_project, flags).and_then(|()| Ok(local_project.load_without_service_files()?));
    let Some(name) = explicit_name(flags, &local_project.environment) else {
        return accept_for_directory(node, local_project, loaded_project?, LocalProject::load_without_service_files);
    };
    check_project_name(&name)?;
    let containers = node.engine().list_project_containers(&name)?;
    match loaded_project {
        Ok(Loaded { project, .. })
            if is_selected_by_name(flags) && !containers.iter().all(|it| is_accounted_for(it, &project)) =>
        {
            let mut project_from_labels = project_from_containers(&name, &containers)?;
            // Labels hold no hooks.
            for (key, service) in project.services {
                if let Some(labelled) = project_from_labels.services.get_mut(&key) {
                    (labelled.post_start, labelled.pre_stop) = (service.post_start, service.pre_stop);
                }
            }
            // Keep the file's networks, so that those declared as external are not removed.
            project_from_labels.networks = project.networks;
            Ok(project_from_labels)
        }
        Ok(loaded_project) => accept(loaded_project),
        Err(error) => {
            if has_unusable_files(&local_project, &error) {
                print_warnings(&[format!("{error}; using the labels of the containers of project {name} instead")]);
            } else if containers.is_empty() {
                print_warnings(&[format!("project {name} has no containers")]);
            }
            Ok(project_from_containers(&name, &containers)?)
        }
    }
}

/// Loads the project for `down`. Only the files say which volumes are external. So for `--volumes`, the files in this directory and those
/// that the containers were created from must be valid if they exist, and a volume that any of them declares external stays.
///
/// # Errors
/// Same errors as [`load_to_manage`], or such a file cannot be loaded.
pub(super) fn load_to_remove(
    node: &Node,
    flags: &ProjectFlags,
    services: &[String],
    removes_volumes: bool,
) -> Result<Project> {
    let mut project = load_to_manage(node, flags, services)?;
    // With `--file`, the project is never rebuilt from container labels, and standard input can be read only once.
    if !removes_volumes || !flags.file.is_empty() {
        return Ok(project);
    }
    let containers = node.engine().list_project_containers(&project.name)?;
    let label = |member: &Member, name: &str| member.container.labels.get(name).cloned();
    let origins: BTreeSet<_> = (containers.iter().filter(|_| explicit_name(flags, &process_environment()).is_some()))
        .filter_map(|member| Some((label(member, CONFIG_FILES)?, label(member, WORKING_DIRECTORY))))
        .collect();
    let origins = origins.into_iter().map(|(files, project_directory)| ProjectFlags {
        file: files.split(',').map(str::to_owned).collect(),
        project_directory,
        ..flags.clone()
    });
    let existing_origins = origins.filter(|origin| origin.file.iter().all(|file| Path::new(file).is_file()));
    for origin in existing_origins.chain([flags.clone()]) {
        let mut local_project = LocalProject::default();
        match apply_flags(&mut local_project, &origin).and_then(|()| Ok(local_project.load_without_service_files()?)) {
            Ok(loaded) => {
                let external_volumes = loaded.project.volumes.into_values().filter(|volume| volume.external);
                // No key of a Compose file has a space, so this replaces no definition.
                project.volumes.extend(external_volumes.map(|volume| (format!("external {}", volume.name), volume)));
            }
            Err(error) if has_unusable_files(&local_project, &error) => {
                return Err(
                    error.context("cannot tell which volumes are external (correct the file, or omit --volumes)")
                );
            }
            Err(_) => {}
        }
    }
    Ok(project)
}

fn has_unusable_files(local: &LocalProject, error: &anyhow::Error) -> bool {
    !local.files.is_empty() || error.is::<skep_compose::Error>()
}

/// Whether the user has named the project and no file. The files in the working directory may then be those of another project.
pub(super) fn is_selected_by_name(flags: &ProjectFlags) -> bool {
    flags.project_name.is_some() && flags.file.is_empty()
}

/// Whether the container was created from the project's files, for a service that is enabled there.
fn is_accounted_for(member: &Member, project: &Project) -> bool {
    let files = member.container.labels.get(CONFIG_FILES).into_iter().flat_map(|files| files.split(','));
    files.map(Path::new).eq(&project.files) && (member.is_one_off || project.services.contains_key(&member.service))
}

fn accept(Loaded { project, warnings }: Loaded) -> Result<Project> {
    print_warnings(&warnings);
    check_project_name(&project.name)?;
    Ok(project)
}

/// Loads the Compose project as one merged document.
///
/// # Errors
/// Same errors as [`load_to_create`].
pub(super) fn config_from_flags(flags: &ProjectFlags, services: &[String], skip_interpolation: bool) -> Result<Config> {
    let local_project = locate_project(flags, services, skip_interpolation)?;
    local_project.name.as_deref().map(check_project_name).transpose()?;
    Ok(local_project.load_config(Config::for_compose).inspect(|config| print_warnings(config.warnings()))?)
}

/// Loads the stack that the files describe, and prints its warnings to stderr.
///
/// # Errors
/// No Compose file is named, or one is invalid.
pub(crate) fn load_stack(flags: &FileFlags, name: &str) -> Result<Project> {
    let Loaded { project, warnings } = locate_stack(flags, Some(name))?.load()?;
    print_warnings(&warnings);
    Ok(project)
}

/// Loads a stack's files as one merged document.
///
/// # Errors
/// Same errors as [`load_stack`].
pub(crate) fn stack_config(flags: &FileFlags, skip_interpolation: bool) -> Result<Config> {
    let mut local_project = locate_stack(flags, None)?;
    local_project.is_raw = skip_interpolation;
    Ok(local_project.load_config(Config::for_stack).inspect(|config| print_warnings(config.warnings()))?)
}

fn locate_stack(flags: &FileFlags, name: Option<&str>) -> Result<LocalProject> {
    Ok(LocalProject::for_stack(name, &flags.compose_file, &flags.env_file, &flags.profile, process_environment())?)
}

fn locate_project(flags: &ProjectFlags, services: &[String], skip_interpolation: bool) -> Result<LocalProject> {
    let mut local_project = LocalProject::default();
    (local_project.services, local_project.is_raw) = (services.to_vec(), skip_interpolation);
    apply_flags(&mut local_project, flags)?;
    Ok(local_project)
}

/// Finds the project's Compose files, variables and name, and stores them in `local_project`. After a failure, `local_project` keeps what
/// was found so far.
fn apply_flags(local_project: &mut LocalProject, flags: &ProjectFlags) -> Result<()> {
    local_project.environment = process_environment();
    local_project.profiles.clone_from(&flags.profile);
    local_project.directory = flags.project_directory.as_ref().map(PathBuf::from);
    local_project.env_files =
        names_to_paths(&flag_or_env_list(&flags.env_file, &local_project.environment, "COMPOSE_ENV_FILES", ","));
    local_project.files = names_to_paths(&flags.file);
    // An env file can name the Compose files, and their directory can hold another env file.
    local_project.read_env_files()?;
    let separator =
        non_empty_variable(&local_project.environment, "COMPOSE_PATH_SEPARATOR").unwrap_or_else(|| ":".to_owned());
    local_project.files =
        names_to_paths(&flag_or_env_list(&flags.file, &local_project.environment, "COMPOSE_FILE", &separator));
    if local_project.files.is_empty() {
        local_project.files = find_default_files(local_project)?;
    }
    local_project.read_env_files()?;
    local_project.name = explicit_name(flags, &local_project.environment);
    Ok(())
}

fn explicit_name(flags: &ProjectFlags, environment: &Environment) -> Option<String> {
    flags.project_name.clone().or_else(|| non_empty_variable(environment, "COMPOSE_PROJECT_NAME"))
}

fn check_project_name(name: &str) -> Result<()> {
    match is_valid_project_name(name) {
        true => Ok(()),
        false => bail!(
            "invalid project name {name:?}: must consist only of lowercase alphanumeric characters, hyphens, and underscores as well \
             as start with a letter or number"
        ),
    }
}

/// The environment variables of this process.
fn process_environment() -> Environment {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

fn non_empty_variable(environment: &Environment, name: &str) -> Option<String> {
    environment.get(name).filter(|value| !value.is_empty()).cloned()
}

/// The flag's values, or else the list in an environment variable.
fn flag_or_env_list(flag_values: &[String], environment: &Environment, name: &str, separator: &str) -> Vec<String> {
    if !flag_values.is_empty() {
        return flag_values.to_vec();
    }
    let text = non_empty_variable(environment, name).unwrap_or_default();
    text.split(separator).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

/// Converts file names to paths.
fn names_to_paths(names: &[String]) -> Vec<PathBuf> {
    names.iter().map(PathBuf::from).collect()
}

/// Finds the default Compose files in the project directory, or else in the working directory, or in the nearest ancestor that has one.
fn find_default_files(local_project: &LocalProject) -> Result<Vec<PathBuf>> {
    let cwd = local_project.absolute(Path::new("."))?;
    let project_directory = local_project.directory.as_ref().map(|it| local_project.absolute(it)).transpose()?;
    for directory in project_directory.iter().flat_map(|directory| directory.ancestors()).chain(cwd.ancestors()) {
        let find_first_existing = |names: [&str; 4]| {
            // Files in the working directory keep a relative name.
            let to_path = |name: &str| if directory == cwd { PathBuf::from(name) } else { directory.join(name) };
            names.into_iter().map(to_path).find(|path| path.is_file())
        };
        if let Some(file) = find_first_existing(DEFAULT_FILE_NAMES) {
            return Ok([Some(file), find_first_existing(OVERRIDE_FILE_NAMES)].into_iter().flatten().collect());
        }
    }
    bail!("no configuration file provided: not found: name one, or go to a directory with a {}", DEFAULT_FILE_NAMES[0])
}

/// Whether a variable such as `COMPOSE_REMOVE_ORPHANS` is true.
pub(super) fn is_enabled(project: &Project, variable: &str) -> bool {
    project.variable(variable).and_then(parse_go_bool).unwrap_or_default()
}

/// Prints warnings to stderr.
pub(crate) fn print_warnings(warnings: &[impl std::fmt::Display]) {
    for warning in warnings {
        eprintln!("WARNING: {warning}");
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn dotenv_sets_compose_file_project_name_and_profiles() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("shop.yaml");
        fs::write(&file, "services:\n  web: {image: a}\n  debug: {image: b, profiles: [debug]}\n").unwrap();
        let variables = format!("COMPOSE_FILE={}\nCOMPOSE_PROJECT_NAME=mine\nCOMPOSE_PROFILES=debug\n", file.display());
        fs::write(directory.path().join(".env"), variables).unwrap();
        let flags = |project_name: Option<&str>| ProjectFlags {
            env_file: Vec::new(),
            file: Vec::new(),
            profile: Vec::new(),
            project_directory: Some(directory.path().display().to_string()),
            project_name: project_name.map(str::to_owned),
        };
        let load = |name| locate_project(&flags(name), &[], false).unwrap().load_selected().unwrap().project;
        let project = load(None);
        assert_eq!((project.name.as_str(), project.services.len()), ("mine", 2));
        assert_eq!(load(Some("other")).name, "other");
    }
}
