//! Validates object names, and generates and shortens ids.
//!
//! The rules are docker's. The restricted names are safe as file names: they are never empty, `.` or `..`, and hold no
//! slash.

use std::cmp::Ordering;

/// The longest name that fits in a file name, including any prefix and suffix.
const OBJECT_NAME_LENGTH_MAX: usize = 255;
/// Longest name of a secret or a config.
const BLOB_NAME_LENGTH_MAX: usize = 64;
/// Longest label of a DNS name (RFC 1035, section 2.3.4).
const SWARM_NAME_LENGTH_MAX: usize = 63;
/// The number of digits in a full ID.
const ID_LENGTH: usize = 64;
/// The number of digits of an ID that lists show.
pub const SHORT_ID_LENGTH: usize = 12;

/// Whether a text uses only Docker's restricted characters: `[a-zA-Z0-9][a-zA-Z0-9_.-]*`.
pub fn is_restricted(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'))
}

/// Whether a text may name a container or a volume: `[a-zA-Z0-9][a-zA-Z0-9_.-]+`, as docker's engine checks it, and at
/// most 255 characters.
pub fn is_object_name(text: &str) -> bool {
    (2..=OBJECT_NAME_LENGTH_MAX).contains(&text.len()) && is_restricted(text)
}

/// An invalid volume name, with Docker's message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "\"{0}\" includes invalid characters for a local volume name, only \"[a-zA-Z0-9][a-zA-Z0-9_.-]\" are allowed. If you \
     intended to pass a host directory, use absolute path"
)]
pub struct VolumeNameError(pub String);

/// Checks that a volume name is a valid [object](is_object_name) name.
///
/// # Errors
/// The name is invalid.
pub fn check_volume_name(name: &str) -> Result<(), VolumeNameError> {
    match is_object_name(name) {
        true => Ok(()),
        false => Err(VolumeNameError(name.to_owned())),
    }
}

/// An invalid name for a swarm service, network or node, with the manager's messages.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SwarmNameError {
    /// The name is empty.
    #[error("meta: name must be provided")]
    Missing,
    /// The name has invalid characters.
    #[error("invalid name {0:?}: name must be valid as a DNS name component")]
    Invalid(String),
    /// The name is longer than a DNS label.
    #[error("name must be 63 characters or fewer")]
    TooLong,
}

/// Checks the name of a swarm's object: one component of a DNS name, so letters, digits, and between them `-` and `_`.
///
/// # Errors
/// The name is invalid.
pub fn check_swarm_name(name: &str) -> Result<(), SwarmNameError> {
    if name.is_empty() {
        return Err(SwarmNameError::Missing);
    }
    let is_valid_end = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    let has_valid_chars = name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'));
    if !has_valid_chars || !is_valid_end(name.chars().next()) || !is_valid_end(name.chars().next_back()) {
        return Err(SwarmNameError::Invalid(name.to_owned()));
    }
    if name.len() > SWARM_NAME_LENGTH_MAX {
        return Err(SwarmNameError::TooLong);
    }
    Ok(())
}

/// An invalid secret or config name, with the manager's message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid name, only 64 [a-zA-Z0-9-_.] characters allowed, and the start and end character must be [a-zA-Z0-9]")]
pub struct BlobNameError;

/// Checks the name of a secret or a config.
///
/// # Errors
/// The name is invalid.
pub fn check_blob_name(name: &str) -> Result<(), BlobNameError> {
    let has_valid_end = name.ends_with(|c: char| c.is_ascii_alphanumeric());
    if is_restricted(name) && has_valid_end && name.len() <= BLOB_NAME_LENGTH_MAX { Ok(()) } else { Err(BlobNameError) }
}

/// Whether a text names a device of the Container Device Interface: `vendor.com/class=name`.
pub fn is_cdi_device(text: &str) -> bool {
    let is_valid_part = |text: &str, extra_chars: &[char]| {
        text.ends_with(|c: char| c.is_ascii_alphanumeric())
            && text
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.') || extra_chars.contains(&c))
    };
    let starts_with_letter = |text: &str| text.starts_with(|c: char| c.is_ascii_alphabetic());
    let Some(((vendor, class), name)) =
        text.split_once('=').and_then(|(kind, name)| Some((kind.split_once('/')?, name)))
    else {
        return false;
    };
    let is_valid_name = name.starts_with(|c: char| c.is_ascii_alphanumeric()) && is_valid_part(name, &[':']);
    [vendor, class].into_iter().all(|part| starts_with_letter(part) && is_valid_part(part, &[])) && is_valid_name
}

/// A random id of 64 hexadecimal digits.
pub fn random_id() -> String {
    loop {
        let bytes: [u8; ID_LENGTH / 2] = rand::random();
        let id = hex::encode(bytes);
        // As in Docker, avoid all-digit short IDs, which would be read as numbers when used as host names.
        if !short_id(&id).bytes().all(|byte| byte.is_ascii_digit()) {
            return id;
        }
    }
}

/// The first 12 digits of an id, without its algorithm (`sha256:`).
pub fn short_id(id: &str) -> &str {
    let id = id.strip_prefix("sha256:").unwrap_or(id);
    id.get(..SHORT_ID_LENGTH).unwrap_or(id)
}

/// Whether a text is a full ID: 64 lower-case hexadecimal digits.
pub fn is_id(text: &str) -> bool {
    text.len() == ID_LENGTH && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// A capability as the kernel's headers name it: `net_admin` is `CAP_NET_ADMIN`. `ALL` stands for every one.
pub fn capability(name: &str) -> String {
    let uppercase_name = name.to_ascii_uppercase();
    if uppercase_name == "ALL" || uppercase_name.starts_with("CAP_") {
        uppercase_name
    } else {
        format!("CAP_{uppercase_name}")
    }
}

/// Normalises each name with [`capability`].
pub fn capabilities(names: &[String]) -> Vec<String> {
    names.iter().map(|name| capability(name)).collect()
}

/// Natural sort order, as in Docker's lists: `node2` comes before `node10`.
pub fn natural_order(a: &str, b: &str) -> Ordering {
    natural_sort_keys(a).cmp(natural_sort_keys(b)).then_with(|| a.cmp(b))
}

/// Splits a name into digit and non-digit runs, each with a sort rank: shorter numbers first, non-digits last.
fn natural_sort_keys(name: &str) -> impl Iterator<Item = (usize, &[u8])> {
    name.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit()).map(|run| {
        let (_, without_leading_zeros) = run.split_at(run.iter().take_while(|byte| **byte == b'0').count());
        (
            if run.iter().all(u8::is_ascii_digit) { without_leading_zeros.len() } else { usize::MAX },
            without_leading_zeros,
        )
    })
}

/// What follows a replica's name in the names of its image's volumes.
pub const IMAGE_VOLUME_INFIX: &str = ".VOLUME";

/// The name of the volume that a replica has for a `VOLUME` of its image, such as `db.1.VOLUME-var-lib-mysql`.
pub fn image_volume_name(replica: &str, target: &str) -> String {
    let path: String = target.chars().take(150).map(|it| if it.is_ascii_alphanumeric() { it } else { '-' }).collect();
    format!("{replica}{IMAGE_VOLUME_INFIX}{path}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_and_volume_names_follow_docker_rules() {
        for good in ["web", "a1", "0.x", "A_b-c.d"] {
            assert!(is_restricted(good) && is_object_name(good), "{good}");
        }
        for bad in ["", ".", "..", "-a", "_a", "a/b", "a b", "é1", "a\n", "a\0"] {
            assert!(!is_restricted(bad) && !is_object_name(bad), "{bad:?}");
        }
        assert!(is_restricted("a") && !is_object_name("a"));
        assert_eq!(check_volume_name("data"), Ok(()));
        assert_eq!(check_volume_name("a/b"), Err(VolumeNameError("a/b".to_owned())));
        assert!(is_object_name(&"a".repeat(255)) && !is_object_name(&"a".repeat(256)));
    }

    #[test]
    fn swarm_object_names_must_be_dns_labels() {
        for good in ["web", "a", "a-b_c", "1x"] {
            assert_eq!(check_swarm_name(good), Ok(()), "{good}");
        }
        for bad in ["a.b", "-a", "a-", "_a", "a b", "é"] {
            assert_eq!(check_swarm_name(bad), Err(SwarmNameError::Invalid(bad.to_owned())), "{bad}");
        }
        assert_eq!(check_swarm_name(""), Err(SwarmNameError::Missing));
        assert_eq!(check_swarm_name(&"a".repeat(63)), Ok(()));
        assert_eq!(check_swarm_name(&"a".repeat(64)), Err(SwarmNameError::TooLong));
    }

    #[test]
    fn secret_and_config_names_cannot_traverse_directories() {
        for good in ["a", "db.password", "a..b", "A-1_b"] {
            assert_eq!(check_blob_name(good), Ok(()), "{good}");
        }
        for bad in ["", ".", "..", "a.", "-a", "a/b", "../a", "a b", "é", "a\0"] {
            assert_eq!(check_blob_name(bad), Err(BlobNameError), "{bad:?}");
        }
        assert_eq!(check_blob_name(&"a".repeat(64)), Ok(()));
        assert_eq!(check_blob_name(&"a".repeat(65)), Err(BlobNameError));
    }

    #[test]
    fn cdi_device_names_need_vendor_class_and_name() {
        for good in ["nvidia.com/gpu=0", "a/b=c", "x.y/a.b_c-d=GPU-1:2.3"] {
            assert!(is_cdi_device(good), "{good}");
        }
        for bad in
            ["", "/dev/null", "gpu=0", "a/b", "a/b=", "/b=c", "a/=c", "1/b=c", "a/b/c=d", "a/b=c/d", "a/b=c:", "é/b=c"]
        {
            assert!(!is_cdi_device(bad), "{bad:?}");
        }
    }

    #[test]
    fn random_ids_are_64_hex_digits_and_distinct() {
        let (a, b) = (random_id(), random_id());
        assert!(is_id(&a) && is_id(&b));
        assert_ne!(a, b);
        assert_eq!(short_id(&a), &a[..12]);
        assert_eq!(short_id("sha256:0123456789abcdef"), "0123456789ab");
        assert_eq!(short_id("short"), "short");
        for bad in ["", &a[..63], &a.to_uppercase(), &format!("{a}0"), &format!("{}g", &a[..63])] {
            assert!(!is_id(bad) || bad == a, "{bad}");
        }
    }

    #[test]
    fn natural_order_compares_numbers_in_names_by_value() {
        let names = ["", "9", "a", "a0", "a02", "a2", "a2b", "a10", "a99999999999999999999999", "a-1", "ab", "b"];
        assert!(names.is_sorted_by(|a, b| natural_order(a, b).is_lt() && natural_order(b, a).is_gt()));
    }
}
