//! The `signedIdentity` rules of a signature policy: which image name a signature must contain.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use crate::reference::Reference;

/// Which identities in a signature are accepted for an image.
#[derive(Debug, Clone, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase", rename_all_fields = "camelCase", deny_unknown_fields)]
pub(super) enum SignedIdentity {
    /// The signature must name exactly the image's reference.
    MatchExact {},
    /// The signature must name the image's reference or, if the image is pulled by digest, any reference in its repository.
    MatchRepoDigestOrExact {},
    /// Any reference in the image's repository.
    MatchRepository {},
    /// The image name in the signature must be exactly `docker_reference`.
    ExactReference {
        #[serde(deserialize_with = "deserialize_full_reference")]
        docker_reference: Reference,
    },
    /// The image name in the signature must be in the repository `docker_repository`, with any tag or digest.
    ExactRepository { docker_repository: Reference },
    /// Like `MatchRepoDigestOrExact`, after replacing a prefix of the image name.
    RemapIdentity {
        #[serde(deserialize_with = "deserialize_name_prefix")]
        prefix: String,
        #[serde(deserialize_with = "deserialize_name_prefix")]
        signed_prefix: String,
    },
}

impl SignedIdentity {
    /// Whether a signature that contains `signed_name` is accepted for this image.
    pub(super) fn accepts_signed_name(&self, image: &Reference, signed_name: &str) -> bool {
        let Ok(reference) = signed_name.parse::<Reference>() else { return false };
        // A signature that names only a repository covers no tag, not even `latest`.
        let has_tag_or_digest = Reference::repository(signed_name).is_none();
        let matches_exactly = |expected_reference: &Reference| has_tag_or_digest && *expected_reference == reference;
        let is_same_repository = |expected_reference: &Reference| expected_reference.name() == reference.name();
        let matches_repo_digest_or_exact = |expected_reference: &Reference| {
            if expected_reference.digest().is_some() {
                is_same_repository(expected_reference)
            } else {
                matches_exactly(expected_reference)
            }
        };
        match self {
            SignedIdentity::MatchExact {} => matches_exactly(image),
            SignedIdentity::MatchRepoDigestOrExact {} => matches_repo_digest_or_exact(image),
            SignedIdentity::MatchRepository {} => is_same_repository(image),
            SignedIdentity::ExactReference { docker_reference } => matches_exactly(docker_reference),
            SignedIdentity::ExactRepository { docker_repository } => is_same_repository(docker_repository),
            SignedIdentity::RemapIdentity { prefix, signed_prefix } => remap_prefix(image, prefix, signed_prefix)
                .is_some_and(|expected_reference| matches_repo_digest_or_exact(&expected_reference)),
        }
    }
}

/// Replaces the reference's prefix if it matches; `None` if the result is not a valid reference.
fn remap_prefix(image: &Reference, prefix: &str, signed_prefix: &str) -> Option<Reference> {
    let name = image.name();
    let Some(rest) = name.strip_prefix(prefix).filter(|rest| rest.is_empty() || rest.starts_with('/')) else {
        return Some(image.clone());
    };
    let text = format!("{signed_prefix}{rest}{}", image.tag_and_digest_suffix());
    text.parse().ok().filter(|reference: &Reference| reference.canonical() == text)
}

fn deserialize_full_reference<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Reference, D::Error> {
    let text = String::deserialize(deserializer)?;
    if Reference::repository(&text).is_some() {
        return Err(D::Error::custom(format!("{text:?} has neither a tag nor a digest")));
    }
    text.parse().map_err(D::Error::custom)
}

/// Deserializes a fully qualified registry, namespace or repository.
fn deserialize_name_prefix<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let text = String::deserialize(deserializer)?;
    let sample_name = format!("{text}/a/b");
    match sample_name.parse::<Reference>() {
        Ok(reference) if reference.name() == sample_name => Ok(text),
        _ => Err(D::Error::custom(format!("{text:?} is not a prefix of a full name such as docker.io/library"))),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::digest::Digest;

    #[track_caller]
    fn check(identity: Value, image: &str, accepted: &[&str], refused: &[&str]) {
        let identity: SignedIdentity = serde_json::from_value(identity).unwrap();
        let image: Reference = image.parse().unwrap();
        for (signed, accepts) in accepted.iter().map(|signed| (signed, true)).chain(refused.iter().map(|s| (s, false)))
        {
            assert_eq!(
                identity.accepts_signed_name(&image, signed),
                accepts,
                "{image} signed as {signed} by {identity:?}"
            );
        }
    }

    #[test]
    fn signed_identity_rules_match_image_name_against_signed_name() {
        let digest = format!("a.io/x/app@{}", Digest::of(b""));
        let exact = json!({"type": "matchExact"});
        check(exact.clone(), "a.io/x/app:1", &["a.io/x/app:1"], &["a.io/x/app", "a.io/x/app:2", "b.io/x/app:1", "?"]);
        check(exact.clone(), "a.io/x/app", &["a.io/x/app:latest"], &["a.io/x/app"]);
        check(exact, &digest, &[&digest], &["a.io/x/app:1"]);
        let default_rule = json!({"type": "matchRepoDigestOrExact"});
        check(default_rule.clone(), "nginx:1", &["docker.io/library/nginx:1", "nginx:1"], &["nginx:2", "nginx"]);
        check(default_rule, &digest, &["a.io/x/app:1", "a.io/x/app"], &["a.io/x/other:1"]);
        check(json!({"type": "matchRepository"}), "a.io/x/app:1", &["a.io/x/app", "a.io/x/app:2"], &["a.io/x/ap"]);
        let reference = json!({"type": "exactReference", "dockerReference": "b.io/app:3"});
        check(reference, "a.io/x/app:1", &["b.io/app:3"], &["a.io/x/app:1", "b.io/app"]);
        let repository = json!({"type": "exactRepository", "dockerRepository": "b.io/app"});
        check(repository, "a.io/x/app:1", &["b.io/app:3", "b.io/app"], &["a.io/x/app:1"]);
    }

    #[test]
    fn remap_identity_maps_mirror_prefix_to_signed_prefix() {
        let remap = json!({"type": "remapIdentity", "prefix": "m.io:5000/vendor", "signedPrefix": "vendor.io"});
        check(remap.clone(), "m.io:5000/vendor/a/app:1", &["vendor.io/a/app:1"], &["m.io:5000/vendor/a/app:1"]);
        check(remap.clone(), "m.io:5000/vendors/app:1", &["m.io:5000/vendors/app:1"], &["vendor.io/app:1"]);
        check(remap, "m.io:5000/vendor:1", &[], &["vendor.io:1", "m.io:5000/vendor:1"]);
    }

    #[test]
    fn invalid_signed_identity_is_rejected() {
        let prefix = |prefix: &str| json!({"type": "remapIdentity", "prefix": prefix, "signedPrefix": "a.io"});
        for (invalid, expected) in [
            (json!({"type": "matchAll"}), "unknown variant"),
            (json!({"type": "matchExact", "more": 1}), "unknown field"),
            (json!({"type": "exactReference", "dockerReference": "a.io/app"}), "neither a tag nor a digest"),
            (json!({"type": "exactRepository", "dockerRepository": "A"}), "lowercase"),
            (prefix(""), "not a prefix"),
            (prefix("busybox"), "not a prefix"),
            (prefix("a.io/app:1"), "not a prefix"),
        ] {
            let error = serde_json::from_value::<SignedIdentity>(invalid.clone()).unwrap_err().to_string();
            assert!(error.contains(expected), "{invalid}: {error}");
        }
    }
}
