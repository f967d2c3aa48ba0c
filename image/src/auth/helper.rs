//! The client for Docker credential helpers (`docker-credential-NAME`).
//!
//! The action is the helper's argument, the server or account goes to its standard input, and the result comes on its
//! standard output. Its prompts go directly to the user.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use skep_common::names::is_object_name;
use skep_common::subprocess::wait_or_kill;

use super::AuthError;
use crate::registry::Credentials;

/// Timeout for credential helpers, which may prompt for a password.
const HELPER_TIMEOUT: Duration = Duration::from_secs(120);
const OUTPUT_BYTES_MAX: u64 = 1 << 20;
/// The helper's response when it has no credentials for a registry. This is not a failure.
const NOT_FOUND_MESSAGE: &str = "credentials not found in native keychain";
/// The user name that marks the secret as a token.
const TOKEN_USER: &str = "<token>";

/// A credential helper, and the directories to search for it.
pub(super) struct CredentialHelper<'a> {
    pub(super) name: &'a str,
    pub(super) directories: &'a [PathBuf],
}

/// The registry credentials as exchanged in JSON with a Docker credential helper (`docker-credential-NAME`).
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Account {
    #[serde(default, rename = "ServerURL")]
    server: String,
    username: String,
    secret: String,
}

impl CredentialHelper<'_> {
    /// The helper's credentials for a server.
    pub(super) fn get_credentials(&self, server: &str) -> Result<Option<Credentials>, AuthError> {
        let Some(output) = self.run_action("get", server.as_bytes())? else { return Ok(None) };
        // The parse error is dropped, since it may contain the secret.
        let malformed_error =
            |_| self.helper_error("get", io::Error::other("its output is not valid credentials JSON"));
        let Account { username, secret, .. } = serde_json::from_str(&output).map_err(malformed_error)?;
        Ok(Some(match username.as_str() {
            TOKEN_USER => Credentials { identity_token: Some(secret), ..Credentials::default() },
            _ => Credentials::basic(&username, &secret),
        }))
    }

    /// Stores a user name and password for a server.
    pub(super) fn store_credentials(&self, server: &str, username: &str, password: &str) -> Result<(), AuthError> {
        let account = Account { server: server.into(), username: username.into(), secret: password.into() };
        let account = serde_json::to_vec(&account).map_err(|error| self.helper_error("store", error.into()))?;
        match self.run_action("store", &account)? {
            Some(_) => Ok(()),
            None => Err(self.helper_error("store", io::Error::other(NOT_FOUND_MESSAGE))),
        }
    }

    /// Erases the helper's credentials for a server. Returns false if it had none.
    pub(super) fn erase_credentials(&self, server: &str) -> Result<bool, AuthError> {
        Ok(self.run_action("erase", server.as_bytes())?.is_some())
    }

    /// Runs a helper action and returns its output; `None` if it has no credentials.
    fn run_action(&self, action: &'static str, input: &[u8]) -> Result<Option<String>, AuthError> {
        let result = self.find_executable().and_then(|program| run_helper(&program, action, input));
        let (status, output) = result.map_err(|error| self.helper_error(action, error))?;
        if status.success() {
            return Ok(Some(output));
        }
        match output.trim() {
            NOT_FOUND_MESSAGE => Ok(None),
            message => Err(self.helper_error(action, io::Error::other(format!("{status}: {message}")))),
        }
    }

    fn find_executable(&self) -> io::Result<PathBuf> {
        // Reject names that could traverse into another directory.
        if !is_object_name(self.name) {
            return Err(io::Error::other("invalid credential helper name"));
        }
        let is_executable = |path: &PathBuf| {
            path.metadata().is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
        };
        let found = self.directories.iter().map(|directory| directory.join(self.executable_name())).find(is_executable);
        found.ok_or_else(|| {
            io::Error::other(
                "it is not in PATH: install it, or remove it from credsStore and credHelpers in config.json",
            )
        })
    }

    fn executable_name(&self) -> String {
        format!("docker-credential-{}", self.name)
    }

    fn helper_error(&self, action: &'static str, source: io::Error) -> AuthError {
        AuthError::Helper { program: self.executable_name(), verb: action, source }
    }
}

/// Runs a helper to completion and returns its output.
fn run_helper(program: &Path, action: &str, request: &[u8]) -> io::Result<(ExitStatus, String)> {
    let create_memfd = |name: &str| memfd_create(name, MemfdFlags::CLOEXEC).map(File::from);
    let (mut input, mut output) = (create_memfd("question")?, create_memfd("answer")?);
    input.write_all(request)?;
    input.rewind()?;
    let mut child = Command::new(program).arg(action).stdin(input).stdout(output.try_clone()?).spawn()?;
    let status = wait_or_kill(&mut child, HELPER_TIMEOUT)?;
    let status =
        status.ok_or_else(|| io::Error::other(format!("no answer after {} seconds", HELPER_TIMEOUT.as_secs())))?;
    let mut response = String::new();
    output.rewind()?;
    output.take(OUTPUT_BYTES_MAX).read_to_string(&mut response)?;
    Ok((status, response))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::{self, Permissions};

    use skep_common::error::chain_of;

    use super::*;

    /// A credential helper script that stores one account in a file next to itself.
    const PROGRAM: &str = r#"#!/bin/sh
case $1 in
store) exec cat >"$0.kept" ;;
erase) exec rm "$0.kept" ;;
get) grep -sF "\"$(cat)\"" "$0.kept" && exit ;;
esac
echo credentials not found in native keychain
exit 1
"#;

    // A single test, because no other thread may spawn a process while a script is being written.
    #[test]
    fn credential_helper_stores_gets_and_erases_credentials() {
        let directory = tempfile::tempdir().unwrap();
        let directories = [directory.path().join("none"), directory.path().to_owned()];
        for (name, text) in
            [("kept", PROGRAM), ("broken", "#!/bin/sh\necho no keyring; exit 3\n"), ("odd", "#!/bin/sh\n")]
        {
            let path = directory.path().join(format!("docker-credential-{name}"));
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
        }
        let helper = |name| CredentialHelper { name, directories: &directories };
        let keeper = helper("kept");
        assert_eq!(keeper.get_credentials("r.example").unwrap(), None);
        keeper.store_credentials("r.example", "me", "a \"secret\"").unwrap();
        assert_eq!(keeper.get_credentials("r.example").unwrap(), Some(Credentials::basic("me", "a \"secret\"")));
        assert_eq!(keeper.get_credentials("other.example").unwrap(), None);
        keeper.store_credentials("r.example", TOKEN_USER, "t").unwrap();
        assert_eq!(keeper.get_credentials("r.example").unwrap().unwrap().identity_token.as_deref(), Some("t"));
        assert!(keeper.erase_credentials("r.example").unwrap());
        assert_eq!(keeper.get_credentials("r.example").unwrap(), None);

        for (name, expected) in [
            ("broken", "docker-credential-broken cannot get credentials: exit status: 3: no keyring"),
            ("odd", "docker-credential-odd cannot get credentials: its output is not valid credentials JSON"),
            ("missing", "docker-credential-missing cannot get credentials: it is not in PATH"),
            ("../kept", "docker-credential-../kept cannot get credentials: invalid credential helper name"),
        ] {
            let message = chain_of(&helper(name).get_credentials("r.example").unwrap_err());
            assert!(message.starts_with(expected), "{message}");
        }
    }
}
