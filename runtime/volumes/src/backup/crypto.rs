//! restic's hash and its encryption envelope: a nonce, AES-256-CTR ciphertext, and a Poly1305-AES tag.

use aes256ctr_poly1305aes::aead::Aead;
use aes256ctr_poly1305aes::{Aes256CtrPoly1305Aes, Key};
use ring::rand::{SecureRandom, SystemRandom};
use rustic_core::Id;
use rustic_core::repofile::MasterKey;

use crate::error::{Error, Result};

const NONCE_BYTES: usize = 16;
/// The bytes that encryption adds for the nonce and the tag.
pub(super) const OVERHEAD_BYTES: u32 = 32;

pub(super) fn sha256(data: &[u8]) -> Id {
    let digest = ring::digest::digest(&ring::digest::SHA256, data);
    Id::new(std::array::from_fn(|index| digest.as_ref()[index]))
}

pub(super) fn random_bytes<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| Error::new("cannot get random numbers from the kernel"))?;
    Ok(bytes)
}

pub(super) struct Cipher(Key);

impl Cipher {
    /// Takes the encryption key and the two parts of the MAC key. `None` if a length is wrong.
    pub(super) fn new(encryption_key: &[u8], mac_k: &[u8], mac_r: &[u8]) -> Option<Self> {
        Key::from_exact_iter([encryption_key, mac_k, mac_r].concat())
            .filter(|_| mac_k.len() == 16 && mac_r.len() == 16)
            .map(Self)
    }

    pub(super) fn for_master_key(key: &MasterKey) -> Option<Self> {
        Self::new(&key.encrypt, &key.mac.k, &key.mac.r)
    }

    pub(super) fn encrypt(&self, data: &[u8]) -> Result<Vec<u8>> {
        let nonce = random_bytes::<NONCE_BYTES>()?;
        let ciphertext = Aes256CtrPoly1305Aes::new(&self.0).encrypt(&nonce.into(), data);
        Ok([&nonce[..], &ciphertext.map_err(|_| Error::new("cannot encrypt a repository file"))?].concat())
    }

    /// Authenticates and decrypts `data`. Returns `None` if the key is wrong or the data is damaged.
    pub(super) fn decrypt(&self, data: &[u8]) -> Option<Vec<u8>> {
        let (nonce, ciphertext) = data.split_first_chunk::<NONCE_BYTES>()?;
        Aes256CtrPoly1305Aes::new(&self.0).decrypt(&(*nonce).into(), ciphertext).ok()
    }
}
