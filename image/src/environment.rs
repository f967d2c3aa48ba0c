//! The environment variables of a user that affect registry access: credential files, configuration and trusted
//! certificates.
//!
//! The application reads the variables into an `Environment`. No operation reads them from the process, so that a server can pull for many
//! users. The value is passed to [`PullOptions::for_environment`](crate::PullOptions::for_environment) and to
//! [`LoginOptions::for_environment`](crate::LoginOptions::for_environment).

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use skep_common::id_map::IdMap;

/// The relevant environment variables, as paths; an empty variable counts as unset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Environment {
    /// `HOME`: the user's home directory.
    pub home: Option<PathBuf>,
    /// `DOCKER_CONFIG`: the directory of docker's `config.json`.
    pub docker_config: Option<PathBuf>,
    /// `REGISTRY_AUTH_FILE`: a credentials file that is searched before all others.
    pub registry_auth_file: Option<PathBuf>,
    /// `XDG_RUNTIME_DIR`: the user's runtime directory.
    pub runtime_directory: Option<PathBuf>,
    /// `XDG_CONFIG_HOME`: the user's configuration directory.
    pub config_directory: Option<PathBuf>,
    /// `CONTAINERS_REGISTRIES_CONF`: the one file to use in place of the system's.
    pub registries_file: Option<PathBuf>,
    /// `CONTAINERS_POLICY_JSON`: the one signature policy to use in place of all others.
    pub policy_file: Option<PathBuf>,
    /// `SSL_CERT_FILE`: the certificate authorities to trust in place of the system's.
    pub certificate_bundle: Option<PathBuf>,
    /// `PATH`: the directories searched for Docker credential helpers, excluding relative ones.
    pub program_directories: Vec<PathBuf>,
    /// Numeric id of the user.
    pub user_id: u32,
}

impl Environment {
    /// Reads each environment variable through `read_env_var`.
    pub fn new(read_env_var: impl Fn(&str) -> Option<OsString>, user_id: u32) -> Environment {
        let path_from_env = |name: &str| read_env_var(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        Environment {
            home: path_from_env("HOME"),
            docker_config: path_from_env("DOCKER_CONFIG"),
            registry_auth_file: path_from_env("REGISTRY_AUTH_FILE"),
            runtime_directory: path_from_env("XDG_RUNTIME_DIR"),
            config_directory: path_from_env("XDG_CONFIG_HOME"),
            registries_file: path_from_env("CONTAINERS_REGISTRIES_CONF"),
            policy_file: path_from_env("CONTAINERS_POLICY_JSON"),
            certificate_bundle: path_from_env("SSL_CERT_FILE"),
            program_directories: read_env_var("PATH").map(|value| absolute_path_entries(&value)).unwrap_or_default(),
            user_id,
        }
    }

    /// The environment of this process. It has the host UID, even in a user namespace where the user is root.
    #[must_use]
    #[allow(clippy::disallowed_methods, reason = "the application requests this explicitly")]
    pub fn of_current_process() -> Environment {
        let uid = rustix::process::getuid().as_raw();
        Environment::new(|name| std::env::var_os(name), IdMap::of_users().outside(uid).unwrap_or(uid))
    }

    /// The path of Docker's `config.json`, which `login` writes, if the environment determines it.
    #[must_use]
    pub fn docker_config_file(&self) -> Option<PathBuf> {
        let directory = self.docker_config.clone().or_else(|| Some(self.home.as_ref()?.join(".docker")))?;
        Some(directory.join("config.json"))
    }

    /// The user's own counterpart of `/etc/containers`, if the environment locates it.
    pub(crate) fn containers_config_directory(&self) -> Option<PathBuf> {
        let config = self.config_directory.clone().or_else(|| Some(self.home.as_ref()?.join(".config")))?;
        Some(config.join("containers"))
    }

    /// The files that may hold credentials, in search order.
    pub(crate) fn credential_files(&self) -> Vec<PathBuf> {
        let mut paths: Vec<PathBuf> = self.registry_auth_file.clone().into_iter().collect();
        paths.extend(self.docker_config_file());
        let runtime_dir = self.runtime_directory.clone();
        let runtime_dir = runtime_dir.map(|directory| directory.join("containers"));
        paths.push(runtime_dir.unwrap_or_else(|| format!("/run/containers/{}", self.user_id).into()).join("auth.json"));
        paths.extend(self.containers_config_directory().map(|directory| directory.join("auth.json")));
        paths
    }
}

fn absolute_path_entries(paths: &OsStr) -> Vec<PathBuf> {
    std::env::split_paths(paths).filter(|path| path.is_absolute()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credential_helper_search_ignores_relative_path_entries() {
        let paths = Environment::new(|name| (name == "PATH").then(|| "/a::b:/c/d:.".into()), 7).program_directories;
        assert_eq!(paths, [PathBuf::from("/a"), "/c/d".into()]);
    }

    fn files(variables: &[(&str, &str)]) -> Vec<String> {
        let value = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| value.into());
        let paths = Environment::new(value, 7).credential_files();
        paths.iter().map(|path| path.display().to_string()).collect()
    }

    #[test]
    fn credential_search_covers_docker_and_containers_paths() {
        assert_eq!(files(&[]), ["/run/containers/7/auth.json"]);
        assert_eq!(
            files(&[("HOME", "/h"), ("DOCKER_CONFIG", "")]),
            ["/h/.docker/config.json", "/run/containers/7/auth.json", "/h/.config/containers/auth.json"]
        );
        let all = [
            ("HOME", "/h"),
            ("DOCKER_CONFIG", "/d"),
            ("REGISTRY_AUTH_FILE", "/r"),
            ("XDG_RUNTIME_DIR", "/x"),
            ("XDG_CONFIG_HOME", "/c"),
        ];
        assert_eq!(files(&all), ["/r", "/d/config.json", "/x/containers/auth.json", "/c/containers/auth.json"]);
    }
}
