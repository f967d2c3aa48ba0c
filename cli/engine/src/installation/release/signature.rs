//! The OpenPGP key that releases must be signed with, and the verification of a detached signature by gpgv(1).

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_common::files::{self, Durability};
use skep_common::input;

use crate::error::{Error, Result};

/// Where a host keeps its release key.
pub const RELEASE_KEY_PATH: &str = "/etc/skep/release-key.asc";

// Packet tags and a signature type (RFC 4880, 4.3 and 5.2.1).
const SIGNATURE: u8 = 2;
const PUBLIC_KEY: u8 = 6;
const TRUST: u8 = 12;
const KEY_REVOCATION: u8 = 0x20;

/// The gpgv status keywords for which a signature is rejected. gpgv exits with 0 for some of them. `install.sh` has the same list.
const REFUSALS: [(&str, &str); 5] = [
    ("BADSIG", "the checksums were changed after they were signed"),
    ("REVKEYSIG", "the key is revoked"),
    ("EXPKEYSIG", "the key has expired"),
    ("EXPSIG", "the signature has expired"),
    ("NO_PUBKEY", "it was made with another key"),
];

/// One or more trusted OpenPGP public keys, from an armoured or binary file.
#[derive(Debug, Clone)]
pub struct ReleaseKey {
    path: PathBuf,
    content: Vec<u8>,
    /// The keys in binary form, because gpgv does not read ASCII-armoured keyrings.
    keyring: Vec<u8>,
}

impl ReleaseKey {
    /// Reads `path`, or else [`RELEASE_KEY_PATH`]. `None` if there is no `path` and that file does not exist.
    ///
    /// # Errors
    /// The file cannot be read, holds something other than public keys, or has an update appended to a key.
    pub fn load(path: Option<&Path>) -> Result<Option<Self>> {
        let is_default_key_missing = || {
            fs::symlink_metadata(RELEASE_KEY_PATH).is_err_and(|stat_error| stat_error.kind() == io::ErrorKind::NotFound)
        };
        if path.is_none() && is_default_key_missing() {
            return Ok(None);
        }
        let path = path.unwrap_or(Path::new(RELEASE_KEY_PATH));
        let content = input::read_file(path).map_err(Error::file("read the release key", path))?;
        let key_error = |reason: &str| Error::bad_argument(format!("{} {reason}", path.display()));
        let not_a_key_error = || key_error("is not an OpenPGP public key: use the output of `gpg --armor --export`");
        let keyring = decode_public_keys(&content).ok_or_else(not_a_key_error)?;
        if has_appended_update(&keyring).ok_or_else(not_a_key_error)? {
            return Err(key_error(
                "has a second copy of a key or a separate revocation, which gpgv would ignore: keep only the newest \
                 export of each key",
            ));
        }
        Ok(Some(Self { path: path.to_owned(), content, keyring }))
    }

    /// Encodes the key file as one line of Base64, to send it to another host.
    pub fn to_base64(&self) -> String {
        STANDARD.encode(&self.content)
    }

    /// Verifies that the file `signature` is a valid signature of `data` by one of the keys.
    pub(super) fn verify(&self, data: &[u8], signature: &Path) -> Result<()> {
        let signature_error = |reason: &str| {
            Error::bad_argument(format!(
                "cannot verify the signature {} with the key {}: {reason}; nothing was changed",
                signature.display(),
                self.path.display()
            ))
        };
        let content = input::read_file(signature)
            .map_err(|error| signature_error(&format!("{error}. Download the signature with the release")))?;
        // Give gpgv copies in a private directory, so that it verifies the same bytes that the caller parses and sees no other keyring.
        let gpg_home = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir();
        let gpg_home = gpg_home.map_err(|error| signature_error(&error.to_string()))?;
        for (name, content) in [("keyring.gpg", &self.keyring[..]), ("signature", &content), ("data", data)] {
            let path = gpg_home.path().join(name);
            files::replace(&path, content, 0o600, Durability::Volatile)?;
        }
        let output = Command::new("gpgv")
            .args(["--homedir", ".", "--keyring", "./keyring.gpg", "--weak-digest", "SHA1", "--status-fd", "1"])
            .args(["signature", "data"])
            .current_dir(gpg_home.path())
            .stdin(Stdio::null())
            .output()
            .map_err(|error| {
                signature_error(&format!("cannot run gpgv: {error}. Install the package gpgv or gnupg2"))
            })?;
        let status = String::from_utf8_lossy(&output.stdout);
        let has_status = |keyword: &str| status.lines().any(|line| line.starts_with(&format!("[GNUPG:] {keyword} ")));
        match REFUSALS.iter().find(|(keyword, _)| has_status(keyword)) {
            Some((_, reason)) => {
                Err(signature_error(&format!("{reason}. Get the release and the key from the publisher")))
            }
            None if output.status.success() && has_status("GOODSIG") && has_status("VALIDSIG") => Ok(()),
            None => Err(signature_error(String::from_utf8_lossy(&output.stderr).trim())),
        }
    }
}

/// Removes the armour (RFC 4880, 6.2). A file with a private key is refused, because `node add` copies it to other hosts.
fn decode_public_keys(content: &[u8]) -> Option<Vec<u8>> {
    let is_public_key_packet = |bytes: &[u8]| matches!(bytes.first(), Some(0x98..=0x9a | 0xc6));
    if is_public_key_packet(content) {
        return Some(content.to_vec());
    }
    // Reject binary data in an ASCII-armoured file, because a binary key after an armoured key would be silently skipped.
    let (text, _) = input::decode_lossy(content);
    if text.contains('\0') {
        return None;
    }
    let mut keyring = Vec::new();
    for block in text.split("-----BEGIN PGP ").skip(1) {
        let (body, _) = block.strip_prefix("PUBLIC KEY BLOCK-----")?.split_once("-----END PGP ")?;
        let is_header_or_checksum = |line: &str| line.contains(':') || line.starts_with('=');
        let base64_body: String = body.lines().map(str::trim).filter(|line| !is_header_or_checksum(line)).collect();
        keyring.extend(STANDARD.decode(base64_body).ok()?);
    }
    is_public_key_packet(&keyring).then_some(keyring)
}

/// Returns whether the OpenPGP keyring contains a second copy of a key, or a revocation that does not directly follow its key. gpgv ignores
/// both, so it would miss such a key update. Returns `None` if a packet is malformed.
fn has_appended_update(mut keyring: &[u8]) -> Option<bool> {
    let (mut keys, mut follows_key) = (BTreeSet::new(), false);
    while !keyring.is_empty() {
        match take_packet(&mut keyring)? {
            (PUBLIC_KEY, body) if !keys.insert(body) => return Some(true),
            (SIGNATURE, [_, KEY_REVOCATION, ..]) if !follows_key => return Some(true),
            (SIGNATURE | TRUST, _) => {}
            (tag, _) => follows_key = tag == PUBLIC_KEY,
        }
    }
    Some(false)
}

/// Removes the first packet (RFC 4880, 4.2), and returns its tag and body. Keys have no partial or indeterminate lengths.
fn take_packet<'a>(input: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let header = *input.split_off_first()?;
    let mut read_be_number = |byte_count: usize| {
        Some(input.split_off(..byte_count)?.iter().fold(0, |sum: usize, byte| sum * 256 + usize::from(*byte)))
    };
    let (tag, length) = match header {
        0x80..0xc0 if header & 3 != 3 => ((header >> 2) & 0x0f, read_be_number(1 << (header & 3))?),
        0xc0.. => match read_be_number(1)? {
            first_octet @ ..192 => (header & 0x3f, first_octet),
            first_octet @ 192..224 => (header & 0x3f, (first_octet - 192) * 256 + read_be_number(1)? + 192),
            255 => (header & 0x3f, read_be_number(4)?),
            _ => return None,
        },
        _ => return None,
    };
    Some((tag, input.split_off(..length)?))
}
