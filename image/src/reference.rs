//! Image references as Docker reads them.
//!
//! `nginx` means `docker.io/library/nginx:latest`. A [`Reference`] is always normalised: it has a domain
//! and a path, and a tag, a digest or both. Grammar: distribution/reference, `reference.go` and
//! `normalize.go`. Used by every command that names an image, by the store and by the registry client.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skep_common::ErrorKind;
use thiserror::Error;

use crate::digest::{Digest, DigestError};

/// The domain of references that do not specify one.
pub(crate) const DEFAULT_DOMAIN: &str = "docker.io";
const LEGACY_DEFAULT_DOMAIN: &str = "index.docker.io";
const OFFICIAL_PREFIX: &str = "library/";
const DEFAULT_TAG: &str = "latest";
const NAME_BYTES_MAX: usize = 255;
const TAG_BYTES_MAX: usize = 128;

/// Why a text is not an image reference.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ReferenceError {
    /// The reference does not follow the grammar.
    #[error("invalid reference format: {text:?}: {reason}")]
    Format {
        /// The input text.
        text: String,
        /// The grammar rule that the reference breaks.
        reason: &'static str,
    },
    /// The repository name has capitals.
    #[error("invalid reference format: repository name ({name}) must be lowercase")]
    Uppercase {
        /// The repository as docker names it, with its `library/`.
        name: String,
    },
    /// The repository name is 64 hexadecimal digits, which would read as an image id.
    #[error("invalid repository name ({name}), cannot specify 64-byte hexadecimal strings")]
    LooksLikeId {
        /// The input text.
        name: String,
    },
    /// The repository name is longer than registries accept.
    #[error(
        "invalid reference format: repository name must not be more than {NAME_BYTES_MAX} characters, it has {length}"
    )]
    TooLong {
        /// The length of the repository name, in bytes.
        length: usize,
    },
    /// The text after the `@` is not a digest.
    #[error("invalid reference format: {text:?}")]
    Digest {
        /// The input text.
        text: String,
        /// Why the digest is invalid.
        #[source]
        source: DigestError,
    },
}

impl ReferenceError {
    /// The kind of failure: always a bad argument.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        ErrorKind::BadArgument
    }
}

/// A normalised image reference. Ordered and compared by its canonical text.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Reference {
    domain: String,
    path: String,
    tag: Option<String>,
    digest: Option<Digest>,
}

impl Reference {
    /// The registry's name, with its port if it has one: `docker.io`, `localhost:5000`.
    #[must_use]
    pub fn domain(&self) -> &str {
        &self.domain
    }

    /// The repository within the registry: `library/nginx`.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Domain and path: `docker.io/library/nginx`.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{}/{}", self.domain, self.path)
    }

    /// The tag. Absent only if there is a digest.
    #[must_use]
    pub fn tag(&self) -> Option<&str> {
        self.tag.as_deref()
    }

    /// The digest, if the reference is pinned to one.
    #[must_use]
    pub fn digest(&self) -> Option<&Digest> {
        self.digest.as_ref()
    }

    /// The name in its short form: `nginx`, `localhost:5000/x`.
    #[must_use]
    pub fn familiar_name(&self) -> String {
        let short_name = match self.path.strip_prefix(OFFICIAL_PREFIX) {
            Some(rest) if !rest.contains('/') => rest,
            _ => &self.path,
        };
        // `docker.io/a.b/c` has no short form: `a.b/c` would name the registry a.b.
        let (domain, path) = split_domain(short_name);
        let is_unambiguous = domain == self.domain && path == self.path && !looks_like_id(short_name);
        if is_unambiguous { short_name.to_owned() } else { self.name() }
    }

    /// The reference in its short form, with tag and digest: `nginx:latest`.
    #[must_use]
    pub fn familiar_reference(&self) -> String {
        self.familiar_name() + &self.tag_and_digest_suffix()
    }

    /// The whole reference: `docker.io/library/nginx:latest`.
    #[must_use]
    pub fn canonical(&self) -> String {
        self.name() + &self.tag_and_digest_suffix()
    }

    /// The suffix after the repository name: `:latest`, `@sha256:…`.
    pub(crate) fn tag_and_digest_suffix(&self) -> String {
        let mut tag_digest_suffix = String::new();
        if let Some(tag) = &self.tag {
            tag_digest_suffix = format!(":{tag}");
        }
        if let Some(digest) = &self.digest {
            tag_digest_suffix = format!("{tag_digest_suffix}@{digest}");
        }
        tag_digest_suffix
    }

    /// Parses a bare repository name, with neither tag nor digest.
    #[must_use]
    pub fn repository(text: &str) -> Option<Reference> {
        let last_component = text.rsplit('/').next()?;
        text.parse().ok().filter(|_| !last_component.contains([':', '@']))
    }

    /// The same repository with another tag; `None` if the tag is invalid.
    #[must_use]
    pub fn tagged(&self, tag: &str) -> Option<Reference> {
        check_tag(tag, tag).ok()?;
        Some(Reference { tag: Some(tag.to_owned()), digest: None, ..self.clone() })
    }

    /// The same repository and tag, pinned to a digest.
    #[must_use]
    pub fn with_digest(&self, digest: Digest) -> Reference {
        Reference { digest: Some(digest), ..self.clone() }
    }

    /// The repository at a digest and nothing else: `docker.io/library/nginx@sha256:…`.
    #[must_use]
    pub fn with_digest_only(&self, digest: Digest) -> Reference {
        Reference { tag: None, digest: Some(digest), ..self.clone() }
    }

    /// The reference without its digest; if it had no tag, it gets `latest`.
    #[must_use]
    pub(crate) fn without_digest(&self) -> Reference {
        let tag = self.tag.clone().unwrap_or_else(|| DEFAULT_TAG.into());
        Reference { tag: Some(tag), digest: None, ..self.clone() }
    }
}

impl FromStr for Reference {
    type Err = ReferenceError;

    fn from_str(text: &str) -> Result<Reference, ReferenceError> {
        if looks_like_id(text) {
            return Err(ReferenceError::LooksLikeId { name: text.into() });
        }
        let format_error = |reason| ReferenceError::Format { text: text.into(), reason };
        if text.is_empty() {
            return Err(format_error("it is empty"));
        }
        let (name, digest) = match text.split_once('@') {
            Some((name, digest)) => {
                let digest = digest.parse().map_err(|source| ReferenceError::Digest { text: text.into(), source })?;
                (name, Some(digest))
            }
            None => (text, None),
        };
        let (domain, remainder) = split_domain(name);
        let (path, tag) = match remainder.split_once(':') {
            Some((path, tag)) => (path, Some(tag)),
            None => (remainder.as_str(), None),
        };
        if path.bytes().any(|byte| byte.is_ascii_uppercase()) {
            return Err(ReferenceError::Uppercase { name: path.into() });
        }
        check_domain(&domain).map_err(format_error)?;
        validate_repository_path(path).map_err(format_error)?;
        if path.len() > NAME_BYTES_MAX {
            return Err(ReferenceError::TooLong { length: path.len() });
        }
        if let Some(tag) = tag {
            check_tag(text, tag)?;
        }
        let tag = tag.map(str::to_owned).or_else(|| digest.is_none().then(|| DEFAULT_TAG.to_owned()));
        Ok(Reference { domain, path: path.into(), tag, digest })
    }
}

fn looks_like_id(text: &str) -> bool {
    text.len() == 64 && Digest::from_hex(text).is_some()
}

/// Splits the domain from the rest and applies Docker's defaults.
fn split_domain(name: &str) -> (String, String) {
    let (domain, remainder) = match name.split_once('/') {
        Some((first_component, remaining_path))
            if first_component.contains(['.', ':'])
                || first_component == "localhost"
                || first_component.bytes().any(|b| b.is_ascii_uppercase()) =>
        {
            (first_component, remaining_path)
        }
        _ => (DEFAULT_DOMAIN, name),
    };
    let domain = if domain == LEGACY_DEFAULT_DOMAIN { DEFAULT_DOMAIN } else { domain };
    if domain == DEFAULT_DOMAIN && !remainder.contains('/') {
        (domain.into(), format!("{OFFICIAL_PREFIX}{remainder}"))
    } else {
        (domain.into(), remainder.into())
    }
}

fn check_domain(domain: &str) -> Result<(), &'static str> {
    let (host, port) = match domain.strip_prefix('[') {
        Some(after_bracket) => {
            let (address, after_bracket) =
                after_bracket.split_once(']').ok_or("its IPv6 address has no closing bracket")?;
            address.parse::<std::net::Ipv6Addr>().map_err(|_| "its IPv6 address is malformed")?;
            let port = match after_bracket {
                "" => None,
                after_bracket => Some(after_bracket.strip_prefix(':').ok_or("only a port may follow an IPv6 address")?),
            };
            (None, port)
        }
        None => match domain.split_once(':') {
            Some((host, port)) => (Some(host), Some(port)),
            None => (Some(domain), None),
        },
    };
    if let Some(port) = port
        && (port.is_empty() || port.len() > 5 || port.parse::<u16>().is_err() || port.starts_with('+'))
    {
        return Err("the registry's port is not a number from 0 to 65535");
    }
    let Some(host) = host else { return Ok(()) };
    for component in host.split('.') {
        let bytes = component.as_bytes();
        let is_valid_end = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
        if !is_valid_end(bytes.first()) || !is_valid_end(bytes.last()) {
            return Err("each part of the registry's name must begin and end with a letter or digit");
        }
        if !bytes.iter().all(|b| b.is_ascii_alphanumeric() || *b == b'-') {
            return Err("the registry's name has a character other than letters, digits and dashes");
        }
    }
    Ok(())
}

fn validate_repository_path(path: &str) -> Result<(), &'static str> {
    for component in path.split('/') {
        if component.is_empty() {
            return Err("a part of the repository name is empty");
        }
        check_path_component(component.as_bytes())?;
    }
    Ok(())
}

/// Checks one component of a repository path. It must consist of runs of lower-case letters and digits, joined by one dot, one or two
/// underscores, or any number of dashes.
fn check_path_component(component: &[u8]) -> Result<(), &'static str> {
    let is_lower_alphanumeric = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    if !component.iter().all(|byte| is_lower_alphanumeric(byte) || b"._-".contains(byte)) {
        return Err("repository names are lower-case letters, digits, and . _ - between them");
    }
    let has_alphanumeric_ends =
        component.first().is_some_and(is_lower_alphanumeric) && component.last().is_some_and(is_lower_alphanumeric);
    let has_valid_separators = component
        .split(is_lower_alphanumeric)
        .all(|separator| matches!(separator, b"" | b"." | b"_" | b"__") || separator.iter().all(|b| *b == b'-'));
    if has_alphanumeric_ends && has_valid_separators {
        Ok(())
    } else {
        Err("the separators . _ - in a repository name must be between letters or \
                         digits")
    }
}

fn check_tag(text: &str, tag: &str) -> Result<(), ReferenceError> {
    let format_error = |reason| ReferenceError::Format { text: text.into(), reason };
    let is_word_char = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    if tag.is_empty() || tag.len() > TAG_BYTES_MAX {
        return Err(format_error("a tag has 1 to 128 characters"));
    }
    if !tag.bytes().next().is_some_and(is_word_char) || !tag.bytes().all(|b| is_word_char(b) || b == b'.' || b == b'-')
    {
        return Err(format_error("a tag is letters, digits, _ . and -, and does not begin with . or -"));
    }
    Ok(())
}

impl fmt::Display for Reference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.canonical())
    }
}

impl fmt::Debug for Reference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?}", self.canonical())
    }
}

impl Serialize for Reference {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Reference {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Reference, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
#[path = "reference_tests.rs"]
mod tests;
