//! Registry login (`POST /auth`) and logout: manages the credentials used to pull images.
//!
//! The caller's [`Environment`] determines the user and the credential files.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use skep_cluster_api::{BlobKind, UpdateBlobRequest};
use skep_image::{AuthError, CredentialFiles, Credentials, Environment, LoginOptions, PullError};

use crate::ErrorKind;
use crate::client::Swarm;
use crate::error::Result;

/// A login request.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Login {
    /// The registry user name.
    pub username: String,
    /// The registry password.
    pub password: String,
    /// The registry; `None` means docker.io.
    #[serde(rename = "serveraddress")]
    pub server: Option<String>,
}

/// The result of a login.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggedIn {
    /// The registry, as docker names it.
    pub server: String,
    /// The file that stores the credentials, unencrypted; `None` if a credential helper stores them.
    pub file: Option<PathBuf>,
}

/// The result of a logout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggedOut {
    /// The registry, as docker names it.
    pub server: String,
    /// Whether there were credentials to remove.
    pub removed: bool,
}

/// The stored username and password for a registry (default: docker.io).
///
/// # Errors
/// The registry name is invalid, or a credentials file cannot be read.
pub fn stored_login(server: Option<&str>, environment: &Environment) -> Result<Option<Login>> {
    let credentials = skep_image::stored_login(server, &CredentialFiles::for_environment(environment))?;
    let server = server.map(str::to_owned);
    Ok(credentials.map(|credentials| Login { username: credentials.username, password: credentials.password, server }))
}

/// Verifies a username and password with a registry, and stores them.
///
/// # Errors
/// [`crate::ErrorKind::Unauthenticated`] if the registry rejects the credentials. Also fails if `registries.conf` is invalid, the
/// credentials file cannot be written, or its credential helper fails to store them.
pub async fn login(request: &Login, environment: &Environment) -> Result<LoggedIn> {
    let options = LoginOptions::for_environment(environment).map_err(PullError::Registries)?;
    let login_outcome =
        skep_image::login(request.server.as_deref(), &request.username, &request.password, &options).await?;
    Ok(LoggedIn { server: login_outcome.server, file: login_outcome.file })
}

/// Verifies a username and password with a registry without storing them, for callers that act for a client or already
/// have them. Returns the registry, as Docker names it.
///
/// # Errors
/// [`crate::ErrorKind::Unauthenticated`] if the registry rejects the credentials. Also fails if `registries.conf` is invalid.
pub async fn check_login(request: &Login, environment: &Environment) -> Result<String> {
    let options = LoginOptions::for_environment(environment).map_err(PullError::Registries)?;
    Ok(skep_image::check_login(request.server.as_deref(), &request.username, &request.password, &options).await?)
}

impl Swarm {
    /// Updates the password of the services that pull with this account, without replacing tasks. Returns false if
    /// there are none. `server` is the registry as Docker names it.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotAManager`] if this node is not a swarm manager, or [`crate::ErrorKind::NoQuorum`] if the managers have no
    /// quorum.
    pub async fn renew_login(&self, login: &Login, server: &str) -> Result<bool> {
        let host = server.trim_start_matches("https://").trim_start_matches("http://");
        let host = if host.starts_with("index.docker.io") { "docker.io" } else { host };
        let header = Credentials::basic(&login.username, &login.password).to_registry_auth_header();
        let request = UpdateBlobRequest {
            kind: BlobKind::Login.into(),
            r#ref: format!("{}@{}", login.username, host.trim_end_matches('/')),
            data: header.into(),
            ..UpdateBlobRequest::default()
        };
        match self.client().update_blob(request).await {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

/// Removes the credentials for a registry (default: docker.io).
///
/// # Errors
/// There is no home directory, the credentials file cannot be read or written, or its credential helper fails.
pub fn logout(server: Option<&str>, environment: &Environment) -> Result<LoggedOut> {
    let credentials_file = environment.docker_config_file().ok_or(AuthError::NoHome)?;
    let logout_outcome = skep_image::logout(server, &credentials_file, &environment.program_directories)?;
    Ok(LoggedOut { server: logout_outcome.server, removed: logout_outcome.removed })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn environment(home: Option<&std::path::Path>) -> Environment {
        let home = home.map(|path| path.as_os_str().to_owned());
        Environment::new(|name| home.clone().filter(|_| name == "DOCKER_CONFIG"), 0)
    }

    #[test]
    fn logout_removes_credentials_and_second_logout_removes_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("config.json");
        std::fs::write(&file, r#"{"auths":{"r.example":{"auth":"YTpi"}}}"#).unwrap();
        let environment = environment(Some(directory.path()));
        let mut expected = LoggedOut { server: "r.example".to_owned(), removed: true };
        assert_eq!(logout(Some("r.example"), &environment).unwrap(), expected);
        assert!(!std::fs::read_to_string(&file).unwrap().contains("YTpi"));
        expected.removed = false;
        assert_eq!(logout(Some("r.example"), &environment).unwrap(), expected);
    }

    #[test]
    fn login_request_is_parsed_from_docker_json() {
        let request: Login =
            serde_json::from_str(r#"{"username":"a","password":"b","serveraddress":"r.example"}"#).unwrap();
        assert_eq!((request.username.as_str(), request.password.as_str()), ("a", "b"));
        assert_eq!(request.server.as_deref(), Some("r.example"));
    }
}
