//! A temporary OpenPGP key that signs releases.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use tempfile::TempDir;

use crate::program;

/// A key that was created in 2020, so that a test can let it expire.
pub struct Signer {
    /// The GnuPG home. It is outside the lab's directory, whose path is too long for gpg-agent's sockets.
    home: TempDir,
    public_key: PathBuf,
}

impl Signer {
    /// Generates a key, and writes its public part to `directory/NAME.asc`.
    ///
    /// # Errors
    /// gpg fails.
    pub fn new(directory: &Path, name: &str) -> Result<Self> {
        let signer = Self { home: tempfile::tempdir()?, public_key: directory.join(format!("{name}.asc")) };
        signer.gpg(&[
            "--faked-system-time=20200101T000000!",
            "--quick-generate-key",
            name,
            "ed25519",
            "sign",
            "never",
        ])?;
        signer.export()?;
        Ok(signer)
    }

    /// The armoured public key.
    #[must_use]
    pub fn public_key(&self) -> PathBuf {
        self.public_key.clone()
    }

    /// Writes the release's `SHA256SUMS.asc`.
    ///
    /// # Errors
    /// gpg fails.
    pub fn sign(&self, release: &Path) -> Result<()> {
        let list = release.join("SHA256SUMS");
        self.gpg(&["--faked-system-time=20200102T000000!", "--armor", "--detach-sign", &list.to_string_lossy()])
            .map(drop)
    }

    /// Gives the key an expiry date in the past.
    ///
    /// # Errors
    /// gpg fails.
    pub fn expire(&self) -> Result<()> {
        self.gpg(&["--faked-system-time=20200103T000000!", "--quick-set-expire", &self.fingerprint()?, "1d"])?;
        self.export()
    }

    /// Revokes the key.
    ///
    /// # Errors
    /// gpg fails.
    pub fn revoke(&self) -> Result<()> {
        let certificate = self.home.path().join(format!("openpgp-revocs.d/{}.rev", self.fingerprint()?));
        fs::write(&certificate, fs::read_to_string(&certificate)?.replace(":-----BEGIN", "-----BEGIN"))?;
        self.gpg(&["--import", &certificate.to_string_lossy()])?;
        self.export()
    }

    /// Runs gpg with this key, and returns its output.
    ///
    /// # Errors
    /// gpg fails.
    pub fn gpg(&self, arguments: &[&str]) -> Result<String> {
        let home = self.home.path().to_string_lossy();
        program::tool(&[&["gpg", "--homedir", &home, "--batch", "--yes", "--passphrase", ""], arguments].concat())
    }

    fn fingerprint(&self) -> Result<String> {
        let keys = self.gpg(&["--with-colons", "--list-keys"])?;
        Ok(keys.lines().find_map(|line| line.strip_prefix("fpr")).unwrap_or_default().replace(':', ""))
    }

    fn export(&self) -> Result<()> {
        self.gpg(&["--armor", "--output", &self.public_key.to_string_lossy(), "--export"]).map(drop)
    }
}

impl Drop for Signer {
    fn drop(&mut self) {
        Command::new("gpgconf").arg("--homedir").arg(self.home.path()).args(["--kill", "gpg-agent"]).output().ok();
    }
}
