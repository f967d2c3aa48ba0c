//! Which project a command means, of `compose` and of `stack` alike: its files, its variables, its name.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use skep_compose::{Environment, Loaded, Project, Request, complete, is_name, load};

use crate::args::compose::ProjectFlags;

/// What a project's file is called where nobody names it, those first that are taken first.
const FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];

/// The file that is set over it.
const OVERRIDES: [&str; 4] =
    ["compose.override.yaml", "compose.override.yml", "docker-compose.override.yml", "docker-compose.override.yaml"];

/// What stands for the standard input.
const STDIN: &str = "-";

/// What is asked of a project's files.
#[derive(Debug, Default)]
pub(crate) struct Wanted<'a> {
    pub(crate) files: Vec<PathBuf>,
    pub(crate) directory: Option<&'a str>,
    pub(crate) name: Option<String>,
    pub(crate) env_files: &'a [String],
    pub(crate) profiles: &'a [String],
    /// Services that are meant whatever their profiles.
    pub(crate) services: Vec<String>,
    pub(crate) is_raw: bool,
    /// The caller's variables.
    pub(crate) environment: Environment,
}

/// The project of `compose`.
///
/// # Errors
/// There is no file, or one says what cannot be.
pub(crate) fn of_flags(flags: &ProjectFlags, services: &[String], is_raw: bool) -> Result<Project> {
    let mut environment = variables();
    let env_files = or_listed(&flags.env_file, &environment, "COMPOSE_ENV_FILES", ",");
    let given = flags.project_directory.as_deref();
    let complete_beside = |files: &[PathBuf], environment: &mut Environment| -> Result<()> {
        let (directory, env_files) = (directory(files, given)?, absolute(&env_files)?);
        complete(environment, &directory, &env_files, &read_file).map_err(|error| anyhow!(error))
    };
    // Which files there are can be said by such a file, and beside them may be another one.
    complete_beside(&paths(&flags.file), &mut environment)?;
    let separator = variable(&environment, "COMPOSE_PATH_SEPARATOR").unwrap_or_else(|| ":".to_owned());
    let files = match paths(&or_listed(&flags.file, &environment, "COMPOSE_FILE", &separator)) {
        files if files.is_empty() => found()?,
        files => files,
    };
    complete_beside(&files, &mut environment)?;
    let name = flags.project_name.clone().or_else(|| variable(&environment, "COMPOSE_PROJECT_NAME"));
    let wanted = Wanted {
        files,
        directory: given,
        name,
        env_files: &env_files,
        profiles: &flags.profile,
        services: services.to_vec(),
        is_raw,
        environment,
    };
    let project = read(wanted)?;
    match is_name(&project.name) {
        true => Ok(project),
        false => bail!(
            "invalid project name {:?}: must consist only of lowercase alphanumeric characters, hyphens, and underscores as well \
             as start with a letter or number",
            project.name
        ),
    }
}

/// The variables of this process.
pub(crate) fn variables() -> Environment {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

fn variable(environment: &Environment, name: &str) -> Option<String> {
    environment.get(name).filter(|value| !value.is_empty()).cloned()
}

/// What flags say, or else a variable.
fn or_listed(given: &[String], environment: &Environment, name: &str, separator: &str) -> Vec<String> {
    if !given.is_empty() {
        return given.to_vec();
    }
    let text = variable(environment, name).unwrap_or_default();
    text.split(separator).filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

/// Names of files as paths.
pub(crate) fn paths(names: &[String]) -> Vec<PathBuf> {
    names.iter().map(PathBuf::from).collect()
}

fn absolute(names: &[String]) -> Result<Vec<PathBuf>> {
    Ok(names.iter().map(std::path::absolute).collect::<io::Result<_>>()?)
}

fn read_file(path: &Path) -> io::Result<String> {
    Ok(skep_compose::decode(&std::fs::read(path)?))
}

/// Where a project is: where the user says, or its first file is.
fn directory(files: &[PathBuf], given: Option<&str>) -> Result<PathBuf> {
    let beside = files.first().filter(|file| *file != Path::new(STDIN)).and_then(|file| file.parent());
    let directory = given.map(Path::new).or(beside).filter(|directory| !directory.as_os_str().is_empty());
    let directory =
        std::path::absolute(directory.unwrap_or(Path::new("."))).context("there is no working directory")?;
    // A project is called as its directory, which `..` does not tell.
    Ok(match directory.file_name() {
        Some(_) => directory,
        None => std::fs::canonicalize(&directory).unwrap_or(directory),
    })
}

/// Reads a project; what its user should know goes to the standard error.
///
/// # Errors
/// As [`of_flags`].
pub(crate) fn read(wanted: Wanted<'_>) -> Result<Project> {
    let directory = directory(&wanted.files, wanted.directory)?;
    let files = wanted.files;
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
        name: wanted.name,
        environment: wanted.environment,
        env_files: absolute(wanted.env_files)?,
        profiles: wanted.profiles.to_vec(),
        services: wanted.services,
        is_raw: wanted.is_raw,
        read: &read,
    };
    let Loaded { mut project, warnings } = load(&request).map_err(|error| anyhow!(error))?;
    // Who lists projects is elsewhere.
    for file in project.files.iter_mut().filter(|file| file.as_path() != Path::new(STDIN)) {
        *file = std::path::absolute(&*file)?;
    }
    warn(&warnings);
    Ok(project)
}

/// The files of this directory, or of the nearest one above that has some.
fn found() -> Result<Vec<PathBuf>> {
    let here = std::env::current_dir().context("there is no working directory")?;
    for directory in here.ancestors() {
        let first = |names: [&str; 4]| {
            // What is in this directory goes by its name alone.
            let place = |name: &str| if directory == here { PathBuf::from(name) } else { directory.join(name) };
            names.into_iter().map(place).find(|path| path.is_file())
        };
        if let Some(file) = first(FILES) {
            return Ok([Some(file), first(OVERRIDES)].into_iter().flatten().collect());
        }
    }
    bail!("no configuration file provided: not found: name one, or go to a directory with a {}", FILES[0])
}

/// Tells what the user should know.
pub(crate) fn warn(warnings: &[impl std::fmt::Display]) {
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
        let project = of_flags(&flags(None), &[], false).unwrap();
        assert_eq!((project.name.as_str(), project.services.len()), ("mine", 2));
        assert_eq!(of_flags(&flags(Some("other")), &[], false).unwrap().name, "other");
    }
}
