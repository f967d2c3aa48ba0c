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

use std::fs;
use std::io;
use std::path::PathBuf;

use crate::environment::Environment;
use crate::reference::Reference;
use requirement::Policy;

const SYSTEM_DIRECTORIES: [&str; 2] = ["/etc/containers", "/usr/share/containers"];

/// Where it is written which images may be pulled, and which registries have signatures.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PolicyFiles {
    /// The one policy to use, which has to be there.
    pub policy: Option<PathBuf>,
    /// Directories such as `/etc/containers`, with a `policy.json` or a `registries.d`. The first that says something counts.
    pub directories: Vec<PathBuf>,
}

impl PolicyFiles {
    /// Those of this machine and of a user, whose own come first.
    #[must_use]
    pub fn for_environment(environment: &Environment) -> PolicyFiles {
        let system = SYSTEM_DIRECTORIES.map(PathBuf::from);
        let directories = environment.containers_config_directory().into_iter().chain(system).collect();
        PolicyFiles { policy: environment.policy_file.clone(), directories }
    }

    /// What signatures an image has to have, if any. It is an error if it may not be pulled whatever it has.
    pub(crate) fn required_signatures(&self, reference: &Reference) -> Result<Option<Demands>, PolicyError> {
        let Some((path, text)) = self.read_policy()? else { return Ok(None) };
        match serde_json::from_slice::<Policy>(&text) {
            Ok(policy) => policy.required_signatures(&path, reference_for_policy_lookup(reference)),
            Err(source) => Err(PolicyError::Malformed { path, source }),
        }
    }

    fn read_policy(&self) -> Result<Option<(PathBuf, Vec<u8>)>, PolicyError> {
        if let Some(path) = &self.policy {
            let text = fs::read(path).map_err(|source| PolicyError::Read { path: path.clone(), source })?;
            return Ok(Some((path.clone(), text)));
        }
        for path in self.directories.iter().map(|directory| directory.join("policy.json")) {
            match fs::read(&path) {
                Ok(text) => return Ok(Some((path, text))),
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {}
                Err(source) => return Err(PolicyError::Read { path, source }),
            }
        }
        Ok(None)
    }
}

/// What an image is judged by. One that is asked for by its digest has no tag: nothing proves that it ever had it.
fn reference_for_policy_lookup(reference: &Reference) -> Reference {
    reference.digest().map_or_else(|| reference.clone(), |digest| reference.with_digest_only(*digest))
}

/// The scopes that an image is in, the narrowest first: itself (its name and its `suffix`, the tag or digest), its repository,
/// the directories above, its registry, and the domains that this is in. The last is the empty one, for everything.
fn policy_scopes_for_image(name: &str, suffix: &str) -> Vec<String> {
    let mut scopes = vec![format!("{name}{suffix}"), name.to_owned()];
    let mut place = name;
    while let Some((above, _)) = place.rsplit_once('/') {
        scopes.push(above.to_owned());
        place = above;
    }
    let mut host = place.split(':').next().unwrap_or_default();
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
