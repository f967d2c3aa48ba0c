//! Looks up registry credentials in Docker's `config.json` and the containers tools' `auth.json`.
//!
//! Order: `REGISTRY_AUTH_FILE`, Docker's `config.json`, then `auth.json` in `XDG_RUNTIME_DIR` (or `/run/containers`) and in
//! `~/.config/containers`. The first file that has the registry wins; within a file, the entry with the longest matching repository prefix
//! (containers-auth.json(5)). If a file names a [credential helper](super::helper) for a registry, the helper is queried before the file's
//! entries.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use skep_common::error::chain_of;
use skep_common::input;

use super::AuthError;
use super::helper::CredentialHelper;
use crate::environment::Environment;
use crate::reference::DEFAULT_DOMAIN;
use crate::registry::Credentials;

/// The key for docker.io in Docker's `config.json`.
pub(super) const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";

type CredentialLookup = fn(&str, &str) -> Result<Option<Credentials>, String>;

/// The credential files to search, in order. Re-read on each use: they are small, and `login` changes them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[allow(unpredictable_function_pointer_comparisons)]
pub struct CredentialFiles {
    lookup: Option<CredentialLookup>,
    paths: Vec<PathBuf>,
    /// The directories to search for credential helpers.
    program_directories: Vec<PathBuf>,
}

/// The result of looking up a registry's credentials.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredCredentials {
    /// The credentials, if there are any.
    pub credentials: Option<Credentials>,
    /// The error of a credential helper that failed, and that may have credentials nevertheless.
    pub trouble: Option<String>,
}

/// A credentials file in the format of Docker and the containers tools.
#[derive(Default, Deserialize)]
pub(super) struct AuthFile {
    #[serde(default)]
    auths: Option<BTreeMap<String, AuthEntry>>,
    #[serde(default, rename = "credHelpers")]
    helpers: Option<BTreeMap<String, String>>,
    #[serde(default, rename = "credsStore")]
    store: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AuthEntry {
    auth: Option<String>,
    username: Option<String>,
    password: Option<String>,
    identitytoken: Option<String>,
    registrytoken: Option<String>,
}

impl CredentialFiles {
    /// Uses only these files, without the credential helpers that they name.
    #[must_use]
    pub fn new(paths: Vec<PathBuf>) -> CredentialFiles {
        CredentialFiles { lookup: None, paths, program_directories: Vec::new() }
    }

    /// Calls a function with the registry and the repository, instead of reading files.
    #[must_use]
    pub fn from_lookup(lookup: CredentialLookup) -> CredentialFiles {
        CredentialFiles { lookup: Some(lookup), ..CredentialFiles::default() }
    }

    /// A user's credential files, and the credential helpers in that user's `PATH`.
    #[must_use]
    pub fn for_environment(environment: &Environment) -> CredentialFiles {
        let program_directories = environment.program_directories.clone();
        CredentialFiles { lookup: None, paths: environment.credential_files(), program_directories }
    }

    /// The credentials for a repository of a registry. May block while a credential helper prompts the user.
    ///
    /// # Errors
    /// If a file exists and cannot be read or understood.
    pub fn find(&self, registry: &str, repository: &str) -> Result<StoredCredentials, AuthError> {
        if let Some(lookup_credentials) = self.lookup {
            return Ok(match lookup_credentials(registry, repository) {
                Ok(credentials) => StoredCredentials { credentials, trouble: None },
                Err(helper_error) => StoredCredentials { credentials: None, trouble: Some(helper_error) },
            });
        }
        let mut helper_error = None;
        for path in &self.paths {
            let Some(file) = read_auth_file(path)? else { continue };
            let credential_helper = file.credential_helper_for(registry, &self.program_directories);
            let from_helper = credential_helper
                .map_or(Ok(None), |credential_helper| credential_helper.get_credentials(&docker_server_key(registry)))
                .unwrap_or_else(|error| {
                    helper_error.get_or_insert_with(|| chain_of(&error));
                    None
                });
            // The file may still have credentials from before it named a helper.
            let credentials = match from_helper {
                Some(credentials) => Some(credentials),
                None => file.decode_credentials(registry, repository)?,
            };
            if credentials.is_some() {
                return Ok(StoredCredentials { credentials, trouble: None });
            }
        }
        Ok(StoredCredentials { credentials: None, trouble: helper_error })
    }
}

/// Parses a credentials file, if it exists.
pub(super) fn read_auth_file(path: &Path) -> Result<Option<AuthFile>, AuthError> {
    let text = match input::read_text(path) {
        Ok(text) => text,
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        Err(source) => return Err(AuthError::Read { path: path.into(), source }),
    };
    if text.trim_ascii().is_empty() {
        return Ok(None);
    }
    let malformed_error = |source| AuthError::Malformed { path: path.into(), source };
    serde_json::from_str(&text).map(Some).map_err(malformed_error)
}

/// An entry's name without scheme and API version: `https://host/v1/` is `host`.
pub(super) fn normalize_registry_key(key: &str) -> &str {
    let key = key.split_once("://").map_or(key, |(_, rest)| rest);
    let key = key.trim_end_matches('/');
    let key = key.strip_suffix("/v1").or_else(|| key.strip_suffix("/v2")).unwrap_or(key);
    if matches!(key, "index.docker.io" | "registry-1.docker.io") { DEFAULT_DOMAIN } else { key }
}

/// The registry in a server address or an entry's name, without scheme and path.
pub(super) fn registry_host(key: &str) -> &str {
    let key = normalize_registry_key(key);
    key.split_once('/').map_or(key, |(host, _)| normalize_registry_key(host))
}

/// The registry of an entry whose name is a URL. Such an entry serves the whole registry, whatever its path.
pub(super) fn url_key_registry(key: &str) -> Option<&str> {
    key.contains("://").then(|| registry_host(key))
}

/// Docker's key for a registry, in `config.json` and for credential helpers.
pub(super) fn docker_server_key(registry: &str) -> String {
    if registry == DEFAULT_DOMAIN { DOCKER_HUB_KEY.into() } else { registry.into() }
}

impl AuthFile {
    /// The credential helper for a registry, if the file names one. An empty name means no helper.
    pub(super) fn credential_helper_for<'a>(
        &'a self,
        registry: &str,
        search_dirs: &'a [PathBuf],
    ) -> Option<CredentialHelper<'a>> {
        let per_registry = self
            .helpers
            .iter()
            .flatten()
            .find(|(key, _)| normalize_registry_key(key) == registry)
            .map(|(_, name)| name);
        let name = per_registry.or(self.store.as_ref()).filter(|name| !name.is_empty())?;
        Some(CredentialHelper { name, directories: search_dirs })
    }

    fn non_empty_entries(&self) -> impl Iterator<Item = (&String, &AuthEntry)> {
        self.auths.iter().flatten().filter(|(_, entry)| !entry.is_empty())
    }

    fn decode_credentials(&self, registry: &str, repository: &str) -> Result<Option<Credentials>, AuthError> {
        let name = if repository.is_empty() { registry.to_owned() } else { format!("{registry}/{repository}") };
        let match_length = |registry_key: &str| {
            let registry_key = normalize_registry_key(registry_key);
            name.strip_prefix(registry_key)
                .filter(|rest| rest.is_empty() || rest.starts_with('/'))
                .map(|_| registry_key.len())
        };
        let rank_key = |registry_key: &str| {
            match_length(registry_key).or_else(|| (url_key_registry(registry_key) == Some(registry)).then_some(0))
        };
        let matching_entries =
            self.non_empty_entries().filter_map(|(registry_key, entry)| Some((rank_key(registry_key)?, entry)));
        let best_entry = matching_entries.max_by_key(|(length, _)| *length);
        best_entry.map(|(_, entry)| entry.decode_credentials(registry)).transpose()
    }
}

impl AuthEntry {
    /// Whether the entry holds no credentials. Docker leaves such an entry when a helper stores them.
    fn is_empty(&self) -> bool {
        let fields = [&self.auth, &self.username, &self.identitytoken, &self.registrytoken];
        fields.iter().all(|field| field.as_ref().is_none_or(String::is_empty))
    }

    fn decode_credentials(&self, registry: &str) -> Result<Credentials, AuthError> {
        let mut credentials = match self.auth.as_deref().filter(|auth| !auth.is_empty()) {
            Some(auth) => Credentials::from_basic_auth(auth)
                .ok_or_else(|| AuthError::MalformedEntry { registry: registry.into() })?,
            None => Credentials::basic(
                self.username.as_deref().unwrap_or_default(),
                self.password.as_deref().unwrap_or_default(),
            ),
        };
        credentials.identity_token = self.identitytoken.clone().filter(|token| !token.is_empty());
        credentials.registry_token = self.registrytoken.clone().filter(|token| !token.is_empty());
        Ok(credentials)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use std::fs;

    use super::*;

    fn files(texts: &[&str]) -> (tempfile::TempDir, CredentialFiles) {
        let directory = tempfile::tempdir().unwrap();
        let paths = (0..texts.len()).map(|number| directory.path().join(number.to_string()));
        let paths: Vec<PathBuf> = paths.collect();
        paths.iter().zip(texts).for_each(|(path, text)| fs::write(path, text).unwrap());
        (directory, CredentialFiles::new(paths))
    }

    #[track_caller]
    fn check(texts: &[&str], registry: &str, repository: &str, user: Option<&str>) {
        let (_directory, files) = files(texts);
        let found = files.find(registry, repository).unwrap();
        assert_eq!(found.credentials.map(|credentials| credentials.username).as_deref(), user);
    }

    #[test]
    fn auth_entries_match_by_url_host_or_repository_prefix() {
        // base64 of hub:x, host:x, team:x
        let text = r#"{"auths":{"https://index.docker.io/v1/":{"auth":"aHViOng="},"http://host:5000/v2/":{"auth":"aG9zdDp4"},
            "host:5000/team":{"auth":"dGVhbTp4"},"other":{}}}"#;
        check(&[text], "docker.io", "library/nginx", Some("hub"));
        check(&[text], "host:5000", "app", Some("host"));
        check(&[text], "host:5000", "team/app", Some("team"));
        check(&[text], "host:5000", "teamwork", Some("host"));
        check(&[text], "host", "app", None);
        check(&[text], "other", "app", None);
        check(&["", "{}", text], "docker.io", "x/y", Some("hub"));
        check(&[r#"{"auths":{"a":{"username":"u","password":"p"}}}"#], "a", "x", Some("u"));
    }

    #[test]
    fn cred_helpers_override_creds_store_per_registry() {
        let text =
            r#"{"credsStore":"secretservice","credHelpers":{"gcr.io":"gcloud","plain.io":""},"auths":{"gcr.io":{}}}"#;
        let file: AuthFile = serde_json::from_str(text).unwrap();
        let name = |registry: &str| file.credential_helper_for(registry, &[]).map(|helper| helper.name);
        assert_eq!([name("gcr.io"), name("a.io"), name("plain.io")], [Some("gcloud"), Some("secretservice"), None]);
    }

    #[test]
    fn missing_credential_helper_falls_back_to_file_or_is_reported() {
        let (_directory, files) = files(&[r#"{"credsStore":"none","auths":{"a.io":{"auth":"b2xkOng="}}}"#]);
        assert_eq!(files.find("a.io", "x").unwrap().credentials.unwrap().username, "old");
        let helper_error = files.find("b.io", "x").unwrap().trouble.unwrap();
        assert!(
            helper_error.starts_with("docker-credential-none cannot get credentials: it is not in PATH"),
            "{helper_error}"
        );
    }

    #[test]
    fn malformed_auth_files_are_errors_and_missing_ones_are_ignored() {
        let (_directory, broken) = files(&["{"]);
        assert!(matches!(broken.find("a", "b"), Err(AuthError::Malformed { .. })));
        let (_directory, entry) = files(&[r#"{"auths":{"a":{"auth":"!"}}}"#]);
        assert!(matches!(entry.find("a", "b"), Err(AuthError::MalformedEntry { .. })));
        let missing = CredentialFiles::new(vec!["/nonexistent/x".into()]);
        assert_eq!(missing.find("a", "b").unwrap(), StoredCredentials::default());
    }

    #[test]
    fn credential_entry_url_with_path_applies_to_whole_registry() {
        let text = r#"{"auths":{"https://a.io/team":{"username":"team"},"b.io/team":{"username":"scoped"},
            "https://c.io/team":{"username":"team"},"c.io":{"username":"host"}}}"#;
        check(&[text], "a.io", "app", Some("team"));
        check(&[text], "b.io", "app", None);
        check(&[text], "c.io", "app", Some("host"));
        check(&[text], "c.io", "team/app", Some("team"));
    }
}
