//! Registry connection settings: credentials, trusted certificates, timeouts and retry backoff.
//!
//! Pull and login pass these settings to the registry client.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use skep_http::ClientSettings;

use crate::environment::Environment;

const BACK_OFF_MAX: Duration = Duration::from_secs(8);

/// The certificates and timeouts of registry connections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RegistrySettings {
    /// The directories with per-registry certificates.
    pub certificate_directories: Vec<PathBuf>,
    /// The certificate authorities to trust; the system's if none are given.
    pub certificate_bundle: Option<PathBuf>,
    /// Timeouts and retry limits.
    pub timeouts: Timeouts,
}

impl RegistrySettings {
    /// The default settings for this host and the user's environment.
    #[must_use]
    pub fn for_environment(environment: &Environment) -> RegistrySettings {
        let ClientSettings { certificate_directories, certificate_bundle, .. } =
            ClientSettings::new(environment.certificate_bundle.clone());
        RegistrySettings { certificate_directories, certificate_bundle, timeouts: Timeouts::default() }
    }

    pub(crate) fn client_settings(&self) -> ClientSettings {
        ClientSettings {
            certificate_directories: self.certificate_directories.clone(),
            certificate_bundle: self.certificate_bundle.clone(),
            connect_timeout: self.timeouts.connect,
        }
    }
}

/// Timeouts and retry limits. The client gives up on an unreachable registry after twice the `connect` or `stall` timeout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timeouts {
    /// The connect timeout.
    pub connect: Duration,
    /// The longest time without receiving a byte while data is expected.
    pub stall: Duration,
    /// Maximum attempts per request.
    pub attempts: u32,
    /// The first wait between two attempts; it doubles with each.
    pub retry_first: Duration,
    /// The longest `Retry-After` delay that the client accepts.
    pub retry_after_max: Duration,
}

impl Default for Timeouts {
    fn default() -> Timeouts {
        Timeouts {
            connect: Duration::from_secs(10),
            stall: Duration::from_secs(15),
            attempts: 5,
            retry_first: Duration::from_secs(1),
            retry_after_max: Duration::from_secs(15),
        }
    }
}

impl Timeouts {
    /// The exponential backoff delay after this many attempts.
    pub(crate) fn backoff_delay(&self, attempts: u32) -> Duration {
        self.retry_first.saturating_mul(1 << attempts.saturating_sub(1).min(16)).min(BACK_OFF_MAX)
    }
}

/// A user's credentials for one registry.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Credentials {
    /// The user name.
    pub username: String,
    /// The password, or a personal access token.
    pub password: String,
    /// A refresh token to use instead of the password.
    pub identity_token: Option<String>,
    /// A bearer token to send as it is.
    pub registry_token: Option<String>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Credentials({:?}, hidden)", self.username)
    }
}

impl Credentials {
    /// A user and a password.
    #[must_use]
    pub fn basic(username: &str, password: &str) -> Credentials {
        Credentials { username: username.into(), password: password.into(), ..Credentials::default() }
    }

    /// The value of an `Authorization: Basic` header, and of `auth` in files.
    pub(crate) fn to_basic_auth(&self) -> String {
        base64::engine::general_purpose::STANDARD.encode(format!("{}:{}", self.username, self.password))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registry_retry_backoff_doubles_up_to_the_maximum() {
        let timeouts = Timeouts::default();
        let waits: Vec<u64> = (0..7).map(|attempts| timeouts.backoff_delay(attempts).as_secs()).collect();
        assert_eq!(waits, [1, 1, 2, 4, 8, 8, 8]);
        assert_eq!(timeouts.backoff_delay(u32::MAX), BACK_OFF_MAX);
    }
}
