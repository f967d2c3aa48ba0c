//! Reads a release directory, as `make dist` writes it: `SHA256SUMS` and a `skep-VERSION-linux-ARCH.tar.gz` for each architecture.

mod signature;

use std::fs;
use std::io::{self, BufReader, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use flate2::read::GzDecoder;
use skep_common::archive::{Archive, Kind, Options};
use skep_common::input;
use skep_image::Digest;
use skep_worker::installation::BINARY_BYTES_MAX;
pub use skep_worker::installation::{installed_binary, manifest, package_marker, prefix_of, previous_binary};

pub use self::signature::{RELEASE_KEY_PATH, ReleaseKey};
use crate::error::{Error, Result};

const CHECKSUMS: &str = "SHA256SUMS";
const SIGNATURE: &str = "SHA256SUMS.asc";
const TARBALL_BYTES_MAX: usize = 1 << 30;

/// The release tarballs of one skep version.
#[derive(Debug, Clone)]
pub struct Release {
    directory: PathBuf,
    version: String,
    tarballs: Vec<Tarball>,
    is_verified: bool,
}

#[derive(Debug, Clone)]
struct Tarball {
    name: String,
    version: String,
    architecture: String,
    sha256: String,
}

/// A skep binary in memory.
#[derive(Debug, Clone)]
pub struct Binary {
    /// The file's contents.
    pub content: Bytes,
    /// The SHA-256 digest, in hexadecimal.
    pub sha256: String,
}

impl Binary {
    /// Wraps the binary's contents and computes their SHA-256 checksum.
    pub fn new(content: Vec<u8>) -> Self {
        Self { sha256: Digest::of(&content).hex(), content: content.into() }
    }

    /// The binary's architecture, as `uname -m` prints it; `None` if it is not an ELF file for an architecture that skep supports.
    pub(crate) fn architecture(&self) -> Option<&'static str> {
        // Bytes 18 and 19 are the ELF header's `e_machine` field (elf(5)).
        match (self.content.starts_with(b"\x7fELF"), self.content.get(18..20)) {
            (true, Some([62, 0])) => Some("x86_64"),
            (true, Some([183, 0])) => Some("aarch64"),
            _ => None,
        }
    }
}

impl Release {
    /// Reads the list of checksums, which `key` must have signed.
    ///
    /// # Errors
    /// The checksum file is missing, lacks a valid signature, lists no tarball, or lists tarballs of several versions.
    pub fn open(directory: &Path, key: Option<&ReleaseKey>) -> Result<Self> {
        let path = directory.join(CHECKSUMS);
        let checksums = input::read_file(&path).map_err(|error| {
            Error::bad_argument(format!(
                "cannot read {}: {error}. Name a directory with the tarballs of a release and their {CHECKSUMS}",
                path.display()
            ))
        })?;
        if let Some(key) = key {
            key.verify(&checksums, &directory.join(SIGNATURE))?;
        }
        let (checksums, _) = input::decode_lossy(&checksums);
        let tarballs: Vec<Tarball> = checksums.lines().filter_map(Tarball::parse).collect();
        let Some(version) = tarballs.first().map(|tarball| tarball.version.clone()) else {
            return Err(Error::bad_argument(format!("{} lists no skep-VERSION-linux-ARCH.tar.gz", path.display())));
        };
        if let Some(mismatched_tarball) = tarballs.iter().find(|tarball| tarball.version != version) {
            return Err(Error::bad_argument(format!(
                "{} lists versions {version} and {}: use one directory for each release",
                path.display(),
                mismatched_tarball.version
            )));
        }
        Ok(Self { directory: directory.to_owned(), version, tarballs, is_verified: key.is_some() })
    }

    /// Returns a warning if the release's signature was not verified because no OpenPGP public key was available.
    pub fn signature_warning(&self) -> Option<String> {
        (!self.is_verified).then(|| {
            format!("the release's signature was not verified: pass the publisher's key with --key, or save it as {RELEASE_KEY_PATH}")
        })
    }

    /// The release's version, taken from the tarball names.
    pub fn version(&self) -> &str {
        &self.version
    }

    /// Verifies the tarball for an architecture (`uname -m`), and extracts the binary.
    ///
    /// # Errors
    /// There is no such tarball, its checksum is wrong, or it holds no binary for that architecture.
    pub fn binary(&self, architecture: &str) -> Result<Binary> {
        let tarball = self.tarballs.iter().find(|tarball| tarball.architecture == architecture).ok_or_else(|| {
            Error::not_found(format!(
                "{} has no tarball for {architecture}: add skep-{}-linux-{architecture}.tar.gz and its line in {CHECKSUMS}",
                self.directory.display(),
                self.version
            ))
        })?;
        let path = self.directory.join(&tarball.name);
        let archive = fs::File::open(&path).and_then(|file| input::read(file, TARBALL_BYTES_MAX));
        let archive = archive.map_err(Error::file("read", &path))?;
        let actual_sha256 = Digest::of(&archive).hex();
        if actual_sha256 != tarball.sha256 {
            return Err(Error::bad_argument(format!(
                "wrong checksum: {} has {actual_sha256}, but {CHECKSUMS} lists {}. Download it again",
                path.display(),
                tarball.sha256
            )));
        }
        let binary = Binary::new(extract_binary(&archive).map_err(Error::file("extract bin/skep from", &path))?);
        match binary.architecture() {
            Some(actual_architecture) if actual_architecture == architecture => Ok(binary),
            actual_architecture => Err(Error::bad_argument(format!(
                "wrong architecture: the binary in {} is for {}, not {architecture}",
                path.display(),
                actual_architecture.unwrap_or("an unknown system")
            ))),
        }
    }
}

impl Tarball {
    /// Parses a line of sha256sum(1) output, in text or binary mode; `None` if it does not name a skep tarball.
    fn parse(line: &str) -> Option<Self> {
        let (sha256, name) = line.trim().split_once(char::is_whitespace)?;
        let name = name.trim_start().trim_start_matches('*').trim_start_matches("./");
        let (version, architecture) = name.strip_prefix("skep-")?.strip_suffix(".tar.gz")?.split_once("-linux-")?;
        (!name.contains('/')).then(|| Self {
            name: name.to_owned(),
            version: version.to_owned(),
            architecture: architecture.to_owned(),
            sha256: sha256.to_ascii_lowercase(),
        })
    }
}

fn extract_binary(archive: &[u8]) -> io::Result<Vec<u8>> {
    let mut archive = Archive::new(BufReader::new(GzDecoder::new(archive)), Options::FILES);
    while let Some(entry) = archive.next_entry()? {
        let is_skep_binary = Path::new(&*String::from_utf8_lossy(&entry.path)).ends_with("bin/skep");
        if is_skep_binary && entry.kind == Kind::File && entry.sparse.is_none() {
            if entry.size > BINARY_BYTES_MAX {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
            let mut content = Vec::new();
            archive.read_entry_data(entry.size, |chunk| content.write_all(chunk))?;
            return Ok(content);
        }
    }
    Err(io::ErrorKind::NotFound.into())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn open(list: &[u8]) -> Result<Release> {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join(CHECKSUMS), list).unwrap();
        Release::open(directory.path(), None)
    }

    #[test]
    fn release_checksum_list_accepts_bom_crlf_and_file_name_prefixes() {
        let list = "\u{feff}AB12 *skep-1.2.3-linux-x86_64.tar.gz\r\ncd34  ./skep-1.2.3-linux-aarch64.tar.gz\r\nef  install.sh\r\n";
        let release = open(list.as_bytes()).unwrap();
        let found: Vec<_> = release.tarballs.iter().map(|it| (it.architecture.as_str(), it.sha256.as_str())).collect();
        assert_eq!((release.version(), found), ("1.2.3", vec![("x86_64", "ab12"), ("aarch64", "cd34")]));
        assert!(release.binary("riscv64").unwrap_err().to_string().contains("has no tarball for riscv64"));
    }

    #[test]
    fn release_checksum_list_without_exactly_one_version_is_rejected() {
        let refusal = |list: &[u8]| open(list).unwrap_err().to_string();
        assert!(refusal(b"<html>\xff").contains("lists no skep-VERSION"));
        assert!(refusal(b"ab  skep-1/../../x-linux-x86_64.tar.gz").contains("lists no skep-VERSION"));
        assert!(
            refusal(b"ab  skep-1-linux-x86_64.tar.gz\nab  skep-2-linux-x86_64.tar.gz").contains("versions 1 and 2")
        );
    }
}
