//! Registry login and logout: verifies credentials with a registry, and stores them in Docker's `config.json` or in the
//! credential helper that it names.
//!
//! The file is shared with Docker, so its other contents are preserved.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value};
use skep_common::blocking::run_blocking_or_unwind;
use skep_common::files::{Durability, FileLock, replace};
use skep_common::input;

use super::files::{self, docker_server_key, normalize_registry_key, registry_host, url_key_registry};
use super::{AuthError, CredentialFiles};
use crate::environment::Environment;
use crate::reference::{DEFAULT_DOMAIN, Reference};
use crate::registries::{Registries, RegistriesError};
use crate::registry::{self, Credentials, RegistrySettings, Transport};

/// How to log in. Start from [`LoginOptions::for_environment`].
#[derive(Debug, Clone, Default)]
pub struct LoginOptions {
    /// The registries configuration.
    pub registries: Registries,
    /// Registry connection settings.
    pub settings: RegistrySettings,
    /// The file to write: Docker's `config.json`.
    pub file: Option<PathBuf>,
    /// The directories to search for credential helpers.
    pub program_directories: Vec<PathBuf>,
}

impl LoginOptions {
    /// Loads the options from the host's and the user's configuration files.
    ///
    /// # Errors
    /// If `registries.conf` cannot be understood.
    pub fn for_environment(environment: &Environment) -> Result<LoginOptions, RegistriesError> {
        Ok(LoginOptions {
            registries: Registries::for_environment(environment)?,
            settings: RegistrySettings::for_environment(environment),
            file: environment.docker_config_file(),
            program_directories: environment.program_directories.clone(),
        })
    }
}

/// The result of a login.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoginOutcome {
    /// The registry, as docker names it.
    pub server: String,
    /// The file that stores the credentials, unencrypted; `None` if a credential helper stores them.
    pub file: Option<PathBuf>,
}

/// The result of a logout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogoutOutcome {
    /// The registry, as docker names it.
    pub server: String,
    /// Whether there were credentials to remove.
    pub removed: bool,
}

/// Checks a user name and password with a registry (docker.io if none is named). Returns Docker's name for the registry.
///
/// # Errors
/// The registry rejects the credentials or cannot be reached.
pub async fn check_login(
    server: Option<&str>,
    username: &str,
    password: &str,
    options: &LoginOptions,
) -> Result<String, AuthError> {
    let registry = parse_registry_name(server)?;
    let credentials = Credentials::basic(username, password);
    let endpoints = options.registries.login_endpoints(&registry).into_iter();
    let transports = endpoints.map(|endpoint| Transport::new(endpoint, Some(credentials.clone()), &options.settings));
    let login_error = |source| AuthError::Refused { server: registry.clone(), source: Box::new(source) };
    registry::check_login(transports).await.map_err(login_error)?;
    Ok(docker_server_key(&registry))
}

/// The stored user name and password for a registry (default docker.io), if both are present.
///
/// # Errors
/// If the registry name is invalid, or a file cannot be read or parsed.
pub fn stored_login(server: Option<&str>, files: &CredentialFiles) -> Result<Option<Credentials>, AuthError> {
    let stored_credentials = files.find(&parse_registry_name(server)?, "")?.credentials;
    Ok(stored_credentials.filter(|stored_credentials| {
        !stored_credentials.username.is_empty() && !stored_credentials.password.is_empty()
    }))
}

/// Verifies a user name and password with a registry (default docker.io) and stores them.
///
/// # Errors
/// If the registry rejects the credentials or is unreachable, the file cannot be written, or the credential helper
/// fails to store them.
pub async fn login(
    server: Option<&str>,
    username: &str,
    password: &str,
    options: &LoginOptions,
) -> Result<LoginOutcome, AuthError> {
    let server = check_login(server, username, password, options).await?;
    let path = options.file.clone().ok_or(AuthError::NoHome)?;
    let (name, credentials) = (server.clone(), Credentials::basic(username, password));
    let helper_dirs = options.program_directories.clone();
    let file = run_blocking_or_unwind(move || store_credentials(path, &helper_dirs, &name, &credentials)).await?;
    Ok(LoginOutcome { server, file })
}

/// Stores credentials with the configured helper, or else in the file, whose path is then returned.
fn store_credentials(
    path: PathBuf,
    helper_dirs: &[PathBuf],
    server: &str,
    credentials: &Credentials,
) -> Result<Option<PathBuf>, AuthError> {
    let config = files::read_auth_file(&path)?.unwrap_or_default();
    let credential_helper = config.credential_helper_for(normalize_registry_key(server), helper_dirs);
    // Docker leaves an empty entry when a helper stores the credentials.
    let mut entry = Map::new();
    match &credential_helper {
        Some(credential_helper) => {
            credential_helper.store_credentials(server, &credentials.username, &credentials.password)?
        }
        None => _ = entry.insert("auth".to_owned(), Value::String(credentials.to_basic_auth())),
    }
    edit_config_file(&path, |config| {
        edit_auths_section(config, |auths| auths.insert(server.to_owned(), Value::Object(entry)));
        true
    })?;
    Ok(credential_helper.is_none().then_some(path))
}

/// Removes a registry's credentials (default docker.io) from a Docker-style config file and from its credential helper,
/// which is searched for in `helper_dirs`.
///
/// # Errors
/// If the file cannot be read or written, or the credential helper fails.
pub fn logout(server: Option<&str>, path: &Path, helper_dirs: &[PathBuf]) -> Result<LogoutOutcome, AuthError> {
    let registry = parse_registry_name(server)?;
    let names = [registry.as_str(), server.map_or(registry.as_str(), normalize_registry_key)];
    let matches_registry =
        |key: &str| names.contains(&normalize_registry_key(key)) || url_key_registry(key) == Some(&registry);
    let server = docker_server_key(&registry);
    let mut was_removed = false;
    if let Some(config) = files::read_auth_file(path)? {
        edit_config_file(path, |config| {
            let has_entry = edit_auths_section(config, |auths| {
                let original_count = auths.len();
                auths.retain(|key, _| !matches_registry(key));
                auths.len() < original_count
            });
            was_removed = has_entry;
            has_entry
        })?;
        // Call the helper last, so that the file's credentials are removed even if the helper fails.
        if let Some(helper) = config.credential_helper_for(&registry, helper_dirs) {
            was_removed |= helper.erase_credentials(&server)?;
        }
    }
    Ok(LogoutOutcome { server, removed: was_removed })
}

fn parse_registry_name(server: Option<&str>) -> Result<String, AuthError> {
    let Some(server) = server.filter(|server| !server.is_empty()) else {
        return Ok(DEFAULT_DOMAIN.into());
    };
    let name = registry_host(server);
    match format!("{name}/skep").parse::<Reference>() {
        Ok(reference) if reference.domain() == name => Ok(name.into()),
        // Reject a name that an image reference would not parse as its registry.
        Ok(_) | Err(_) => Err(AuthError::BadServer { server: server.into() }),
    }
}

/// Edits the `auths` section and preserves the rest of the file.
fn edit_auths_section<T>(config: &mut Map<String, Value>, edit: impl FnOnce(&mut Map<String, Value>) -> T) -> T {
    let entry = config.entry("auths").or_insert(Value::Null);
    let mut auths = match entry.take() {
        Value::Object(auths) => auths,
        _ => Map::new(),
    };
    let edit_result = edit(&mut auths);
    *entry = Value::Object(auths);
    edit_result
}

/// Edits the file under a lock on its directory; `edit` returns whether to write.
fn edit_config_file(path: &Path, edit: impl FnOnce(&mut Map<String, Value>) -> bool) -> Result<(), AuthError> {
    let write_error = |source: io::Error| AuthError::Write { path: path.into(), source };
    // Preserve a symlink and replace its target.
    let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let directory = target.parent().unwrap_or(Path::new("/"));
    if !directory.is_dir() {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(write_error)?;
    }
    let _lock = FileLock::directory(directory).map_err(|error| write_error(error.source))?;
    let mut config = match input::read_text(&target) {
        Ok(text) if text.trim_ascii().is_empty() => Map::new(),
        Ok(text) => serde_json::from_str(&text).map_err(|source| AuthError::Malformed { path: path.into(), source })?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Map::new(),
        Err(source) => return Err(AuthError::Read { path: path.into(), source }),
    };
    if !edit(&mut config) {
        return Ok(());
    }
    let mut json = serde_json::to_vec_pretty(&config).map_err(|error| write_error(error.into()))?;
    json.push(b'\n');
    replace(&target, &json, 0o600, Durability::Durable).map_err(|error| write_error(error.source))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::super::files::DOCKER_HUB_KEY;
    use super::*;

    #[test]
    fn login_server_names_are_normalized_like_docker() {
        assert_eq!(parse_registry_name(None).unwrap(), "docker.io");
        assert_eq!(parse_registry_name(Some("https://index.docker.io/v1/")).unwrap(), "docker.io");
        assert_eq!(parse_registry_name(Some("http://host:5000/")).unwrap(), "host:5000");
        assert_eq!(docker_server_key("docker.io"), DOCKER_HUB_KEY);
        for bad in ["a b", "host/path", "../x", "-x.y"] {
            assert!(parse_registry_name(Some(bad)).is_err(), "{bad}");
        }
    }

    #[test]
    fn stored_login_is_found_under_every_registry_alias() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.json");
        // `aHViOng=` is the base64 encoding of `hub:x`.
        let entries = r#"{"https://index.docker.io/v1/":{"auth":"aHViOng="},"r.example":{"identitytoken":"t"}}"#;
        fs::write(&path, format!(r#"{{"auths":{entries}}}"#)).unwrap();
        let files = CredentialFiles::new(vec![path]);
        let user = |server| stored_login(server, &files).unwrap().map(|stored| stored.username);
        for server in [None, Some("docker.io"), Some("https://index.docker.io/v1/")] {
            assert_eq!(user(server).as_deref(), Some("hub"), "{server:?}");
        }
        assert_eq!(user(Some("r.example")), None, "a token is no password");
    }

    #[test]
    fn docker_config_edit_preserves_fields_and_symlink_with_mode_0600() {
        let directory = tempfile::tempdir().unwrap();
        let real = directory.path().join("real.json");
        let link = directory.path().join("link.json");
        fs::write(&real, r#"{"proxies":{"a":1},"auths":{"old":{"auth":"eDp5"}}}"#).unwrap();
        std::os::unix::fs::symlink(&real, &link).unwrap();
        edit_config_file(&link, |config| {
            edit_auths_section(config, |auths| auths.insert("new".into(), Value::Null));
            true
        })
        .unwrap();
        let config: Value = serde_json::from_slice(&fs::read(&real).unwrap()).unwrap();
        assert_eq!(config["proxies"]["a"], 1);
        assert_eq!(config["auths"].as_object().unwrap().len(), 2);
        assert_eq!(fs::metadata(&real).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);
    }

    #[test]
    fn logout_removes_stored_password_even_if_helper_fails() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.json");
        fs::write(&path, r#"{"credsStore":"none","auths":{"r.example":{"auth":"YTpi"}}}"#).unwrap();
        assert!(matches!(logout(Some("r.example"), &path, &[]), Err(AuthError::Helper { .. })));
        assert!(!fs::read_to_string(&path).unwrap().contains("YTpi"));
    }

    #[test]
    fn malformed_docker_config_is_not_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.json");
        fs::write(&path, "{oops").unwrap();
        assert!(matches!(edit_config_file(&path, |_| true), Err(AuthError::Malformed { .. })));
        assert_eq!(fs::read_to_string(&path).unwrap(), "{oops");
    }

    #[test]
    fn registry_login_and_logout_strip_path_from_server_name() {
        assert_eq!(parse_registry_name(Some("public.ecr.aws/alias")).unwrap(), "public.ecr.aws");
        assert_eq!(parse_registry_name(Some("https://index.docker.io/team/app")).unwrap(), "docker.io");
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.json");
        fs::write(&path, r#"{"auths":{"a.io":{},"https://a.io/x":{},"a.io/team":{},"a.io/other":{}}}"#).unwrap();
        assert!(logout(Some("a.io/team"), &path, &[]).unwrap().removed);
        let remaining: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        assert_eq!(remaining, serde_json::json!({"auths": {"a.io/other": {}}}));
    }
}
