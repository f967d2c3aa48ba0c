//! Loads a project from the files of this machine. No other module of the crate reads the disk or the standard input.

use std::path::{Path, PathBuf};
use std::{fs, io};

use skep_common::input::{self, FILE_BYTES_MAX};

use crate::text::decode;
use crate::{Bundle, Config, Environment, Error, Loaded, Request, Result};

/// The file name that selects the standard input.
const STDIN: &str = "-";

/// The command-line options that select a project. Relative paths start at the working directory.
#[derive(Debug, Clone, Default)]
pub struct LocalProject {
    /// The Compose files; `-` is the standard input.
    pub files: Vec<PathBuf>,
    /// The project directory. Defaults to that of the first file.
    pub directory: Option<PathBuf>,
    /// The name of the project or stack.
    pub name: Option<String>,
    /// Env files to read instead of `.env`.
    pub env_files: Vec<PathBuf>,
    /// Enabled profiles.
    pub profiles: Vec<String>,
    /// Services to enable regardless of their profiles.
    pub services: Vec<String>,
    /// If true, variable references such as `${VAR}` in the Compose files are not expanded.
    pub is_raw: bool,
    /// The caller's environment variables.
    pub environment: Environment,
}

impl LocalProject {
    /// The project of a `stack` command, from `--compose-file`, `--env-file` and `--profile`.
    ///
    /// # Errors
    /// No file is named.
    pub fn for_stack(
        name: Option<&str>,
        files: &[String],
        env_files: &[String],
        profiles: &[String],
        environment: Environment,
    ) -> Result<Self> {
        if files.is_empty() {
            return Err(Error::new("Please specify a Compose file (with --compose-file)"));
        }
        Ok(Self {
            name: name.map(str::to_owned),
            files: files.iter().map(PathBuf::from).collect(),
            env_files: env_files.iter().map(PathBuf::from).collect(),
            profiles: profiles.to_vec(),
            environment,
            ..Self::default()
        })
    }

    /// Loads the project. The caller prints the warnings.
    ///
    /// # Errors
    /// A file cannot be read or is invalid.
    pub fn load(&self) -> Result<Loaded> {
        self.load_with(crate::load)
    }

    /// Loads the project, and reads `env_file` and `label_file` only for [`Self::services`] and their dependencies.
    ///
    /// # Errors
    /// Same errors as [`Self::load`], or a selected service does not exist.
    pub fn load_selected(&self) -> Result<Loaded> {
        self.load_with(crate::load::load_selected)
    }

    fn load_with(&self, load: fn(&Request<'_>) -> Result<Loaded>) -> Result<Loaded> {
        let mut loaded_project = self.with_request(load)?;
        // Store absolute paths, because `compose ls` may run in another directory.
        for file in loaded_project.project.files.iter_mut().filter(|file| file.as_path() != Path::new(STDIN)) {
            *file = absolute(file)?;
        }
        Ok(loaded_project)
    }

    /// Loads the project without reading `env_file` and `label_file`, for a command that creates no container.
    ///
    /// # Errors
    /// Same errors as [`Self::load`].
    pub fn load_without_service_files(&self) -> Result<Loaded> {
        self.load_with(crate::load::load_without_service_files)
    }

    /// Loads the project as one document, with [`Config::for_stack`] or [`Config::for_compose`].
    ///
    /// # Errors
    /// Same errors as [`Self::load`].
    pub fn load_config(&self, load: fn(&Request<'_>) -> Result<Config>) -> Result<Config> {
        self.with_request(load)
    }

    /// Loads the project, and packs it for another machine. Both the loaded project and the bundle carry the warnings.
    ///
    /// # Errors
    /// Same errors as [`Self::load`] and [`Bundle::new`], or a bind mount has a relative source.
    pub fn load_bundle(&self) -> Result<(Loaded, Bundle)> {
        let mut loaded_project = self.load()?;
        crate::bundle::check_bind_sources(&mut loaded_project)?;
        let stack_bundle = Bundle::new(&loaded_project, &|path| input::read_file(path))?;
        Ok((loaded_project, stack_bundle))
    }

    /// Adds the variables of the env files to [`Self::environment`].
    ///
    /// # Errors
    /// Same errors as `load_env_files`.
    pub fn read_env_files(&mut self) -> Result<()> {
        let (directory, env_files) = (self.project_directory()?, self.absolute_env_files()?);
        crate::load_env_files(&mut self.environment, &directory, &env_files, &read_text)
    }

    fn absolute_env_files(&self) -> Result<Vec<PathBuf>> {
        self.env_files.iter().map(|file| absolute(file)).collect()
    }

    fn project_directory(&self) -> Result<PathBuf> {
        let first_file_dir = self.files.first().and_then(|file| file.parent());
        let directory =
            self.directory.as_deref().or(first_file_dir).filter(|directory| !directory.as_os_str().is_empty());
        let directory = absolute(directory.unwrap_or(Path::new(".")))?;
        // The project is named after its directory, so `..` must be resolved.
        Ok(match directory.file_name() {
            Some(_) => directory,
            None => fs::canonicalize(&directory).unwrap_or(directory),
        })
    }

    fn with_request<T>(&self, load: fn(&Request<'_>) -> Result<T>) -> Result<T> {
        // The standard input can be read only once.
        let stdin_bytes = match self.files.iter().any(|file| file == Path::new(STDIN)) {
            true => input::read(io::stdin(), FILE_BYTES_MAX)
                .map_err(|error| Error::new(format!("cannot read the standard input: {error}")))?,
            false => Vec::new(),
        };
        let read_file_or_stdin =
            |path: &Path| if path == Path::new(STDIN) { Ok(decode(&stdin_bytes)) } else { read_text(path) };
        load(&Request {
            files: self.files.clone(),
            directory: self.project_directory()?,
            name: self.name.clone(),
            environment: self.environment.clone(),
            env_files: self.absolute_env_files()?,
            profiles: self.profiles.clone(),
            services: self.services.clone(),
            is_raw: self.is_raw,
            read: &read_file_or_stdin,
        })
    }
}

fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).map_err(|error| Error::new(format!("cannot resolve the path {path:?}: {error}")))
}

fn read_text(path: &Path) -> io::Result<String> {
    Ok(decode(&input::read_file(path)?))
}
