//! Loads a project from the files of this machine. No other module of the crate reads the disk or the standard input.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{fs, io};

use skep_common::input::{self, FILE_BYTES_MAX};

use crate::bundle::bind_sources;
use crate::node::Origin;
use crate::paths::normalize_path;
use crate::text::decode;
use crate::{Bundle, Config, Environment, Error, Loaded, Project, Request, Result};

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
    /// The standard input, once a load has read it.
    pub stdin: OnceLock<Vec<u8>>,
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
        self.load_with(crate::load).and_then(check_linked_binds)
    }

    /// Loads the project, and reads `env_file` and `label_file` only for [`Self::services`] and their dependencies.
    ///
    /// # Errors
    /// Same errors as [`Self::load`], or a selected service does not exist.
    pub fn load_selected(&self) -> Result<Loaded> {
        self.load_with(crate::load::load_selected).and_then(check_linked_binds)
    }

    fn load_with(&self, load: fn(&Request<'_>) -> Result<Loaded>) -> Result<Loaded> {
        let mut loaded_project = self.with_request(load)?;
        // Store absolute paths, because `compose ls` may run in another directory.
        for file in loaded_project.project.files.iter_mut().filter(|file| file.as_path() != Path::new(STDIN)) {
            *file = self.absolute(file)?;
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

    /// Makes a path absolute as Docker Compose does: from `$PWD`, which keeps the names of symlinks, and with `..` removed as text.
    ///
    /// # Errors
    /// The working directory no longer exists.
    pub fn absolute(&self, path: &Path) -> Result<PathBuf> {
        let unresolved = |error| Error::new(format!("cannot resolve the path {path:?}: {error}"));
        let is_current = |pwd: &&Path| pwd.is_absolute() && fs::canonicalize(pwd).ok() == std::env::current_dir().ok();
        let pwd = self.environment.get("PWD").map(Path::new).filter(is_current).unwrap_or(Path::new("."));
        Ok(normalize_path(&std::path::absolute(pwd.join(path)).map_err(unresolved)?))
    }

    fn absolute_env_files(&self) -> Result<Vec<PathBuf>> {
        self.env_files.iter().map(|file| self.absolute(file)).collect()
    }

    fn project_directory(&self) -> Result<PathBuf> {
        let first_file_dir = self.files.first().and_then(|file| file.parent());
        self.absolute(self.directory.as_deref().or(first_file_dir).unwrap_or(Path::new(".")))
    }

    fn with_request<T>(&self, load: fn(&Request<'_>) -> Result<T>) -> Result<T> {
        // The standard input can be read only once.
        if self.stdin.get().is_none() && self.files.iter().any(|file| file == Path::new(STDIN)) {
            let bytes = input::read(io::stdin(), FILE_BYTES_MAX);
            self.stdin.set(bytes.map_err(|error| Error::new(format!("cannot read the standard input: {error}")))?).ok();
        }
        let read_file_or_stdin = |path: &Path| match self.stdin.get().filter(|_| path == Path::new(STDIN)) {
            Some(bytes) => Ok(decode(bytes)),
            None => read_text(&self.absolute(path).map_err(io::Error::other)?),
        };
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

impl Project {
    /// Reads files in the syntax of `.env`, which may refer to the project's variables.
    ///
    /// # Errors
    /// A file cannot be read or has an invalid line.
    pub fn read_variable_files(&self, paths: &[String]) -> Result<Environment> {
        let mut variables = Environment::new();
        for path in paths {
            let text = read_text(path.as_ref()).map_err(|error| crate::load::file_open_error(path.as_ref(), &error))?;
            crate::dotenv::parse_env_file(path, &text, &self.environment, &mut variables, &mut Vec::new())?;
        }
        Ok(variables)
    }
}

/// Refuses a source such as `../data` that is missing beside a symlinked project directory, but exists beside the symlink's target. The
/// container would otherwise start with an empty directory.
fn check_linked_binds(loaded: Loaded) -> Result<Loaded> {
    let project @ Project { directory, .. } = &loaded.project;
    let target = fs::canonicalize(directory).unwrap_or_else(|_| directory.clone());
    for (key, node) in bind_sources(project).into_iter().filter(|(_, node)| node.origin == Origin::RelativePath) {
        let source = Path::new(node.as_text().unwrap_or_default());
        let mut bases = directory.ancestors().zip(target.ancestors());
        let other = bases.find_map(|(base, target_base)| Some(target_base.join(source.strip_prefix(base).ok()?)));
        if let Some(other) = other.filter(|other| other.exists() && !source.exists()) {
            let (source, other) = (source.display(), other.display());
            let message =
                format!("{key}: {source} does not exist, but {other} does: write the absolute path that you mean");
            return Err(Error::at(&node.position, message));
        }
    }
    Ok(loaded)
}

fn read_text(path: &Path) -> io::Result<String> {
    Ok(decode(&input::read_file(path)?))
}
