//! Parses `policy.json`. Anything that is not understood is an error, wherever it appears: it may have been meant as a
//! restriction.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::{Error as _, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use skep_common::input;

use super::identity::SignedIdentity;
use super::key::PublicKey;
use super::signature::{Demands, Signer};
use super::{PolicyError, policy_scopes_for_image};
use crate::reference::Reference;

/// The contents of `policy.json`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Policy {
    default: Requirements,
    transports: Option<UniqueKeyMap<UniqueKeyMap<Requirements>>>,
}

/// Requirements that must all be met. There is at least one, so that accepting everything has to be explicit.
#[derive(Debug, Deserialize)]
#[serde(try_from = "Vec<Requirement>")]
struct Requirements(Vec<Requirement>);

#[derive(Debug, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase", deny_unknown_fields)]
enum Requirement {
    InsecureAcceptAnything {},
    Reject {},
    SignedBy(IgnoredAny),
    SigstoreSigned(Box<SigstoreRequirement>),
}

/// The keys that must have signed, and the required identity.
#[derive(Debug, Deserialize)]
#[serde(try_from = "WireSigned")]
struct SigstoreRequirement {
    key_files: Vec<PathBuf>,
    keys: Vec<Vec<u8>>,
    identity: Option<SignedIdentity>,
    /// The name of a field of this `sigstoreSigned` policy entry that skep does not support, such as `fulcio`, if one is set.
    unsupported: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct WireSigned {
    key_path: Option<PathBuf>,
    #[serde(default)]
    key_paths: Vec<PathBuf>,
    key_data: Option<String>,
    #[serde(default)]
    key_datas: Vec<String>,
    fulcio: Option<IgnoredAny>,
    pki: Option<IgnoredAny>,
    rekor_public_key_path: Option<IgnoredAny>,
    rekor_public_key_paths: Option<IgnoredAny>,
    rekor_public_key_data: Option<IgnoredAny>,
    rekor_public_key_datas: Option<IgnoredAny>,
    signed_identity: Option<SignedIdentity>,
}

impl Policy {
    /// The signatures that an image must have, if any.
    pub(super) fn required_signatures(&self, path: &Path, image: Reference) -> Result<Option<Demands>, PolicyError> {
        let (section, requirements) = self.requirements_for_image(&image);
        let mut signers = Vec::new();
        for requirement in requirements {
            let unsupported_requirement = match requirement {
                Requirement::InsecureAcceptAnything {} => continue,
                Requirement::Reject {} => {
                    return Err(PolicyError::Rejected {
                        reference: image.familiar_reference(),
                        path: path.into(),
                        place: section,
                    });
                }
                Requirement::SignedBy(_) => "signedBy, a signature by GPG".to_owned(),
                Requirement::SigstoreSigned(sigstore) => match &sigstore.unsupported {
                    Some(unsupported_field) => unsupported_field.clone(),
                    None => {
                        signers.push(Signer {
                            keys: sigstore.load_public_keys(path)?,
                            identity: sigstore.identity.clone(),
                        });
                        continue;
                    }
                },
            };
            let (reference, path) = (image.familiar_reference(), path.into());
            return Err(PolicyError::NotSupported { reference, path, place: section, demand: unsupported_requirement });
        }
        Ok((!signers.is_empty()).then(|| Demands { image, path: path.into(), section, signers }))
    }

    /// Returns the key path of the `policy.json` section that applies to the image, and the signature requirements in that section.
    fn requirements_for_image(&self, image: &Reference) -> (String, &[Requirement]) {
        let docker_scopes = self.transports.as_ref().and_then(|transports| transports.0.get("docker"));
        for scope in policy_scopes_for_image(&image.name(), &image.tag_and_digest_suffix()) {
            if let Some(requirements) = docker_scopes.and_then(|docker_scopes| docker_scopes.0.get(&scope)) {
                return (format!("transports.docker.{scope:?}"), &requirements.0);
            }
        }
        ("default".to_owned(), &self.default.0)
    }
}

impl TryFrom<Vec<Requirement>> for Requirements {
    type Error = String;

    fn try_from(requirements: Vec<Requirement>) -> Result<Requirements, String> {
        match requirements.is_empty() {
            true => Err("a list of requirements is empty: write insecureAcceptAnything if there are none".to_owned()),
            false => Ok(Requirements(requirements)),
        }
    }
}

impl SigstoreRequirement {
    fn load_public_keys(&self, policy_path: &Path) -> Result<Vec<PublicKey>, PolicyError> {
        let parse_key = |path: &Path, pem: &[u8]| {
            PublicKey::from_pem(pem).map_err(|reason| PolicyError::Key { path: path.into(), reason: reason.to_owned() })
        };
        let mut keys = self.keys.iter().map(|pem| parse_key(policy_path, pem)).collect::<Result<Vec<_>, _>>()?;
        for path in &self.key_files {
            let pem =
                input::read_text_lossy(path).map_err(|source| PolicyError::Read { path: path.clone(), source })?;
            keys.push(parse_key(path, pem.as_bytes())?);
        }
        Ok(keys)
    }
}

impl TryFrom<WireSigned> for SigstoreRequirement {
    type Error = String;

    fn try_from(raw_requirement: WireSigned) -> Result<SigstoreRequirement, String> {
        let key_sources = [
            raw_requirement.key_path.is_some(),
            !raw_requirement.key_paths.is_empty(),
            raw_requirement.key_data.is_some(),
            !raw_requirement.key_datas.is_empty(),
            raw_requirement.fulcio.is_some(),
            raw_requirement.pki.is_some(),
        ];
        if key_sources.into_iter().filter(|is_set| *is_set).count() != 1 {
            return Err("sigstoreSigned must have exactly one of keyPath, keyPaths, keyData, keyDatas, fulcio and pki"
                .to_owned());
        }
        let unsupported_fields = [
            ("fulcio", raw_requirement.fulcio),
            ("pki", raw_requirement.pki),
            ("rekorPublicKeyPath", raw_requirement.rekor_public_key_path),
            ("rekorPublicKeyPaths", raw_requirement.rekor_public_key_paths),
            ("rekorPublicKeyData", raw_requirement.rekor_public_key_data),
            ("rekorPublicKeyDatas", raw_requirement.rekor_public_key_datas),
        ];
        let decoded_keys =
            raw_requirement.key_data.into_iter().chain(raw_requirement.key_datas).map(|text| STANDARD.decode(text));
        Ok(SigstoreRequirement {
            key_files: raw_requirement.key_path.into_iter().chain(raw_requirement.key_paths).collect(),
            keys: decoded_keys.collect::<Result<_, _>>().map_err(|error| format!("a key is not in base64: {error}"))?,
            identity: raw_requirement.signed_identity,
            unsupported: unsupported_fields.into_iter().find_map(|(name, value)| value.map(|_| name.to_owned())),
        })
    }
}

/// A map that rejects duplicate keys, since two rules for one scope are ambiguous.
#[derive(Debug)]
struct UniqueKeyMap<V>(BTreeMap<String, V>);

impl<'de, V: Deserialize<'de>> Deserialize<'de> for UniqueKeyMap<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<UniqueKeyMap<V>, D::Error> {
        deserializer.deserialize_map(UniqueVisitor(PhantomData))
    }
}

struct UniqueVisitor<V>(PhantomData<V>);

impl<'de, V: Deserialize<'de>> Visitor<'de> for UniqueVisitor<V> {
    type Value = UniqueKeyMap<V>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<UniqueKeyMap<V>, A::Error> {
        let mut unique_entries = BTreeMap::new();
        while let Some((key, value)) = entries.next_entry::<String, V>()? {
            if unique_entries.contains_key(&key) {
                return Err(A::Error::custom(format!("{key:?} is listed twice")));
            }
            unique_entries.insert(key, value);
        }
        Ok(UniqueKeyMap(unique_entries))
    }
}
