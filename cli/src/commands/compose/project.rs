//! Locates and loads the Compose project for `compose` and `stack` commands: its files, variables and name.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use skep_compose::{Config, Environment, Loaded, Project, Request, is_valid_project_name, load, load_env_files};

use crate::args::compose::ProjectFlags;

/// Default Compose file names, in order of precedence.
const DEFAULT_FILE_NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];

/// Default names of the override file.
const OVERRIDE_FILE_NAMES: [&str; 4] =
    ["compose.override.yaml", "compose.override.yml", "docker-compose.override.yml", "docker-compose.override.yaml"];

/// The file name that selects stdin.
const STDIN: &str = "-";

/// Options for loading a project.
#[derive(Debug, Default)]
pub(crate) struct LoadOptions<'a> {
    pub(crate) files: Vec<PathBuf>,
    pub(crate) directory: Option<&'a str>,
    pub(crate) name: Option<String>,
    pub(crate) env_files: &'a [String],
    pub(crate) profiles: &'a [String],
    /// Services to enable regardless of their profiles.
    pub(crate) services: Vec<String>,
    pub(crate) is_raw: bool,
    /// The caller's variables.
    pub(crate) environment: Environment,
}

/// Loads the project that the flags of `compose` select.
///
/// # Errors
/// No Compose file is found, or one is invalid.
pub(crate) fn load_from_flags(flags: &ProjectFlags, services: &[String], is_raw: bool) -> Result<Project> {
    let project = with_options_from_flags(flags, services, is_raw, load_project)?;
    check_project_name(&project.name)?;
    Ok(project)
}

/// The same project as one document.
///
/// # Errors
/// As [`load_from_flags`].
pub(crate) fn config_from_flags(flags: &ProjectFlags, services: &[String], is_raw: bool) -> Result<Config> {
    with_options_from_flags(flags, services, is_raw, |options| {
        options.name.as_deref().map(check_project_name).transpose()?;
        load_config(options, Config::for_compose)
    })
}

fn with_options_from_flags<T>(
    flags: &ProjectFlags,
    services: &[String],
    is_raw: bool,
    load: impl FnOnce(LoadOptions<'_>) -> Result<T>,
) -> Result<T> {
    let mut environment = process_environment();
    let env_files = flag_or_env_list(&flags.env_file, &environment, "COMPOSE_ENV_FILES", ",");
    let given = flags.project_directory.as_deref();
    let complete_beside = |files: &[PathBuf], environment: &mut Environment| -> Result<()> {
        let (directory, env_files) = (resolve_project_directory(files, given)?, to_absolute_paths(&env_files)?);
        load_env_files(environment, &directory, &env_files, &read_file).map_err(|error| anyhow!(error))
    };
    // An env file can name the Compose files, and their directory can hold another env file.
    complete_beside(&names_to_paths(&flags.file), &mut environment)?;
    let separator = non_empty_variable(&environment, "COMPOSE_PATH_SEPARATOR").unwrap_or_else(|| ":".to_owned());
    let files = match names_to_paths(&flag_or_env_list(&flags.file, &environment, "COMPOSE_FILE", &separator)) {
        files if files.is_empty() => find_default_files()?,
        files => files,
    };
    complete_beside(&files, &mut environment)?;
    let name = flags.project_name.clone().or_else(|| non_empty_variable(&environment, "COMPOSE_PROJECT_NAME"));
    load(LoadOptions {
        files,
        directory: given,
        name,
        env_files: &env_files,
        profiles: &flags.profile,
        services: services.to_vec(),
        is_raw,
        environment,
    })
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

/// The variables of this process.
pub(crate) fn process_environment() -> Environment {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

fn non_empty_variable(environment: &Environment, name: &str) -> Option<String> {
    environment.get(name).filter(|value| !value.is_empty()).cloned()
}

/// The flag's values, or else the list in an environment variable.
fn flag_or_env_list(given: &[String], environment: &Environment, name: &str, separator: &str) -> Vec<String> {
    if !given.is_empty() {
        return given.to_vec();
    }
    let text = non_empty_variable(environment, name).unwrap_or_default();
    text.split(separator).filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

/// Names of files as paths.
pub(crate) fn names_to_paths(names: &[String]) -> Vec<PathBuf> {
    names.iter().map(PathBuf::from).collect()
}

fn to_absolute_paths(names: &[String]) -> Result<Vec<PathBuf>> {
    Ok(names.iter().map(std::path::absolute).collect::<io::Result<_>>()?)
}

fn read_file(path: &Path) -> io::Result<String> {
    Ok(skep_compose::decode(&std::fs::read(path)?))
}

/// The project directory: the one given, or else that of the first file.
fn resolve_project_directory(files: &[PathBuf], given: Option<&str>) -> Result<PathBuf> {
    let beside = files.first().filter(|file| *file != Path::new(STDIN)).and_then(|file| file.parent());
    let directory = given.map(Path::new).or(beside).filter(|directory| !directory.as_os_str().is_empty());
    let directory =
        std::path::absolute(directory.unwrap_or(Path::new("."))).context("cannot determine the working directory")?;
    // The project is named after its directory, so `..` must be resolved.
    Ok(match directory.file_name() {
        Some(_) => directory,
        None => std::fs::canonicalize(&directory).unwrap_or(directory),
    })
}

/// Loads a project, and prints its warnings to stderr.
///
/// # Errors
/// As [`load_from_flags`].
pub(crate) fn load_project(options: LoadOptions<'_>) -> Result<Project> {
    let Loaded { mut project, warnings } = with_request(options, load)?;
    // `compose ls` may run in another directory.
    for file in project.files.iter_mut().filter(|file| file.as_path() != Path::new(STDIN)) {
        *file = std::path::absolute(&*file)?;
    }
    print_warnings(&warnings);
    Ok(project)
}

/// Loads a project as one document, and prints its warnings to stderr.
///
/// # Errors
/// As [`load_from_flags`].
pub(crate) fn load_config(
    options: LoadOptions<'_>,
    load: fn(&Request<'_>) -> skep_compose::Result<Config>,
) -> Result<Config> {
    with_request(options, load).inspect(|config| print_warnings(config.warnings()))
}

fn with_request<T>(options: LoadOptions<'_>, load: fn(&Request<'_>) -> skep_compose::Result<T>) -> Result<T> {
    let directory = resolve_project_directory(&options.files, options.directory)?;
    let files = options.files;
    // It can be read once only.
    let mut input = Vec::new();
    if files.iter().any(|file| file == Path::new(STDIN)) {
        std::io::stdin().read_to_end(&mut input).context("cannot read the standard input")?;
    }
    let read = |path: &Path| match path == Path::new(STDIN) {
        true => Ok(skep_compose::decode(&input)),
        false => read_file(path),
    };
    let request = Request {
        files,
        directory,
        name: options.name,
        environment: options.environment,
        env_files: to_absolute_paths(options.env_files)?,
        profiles: options.profiles.to_vec(),
        services: options.services,
        is_raw: options.is_raw,
        read: &read,
    };
    load(&request).map_err(|error| anyhow!(error))
}

/// Finds the default Compose files in the working directory or the nearest ancestor that has one.
fn find_default_files() -> Result<Vec<PathBuf>> {
    let here = std::env::current_dir().context("cannot determine the working directory")?;
    for directory in here.ancestors() {
        let first = |names: [&str; 4]| {
            // Files in the working directory keep a relative name.
            let place = |name: &str| if directory == here { PathBuf::from(name) } else { directory.join(name) };
            names.into_iter().map(place).find(|path| path.is_file())
        };
        if let Some(file) = first(DEFAULT_FILE_NAMES) {
            return Ok([Some(file), first(OVERRIDE_FILE_NAMES)].into_iter().flatten().collect());
        }
    }
    bail!("no configuration file provided: not found: name one, or go to a directory with a {}", DEFAULT_FILE_NAMES[0])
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
    fn a_file_of_variables_says_which_project_is_meant() {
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
        let project = load_from_flags(&flags(None), &[], false).unwrap();
        assert_eq!((project.name.as_str(), project.services.len()), ("mine", 2));
        assert_eq!(load_from_flags(&flags(Some("other")), &[], false).unwrap().name, "other");
    }
}
