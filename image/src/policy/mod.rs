//! The signature policy that decides which images may be pulled, compatible with podman and skopeo:
//! containers-policy.json(5), containers-registries.d(5).
//!
//! ```text
//! policy.json ─► requirement, identity ─► Demands ─► may it be pulled?
//! registries.d ─► attachments ─► where to ask ─► Signature ┘ │
//!                                                            key   who signed it
//! ```
//!
//! Without a policy every image is accepted, as in Docker; an invalid policy rejects all. This module makes no registry
//! requests: the pull fetches the signatures and passes them in.

mod attachments;
mod bundle;
mod error;
mod identity;
mod key;
mod requirement;
mod signature;

pub use error::PolicyError;

pub(crate) use attachments::AttachmentConfig;
pub(crate) use signature::{Demands, Signature};

use std::io;
use std::path::PathBuf;

use crate::environment::Environment;
use crate::reference::Reference;
use requirement::Policy;
use skep_common::input;

const SYSTEM_DIRECTORIES: [&str; 2] = ["/etc/containers", "/usr/share/containers"];

/// The locations of the signature policy and of the per-registry signature configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PolicyFiles {
    /// An explicit policy file, which must exist.
    pub policy: Option<PathBuf>,
    /// Directories such as `/etc/containers`, with a `policy.json` or a `registries.d`. The first with an applicable
    /// setting wins.
    pub directories: Vec<PathBuf>,
}

impl PolicyFiles {
    /// The host's and the user's policy files; the user's take precedence.
    #[must_use]
    pub fn for_environment(environment: &Environment) -> PolicyFiles {
        let system_directories = SYSTEM_DIRECTORIES.map(PathBuf::from);
        let directories = environment.containers_config_directory().into_iter().chain(system_directories).collect();
        PolicyFiles { policy: environment.policy_file.clone(), directories }
    }

    /// Whether images of this name must be signed.
    ///
    /// # Errors
    /// The policy rejects the name regardless of signatures, or cannot be evaluated.
    pub fn requires_signature(&self, reference: &Reference) -> Result<bool, PolicyError> {
        Ok(self.required_signatures(reference)?.is_some())
    }

    /// The signatures that an image requires, if any. Fails if the image is rejected regardless of signatures.
    pub(crate) fn required_signatures(&self, reference: &Reference) -> Result<Option<Demands>, PolicyError> {
        let Some((path, text)) = self.read_policy()? else { return Ok(None) };
        match serde_json::from_slice::<Policy>(&text) {
            Ok(policy) => policy.required_signatures(&path, reference_for_policy_lookup(reference)),
            Err(source) => Err(PolicyError::Malformed { path, source }),
        }
    }

    fn read_policy(&self) -> Result<Option<(PathBuf, Vec<u8>)>, PolicyError> {
        if let Some(path) = &self.policy {
            let text = input::read_text(path).map_err(|source| PolicyError::Read { path: path.clone(), source })?;
            return Ok(Some((path.clone(), text.into_bytes())));
        }
        for path in self.directories.iter().map(|directory| directory.join("policy.json")) {
            match input::read_text(&path) {
                Ok(text) => return Ok(Some((path, text.into_bytes()))),
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {}
                Err(source) => return Err(PolicyError::Read { path, source }),
            }
        }
        Ok(None)
    }
}

/// The reference used for policy lookup. A pull by digest drops the tag, since nothing proves that the image ever had
/// it.
fn reference_for_policy_lookup(reference: &Reference) -> Reference {
    reference.digest().map_or_else(|| reference.clone(), |digest| reference.with_digest_only(*digest))
}

/// An image's policy scopes, most specific first: its name with `suffix` (tag or digest), repository, parent
/// namespaces, registry, parent domains, and finally the empty default scope.
fn policy_scopes_for_image(name: &str, suffix: &str) -> Vec<String> {
    let mut scopes = vec![format!("{name}{suffix}"), name.to_owned()];
    let mut name_prefix = name;
    while let Some((parent, _)) = name_prefix.rsplit_once('/') {
        scopes.push(parent.to_owned());
        name_prefix = parent;
    }
    let mut host = name_prefix.split(':').next().unwrap_or_default();
    while let Some((_, domain)) = host.split_once('.') {
        scopes.push(format!("*.{domain}"));
        host = domain;
    }
    scopes.push(String::new());
    scopes
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
