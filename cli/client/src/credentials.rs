//! Finds the user's registry credentials in the files and credential helpers of Docker and Podman.
//!
//! The search order is the same as in `skep-image`, which cannot be used here because it compiles only for Linux.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Deserialize;
use skep_common::input;
use skep_common::subprocess::wait_or_kill;

use crate::message::Login;

const DOCKER_HUB: &str = "docker.io";
/// The timeout for a credential helper. It is long because the helper may prompt for a password.
const HELPER_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AuthFile {
    auths: Option<BTreeMap<String, Entry>>,
    cred_helpers: Option<BTreeMap<String, String>>,
    creds_store: Option<String>,
}

#[derive(Default, PartialEq, Deserialize)]
struct Entry {
    #[serde(default)]
    auth: String,
    #[serde(flatten)]
    login: Login,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperAnswer {
    username: String,
    secret: String,
}

pub(crate) fn find(registry: &str, repository: &str) -> Result<Option<Login>> {
    for path in list_files() {
        let error_context = || format!("cannot read the credentials for {registry} from {}", path.display());
        let text = match input::read_text(&path) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => continue,
            text => text.with_context(error_context)?,
        };
        if let Some(login) = find_in_file(&text, registry, repository).with_context(error_context)? {
            return Ok(Some(login));
        }
    }
    Ok(None)
}

/// The registry of an image reference.
pub(crate) fn registry_of(image: &str) -> &str {
    match image.split_once('/') {
        Some((first_component, _)) if first_component.contains(['.', ':']) || first_component == "localhost" => {
            normalize_key(first_component)
        }
        _ => DOCKER_HUB,
    }
}

fn list_files() -> impl Iterator<Item = PathBuf> {
    let env_path = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let home_path = |path| env_path("HOME").map(|home| home.join(path));
    let docker_config = env_path("DOCKER_CONFIG").or_else(|| home_path(".docker")).map(|path| path.join("config.json"));
    let podman_paths = [env_path("XDG_RUNTIME_DIR"), env_path("XDG_CONFIG_HOME").or_else(|| home_path(".config"))];
    let podman_paths = podman_paths.into_iter().flatten().map(|path| path.join("containers/auth.json"));
    env_path("REGISTRY_AUTH_FILE").into_iter().chain(docker_config).chain(podman_paths)
}

fn find_in_file(text: &str, registry: &str, repository: &str) -> Result<Option<Login>> {
    if text.trim().is_empty() {
        return Ok(None);
    }
    // Report only the line number, because the parser's message may quote a password.
    let file: AuthFile = serde_json::from_str(text).map_err(|error| anyhow!("line {} is invalid", error.line()))?;
    let credential_helper = file.cred_helpers.into_iter().flatten().find(|(key, _)| normalize_key(key) == registry);
    if let Some(name) = credential_helper.map(|(_, name)| name).or(file.creds_store).filter(|name| !name.is_empty())
        && let Some(login) = run_helper(&name, registry).with_context(|| format!("docker-credential-{name} failed"))?
    {
        return Ok(Some(login));
    }
    let path = format!("{registry}/{repository}/");
    let entries = file.auths.into_iter().flatten().filter(|(_, entry)| *entry != Entry::default());
    let rank_key = |key: &str| {
        let name = normalize_key(key);
        // A key that is a URL applies to its whole registry, regardless of the URL's path.
        let is_url = key.contains("://") && name.split('/').next().map(normalize_key) == Some(registry);
        path.starts_with(&format!("{name}/")).then_some(name.len()).or(is_url.then_some(0))
    };
    let matching_entries = entries.filter_map(|(key, entry)| Some((rank_key(&key)?, entry)));
    matching_entries.max_by_key(|(rank_key, _)| *rank_key).map(|(_, entry)| decode_entry(entry)).transpose()
}

fn decode_entry(Entry { auth, login }: Entry) -> Result<Login> {
    if auth.is_empty() {
        return Ok(login);
    }
    let text = BASE64_STANDARD.decode(auth).ok().and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default();
    let (username, password) = text.split_once(':').context("`auth` is not USER:PASSWORD in Base64")?;
    Ok(Login { username: username.to_owned(), password: password.to_owned(), ..login })
}

/// Normalizes a key of a credentials file. For example, `https://host/v1/` becomes `host`.
fn normalize_key(key: &str) -> &str {
    let key = key.split_once("://").map_or(key, |(_, rest)| rest).trim_end_matches('/');
    let key = key.strip_suffix("/v1").or_else(|| key.strip_suffix("/v2")).unwrap_or(key);
    if matches!(key, "index.docker.io" | "registry-1.docker.io") { DOCKER_HUB } else { key }
}

fn run_helper(helper_name: &str, registry: &str) -> Result<Option<Login>> {
    ensure!(skep_common::names::is_object_name(helper_name), "the name is invalid");
    let server = if registry == DOCKER_HUB { "https://index.docker.io/v1/" } else { registry };
    let mut command = Command::new(format!("docker-credential-{helper_name}"));
    let mut helper_process = command.arg("get").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    // Ignore write errors, because a credential helper need not read its input.
    helper_process.stdin.take().context("no pipe")?.write_all(server.as_bytes()).ok();
    let status = wait_or_kill(&mut helper_process, HELPER_TIMEOUT)?.context("it does not answer")?;
    let output = std::io::read_to_string(helper_process.stdout.take().context("no pipe")?)?;
    if output.trim() == "credentials not found in native keychain" {
        return Ok(None);
    }
    ensure!(status.success(), "{status}: {}", output.trim());
    let HelperAnswer { username, secret } = serde_json::from_str(&output).ok().context("its output is invalid")?;
    Ok(Some(match username.as_str() {
        "<token>" => Login { identity_token: secret, ..Login::default() },
        _ => Login { username, password: secret, ..Login::default() },
    }))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn registry_credentials_use_longest_match_and_fail_on_missing_helper() {
        let text = r#"{"credHelpers": {"c.io": "not-installed"}, "auths": {"https://index.docker.io/v1/": {"auth": "dTpwOnE="},
            "a.io": {"password": "all"}, "a.io/team": {"password": "team"}, "b.io": {}, "https://d.io/x": {"password": "url"}}}"#;
        let password = |registry, name| find_in_file(text, registry, name).unwrap().map(|login| login.password);
        assert_eq!(password(registry_of("team/app"), "team/app").unwrap(), "p:q");
        assert_eq!(password("a.io", "team/app").unwrap(), "team");
        assert_eq!(password("a.io", "teams/app").unwrap(), "all");
        assert_eq!((password("b.io", "app"), password("a.io.example", "app")), (None, None));
        assert_eq!(password("d.io", "app").unwrap(), "url");
        assert!(find_in_file(text, "c.io", "app").is_err());
    }
}
