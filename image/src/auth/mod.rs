//! Registry authentication: credentials as Docker and the containers tools store them.
//!
//! If a file names a credential helper (`credsStore`, `credHelpers`), that is queried first. A failing helper does not
//! stop a pull, since most images are public; if the pull is denied, its error mentions the helper's failure.

mod files;
mod helper;
mod login;

pub use files::CredentialFiles;
pub(crate) use files::StoredCredentials;
pub use login::{LoginOptions, LoginOutcome, LogoutOutcome, check_login, login, logout, stored_login};

use std::io;
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use serde::{Deserialize, Serialize};
use skep_common::ErrorKind;
use thiserror::Error;

use crate::registry::{Credentials, RegistryError};

/// Why credentials cannot be read, verified or stored.
#[derive(Debug, Error)]
pub enum AuthError {
    /// A file cannot be read.
    #[error("cannot read the credentials in {path}")]
    Read {
        /// The path of the credentials file.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// A file cannot be written.
    #[error("cannot write the credentials to {path}")]
    Write {
        /// The path of the credentials file.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// A file is not JSON of the expected shape.
    #[error("the credentials in {path} are malformed")]
    Malformed {
        /// The path of the credentials file.
        path: PathBuf,
        /// The parse error.
        #[source]
        source: serde_json::Error,
    },
    /// The credentials of one registry are not a user and a password.
    #[error("the credentials for {registry} are malformed: log in again")]
    MalformedEntry {
        /// The registry that the credentials are for.
        registry: String,
    },
    /// The credentials in a request are malformed.
    #[error("the registry credentials of the request are malformed")]
    MalformedHeader,
    /// A credential helper failed.
    #[error("{program} cannot {verb} credentials")]
    Helper {
        /// The credential helper.
        program: String,
        /// The action that the credential helper was asked to perform: `get`, `store` or `erase`.
        verb: &'static str,
        /// Why the helper failed.
        #[source]
        source: io::Error,
    },
    /// The Docker credential helper returned an error, so it is unknown whether it stores credentials for this registry.
    #[error("no credentials for {registry}: {reason}")]
    Withheld {
        /// The registry that the credentials are for.
        registry: String,
        /// The helper's error message.
        reason: String,
    },
    /// The registry name is invalid.
    #[error("{server:?} is not the name of a registry")]
    BadServer {
        /// The registry name as the user wrote it.
        server: String,
    },
    /// There is no home directory to keep credentials in.
    #[error("HOME is not set: set it, or DOCKER_CONFIG to a directory")]
    NoHome,
    /// The registry rejected the credentials or was unreachable.
    #[error("login to {server} failed")]
    Refused {
        /// The name of the registry server.
        server: String,
        /// The registry error.
        #[source]
        source: Box<RegistryError>,
    },
}

impl AuthError {
    /// Returns the category of this error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            AuthError::MalformedHeader | AuthError::BadServer { .. } => ErrorKind::BadArgument,
            AuthError::Refused { source, .. } => source.kind(),
            AuthError::Read { .. }
            | AuthError::Write { .. }
            | AuthError::Malformed { .. }
            | AuthError::MalformedEntry { .. }
            | AuthError::Helper { .. }
            | AuthError::Withheld { .. }
            | AuthError::NoHome => ErrorKind::Internal,
        }
    }

    /// Whether trying again later, with nothing changed, may succeed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, AuthError::Refused { source, .. } if source.is_retryable())
    }
}

/// Base64 with or without padding, since clients differ.
fn base64_any_padding(alphabet: &base64::alphabet::Alphabet) -> GeneralPurpose {
    let config = GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    GeneralPurpose::new(alphabet, config)
}

/// The content of Docker's `X-Registry-Auth`. docker-py capitalizes the keys when the credentials come from a helper.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct RegistryAuthHeader {
    #[serde(alias = "Username", skip_serializing_if = "String::is_empty")]
    username: String,
    #[serde(alias = "Password", skip_serializing_if = "String::is_empty")]
    password: String,
    #[serde(alias = "IdentityToken", skip_serializing_if = "Option::is_none")]
    identitytoken: Option<String>,
    #[serde(alias = "RegistryToken", skip_serializing_if = "Option::is_none")]
    registrytoken: Option<String>,
}

impl Credentials {
    /// Reads docker's `X-Registry-Auth`: JSON in URL-safe base64. Empty means none.
    ///
    /// # Errors
    /// If the header is malformed.
    pub fn from_registry_auth_header(header: &str) -> Result<Option<Credentials>, AuthError> {
        let malformed_error = |_| AuthError::MalformedHeader;
        let bytes = base64_any_padding(&base64::alphabet::URL_SAFE).decode(header.trim()).map_err(malformed_error)?;
        if bytes.is_empty() {
            return Ok(None);
        }
        let header: RegistryAuthHeader = serde_json::from_slice(&bytes).map_err(|_| AuthError::MalformedHeader)?;
        let credentials = Credentials {
            username: header.username,
            password: header.password,
            identity_token: header.identitytoken.filter(|token| !token.is_empty()),
            registry_token: header.registrytoken.filter(|token| !token.is_empty()),
        };
        Ok((credentials != Credentials::default()).then_some(credentials))
    }

    /// Writes docker's `X-Registry-Auth`.
    #[must_use]
    pub fn to_registry_auth_header(&self) -> String {
        let header = RegistryAuthHeader {
            username: self.username.clone(),
            password: self.password.clone(),
            identitytoken: self.identity_token.clone(),
            registrytoken: self.registry_token.clone(),
        };
        let json = serde_json::to_vec(&header).unwrap_or_default();
        base64::engine::general_purpose::URL_SAFE.encode(json)
    }

    /// Decodes the `auth` field of a credentials file.
    fn from_basic_auth(encoded_auth: &str) -> Option<Credentials> {
        let bytes = base64_any_padding(&base64::alphabet::STANDARD).decode(encoded_auth.trim()).ok()?;
        let text = String::from_utf8(bytes).ok()?;
        let (username, password) = text.split_once(':')?;
        Some(Credentials::basic(username, password.trim_end_matches('\0')))
    }
}

impl From<AuthError> for skep_common::error::Error {
    fn from(error: AuthError) -> Self {
        let is_refused = matches!(error, AuthError::Refused { .. });
        Self::wrap(if is_refused { ErrorKind::Unauthenticated } else { ErrorKind::Internal }, error)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use super::*;

    #[test]
    fn registry_auth_header_round_trips_with_or_without_padding() {
        let credentials = Credentials { identity_token: Some("i".into()), ..Credentials::basic("ü", "p:w") };
        let header = credentials.to_registry_auth_header();
        for header in [header.as_str(), header.trim_end_matches('=')] {
            assert_eq!(Credentials::from_registry_auth_header(header).unwrap(), Some(credentials.clone()));
        }
        assert_eq!(Credentials::from_registry_auth_header("").unwrap(), None);
        assert_eq!(Credentials::from_registry_auth_header("e30=").unwrap(), None);
        assert!(Credentials::from_registry_auth_header("%%").is_err());
        assert!(Credentials::from_registry_auth_header("W10x").is_err());
    }

    #[test]
    fn credentials_debug_output_hides_password() {
        let debug = format!("{:?}", Credentials::basic("me", "secret"));
        assert!(!debug.contains("secret"), "{debug}");
    }

    #[test]
    fn registry_passwords_may_contain_colons() {
        let credentials = Credentials::basic("me", "a:b:c");
        assert_eq!(Credentials::from_basic_auth(&credentials.to_basic_auth()), Some(credentials));
        assert_eq!(Credentials::from_basic_auth("bm9jb2xvbg=="), None);
    }

    #[test]
    fn registry_auth_header_accepts_capitalized_keys_from_docker_py() {
        let read = |json: &str| {
            let header = base64::engine::general_purpose::URL_SAFE.encode(json);
            Credentials::from_registry_auth_header(&header).unwrap().unwrap()
        };
        assert_eq!(read(r#"{"ServerAddress":"r","Username":"u","Password":"p"}"#), Credentials::basic("u", "p"));
        assert_eq!(read(r#"{"IdentityToken":"i"}"#).identity_token.as_deref(), Some("i"));
    }
}
