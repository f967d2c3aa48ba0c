//! Users and password hashes in the format of Apache's `htpasswd`: bcrypt, MD5-crypt (`$apr1$` and `$1$`) and `{SHA}`.

use std::collections::HashMap;
use std::hint::black_box;

use base64::Engine;
use md5::{Digest, Md5};
use skep_common::input::{self, NotText};
use subtle::ConstantTimeEq;

use crate::error::{Result, bail, error};

/// The highest accepted bcrypt cost. Any client can make the proxy compute a hash, and each cost step doubles the time.
const BCRYPT_COST_MAX: u32 = 14;
/// The maximum password length, because MD5-crypt's running time grows with it. `htpasswd` accepts no longer password.
const PASSWORD_LENGTH_MAX: usize = 256;
const CRYPT_ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// The users and password hashes of one htpasswd file.
#[derive(Clone)]
pub struct Users {
    hashes: HashMap<Vec<u8>, Hash>,
    slowest: Hash,
}

impl std::fmt::Debug for Users {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "<{} users>", self.hashes.len())
    }
}

impl Users {
    /// Reads lines of `USER:HASH[:COMMENT]`. Skips empty lines and those that start with `#`.
    ///
    /// # Errors
    /// A line is invalid, or there is no user. The message never quotes the text.
    pub fn parse(htpasswd_contents: &[u8]) -> Result<Self> {
        let text = input::decode(htpasswd_contents).ok().filter(|text| !text.contains('\0'));
        let text = text.ok_or_else(|| error!("cannot read the htpasswd data: {NotText}"))?;
        let mut hashes = HashMap::new();
        for (line, number) in text.lines().map(str::trim_ascii).zip(1usize..) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let mut fields = line.split(':');
            let user =
                fields.next().filter(|user| !user.is_empty() && !user.bytes().any(|byte| byte.is_ascii_control()));
            let (Some(user), Some(hash)) = (user, fields.next()) else {
                bail!("htpasswd line {number} is not USER:HASH: create it with `htpasswd -nB USER`");
            };
            let Some(hash) = Hash::parse(hash) else {
                bail!(
                    "htpasswd line {number} has no valid bcrypt, apr1 or SHA-1 hash: create it with `htpasswd -nB USER`, \
                     and double each $ only in the labels of a stack file, not in a secret"
                );
            };
            if hash.cost() > BCRYPT_COST_MAX {
                bail!(
                    "htpasswd line {number} has a bcrypt cost above {BCRYPT_COST_MAX}: create it with `htpasswd -nB -C 10 USER`"
                );
            }
            if hashes.insert(user.as_bytes().to_vec(), hash).is_some() {
                bail!("htpasswd line {number} repeats a user: remove one of the two lines");
            }
        }
        let slowest_hash = hashes.values().max_by_key(|hash| hash.cost()).cloned();
        let slowest_hash =
            slowest_hash.ok_or_else(|| error!("there are no users: create one with `htpasswd -nB USER`"))?;
        Ok(Self { hashes, slowest: slowest_hash })
    }

    /// Whether this is the user's password. Every failure takes at least as long as the slowest hash, also for an unknown user.
    pub fn verify(&self, user: &[u8], password: &[u8]) -> bool {
        if password.len() > PASSWORD_LENGTH_MAX {
            return false;
        }
        let hash = self.hashes.get(user);
        let is_valid = hash.is_some_and(|hash| hash.verify(password));
        if !is_valid && hash.is_none_or(|hash| hash.cost() < self.slowest.cost()) {
            black_box(self.slowest.verify(black_box(password)));
        }
        is_valid
    }
}

#[derive(Clone)]
enum Hash {
    Bcrypt { cost: u32, text: String },
    Md5 { magic: &'static str, salt: String, digest: String },
    Sha1([u8; 20]),
}

impl Hash {
    fn parse(text: &str) -> Option<Self> {
        if let Some(digest) = text.strip_prefix("{SHA}") {
            return base64::engine::general_purpose::STANDARD.decode(digest).ok()?.try_into().ok().map(Self::Sha1);
        }
        for magic in ["$apr1$", "$1$"] {
            if let Some((salt, digest)) = text.strip_prefix(magic).and_then(|rest| rest.split_once('$')) {
                let is_valid_hash =
                    salt.len() <= 8 && digest.len() == 22 && digest.bytes().all(|byte| CRYPT_ALPHABET.contains(&byte));
                return is_valid_hash.then(|| Self::Md5 { magic, salt: salt.to_owned(), digest: digest.to_owned() });
            }
        }
        let cost = text.parse::<bcrypt::HashParts>().ok()?.get_cost();
        (cost >= 4).then(|| Self::Bcrypt { cost, text: text.to_owned() })
    }

    /// A rank that orders hashes by the time they take to verify. bcrypt's lowest cost is 4.
    fn cost(&self) -> u32 {
        match self {
            Self::Sha1(_) => 0,
            Self::Md5 { .. } => 1,
            Self::Bcrypt { cost, .. } => *cost,
        }
    }

    fn verify(&self, password: &[u8]) -> bool {
        match self {
            Self::Bcrypt { text, .. } => bcrypt::verify(password, text).unwrap_or(false),
            Self::Md5 { magic, salt, digest } => md5_crypt(password, magic, salt).ct_eq(digest.as_bytes()).into(),
            Self::Sha1(digest) => {
                ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, password).as_ref().ct_eq(digest).into()
            }
        }
    }
}

/// The encoded digest of MD5-crypt. Apache's variant differs only in `magic`, which the `md5crypt` crate fixes at `$1$`.
fn md5_crypt(password: &[u8], magic: &str, salt: &str) -> Vec<u8> {
    let md5 = |parts: &[&[u8]]| -> [u8; 16] { parts.iter().fold(Md5::new(), Md5::chain_update).finalize().into() };
    let salt = salt.as_bytes();
    let mut padding: Vec<u8> = md5(&[password, salt, password]).into_iter().cycle().take(password.len()).collect();
    if let Some(first) = password.first() {
        padding
            .extend((0..=password.len().ilog2()).map(|bit| if (password.len() >> bit) & 1 == 1 { 0 } else { *first }));
    }
    let mut digest = md5(&[password, magic.as_bytes(), salt, &padding]);
    for iteration in 0..1000 {
        let (first, trailing_input) =
            if iteration % 2 == 0 { (&digest[..], password) } else { (password, &digest[..]) };
        digest = md5(&[
            first,
            if iteration % 3 == 0 { &[] } else { salt },
            if iteration % 7 == 0 { &[] } else { password },
            trailing_input,
        ]);
    }
    let mut encoded_digest = Vec::new();
    for byte_indexes in [0, 6, 12, 1, 7, 13, 2, 8, 14, 3, 9, 15, 4, 10, 5, 11].chunks(3) {
        let bits = byte_indexes.iter().fold(0, |bits, index: &usize| bits << 8 | usize::from(digest[*index]));
        encoded_digest.extend((0..=byte_indexes.len()).map(|digit| CRYPT_ALPHABET[(bits >> (6 * digit)) & 63]));
    }
    encoded_digest
}
