//! A certificate authority made with OpenSSL, for servers in the lab. All keys are ECDSA P-256.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::program::run;

/// A root certificate, with its key in the same directory.
pub struct TestCa {
    /// The root certificate, in PEM.
    pub root: PathBuf,
}

impl TestCa {
    /// Creates `directory`, and a root in it.
    ///
    /// # Errors
    /// When OpenSSL fails.
    pub fn create(directory: &Path) -> Result<Self> {
        fs::create_dir_all(directory)?;
        let root = directory.join("root.pem");
        run(new_certificate("root").arg("-keyout").arg(root.with_extension("key")).arg("-out").arg(&root))?
            .success()?;
        Ok(Self { root })
    }

    /// Writes a file with a key and its certificate. `alternative_names` is in OpenSSL's syntax: `DNS:NAME,IP:ADDRESS`.
    ///
    /// # Errors
    /// When OpenSSL fails.
    pub fn issue(&self, common_name: &str, alternative_names: &str) -> Result<PathBuf> {
        let mut command = new_certificate(common_name);
        command.arg("-CA").arg(&self.root).arg("-CAkey").arg(self.root.with_extension("key"));
        command.args(["-keyout", "-", "-addext", "basicConstraints=critical,CA:FALSE", "-addext"]);
        let pem = run(command.arg(format!("subjectAltName={alternative_names}")))?.success()?;
        let path = self.root.with_file_name(format!("{common_name}.pem"));
        fs::write(&path, pem + "\n")?;
        Ok(path)
    }
}

fn new_certificate(common_name: &str) -> Command {
    let mut command = Command::new("openssl");
    command.args("req -x509 -days 365 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj".split(' '));
    command.arg(format!("/CN={common_name}"));
    command
}
