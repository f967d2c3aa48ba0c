//! Turns every kind of build context into a directory, and reads its Dockerfile and ignore file.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};

use skep_builder::patterns::Patterns;
use skep_builder::{Context, NamedContext, USE_BUILDKIT, context_name, is_git_url};
use skep_common::compression::{Compression, is_plain_tar, read_prefix};
use skep_common::id_map::in_user_namespace;
use skep_common::input::{self, FILE_BYTES_MAX, NotText};

use super::BuildHost;
use super::git::{self, GitAccess};
use crate::error::{Error, Result};
use crate::host::images::{decompress_archive, require_complete_archive};

const STDIN: &str = "-";
const DEFAULT_NAMES: [&str; 3] = ["Dockerfile", "dockerfile", "Containerfile"];

/// The directory of a context.
struct Directory {
    path: PathBuf,
    /// Whether it came from elsewhere. Its Dockerfile and ignore file then cannot be other files of the host.
    is_foreign: bool,
}

/// What a URL or standard input has provided.
enum Received {
    Directory(Directory),
    Dockerfile(Vec<u8>),
}

impl BuildHost<'_> {
    /// Reads the context that the request names. Also returns the Dockerfile's name and text.
    pub(super) fn locate_context(&self, input: &mut dyn Read) -> Result<(Context, String, String)> {
        let file = self.request.values("file").last();
        let received = match self.request.context.as_str() {
            "" => Received::Directory(unpack(input, self.workspace.create_directory()?)?),
            STDIN if file == Some(STDIN) => {
                return Err(Error::bad_argument("can't use stdin for both build context and dockerfile"));
            }
            STDIN => self.receive(require_complete_archive(&mut *input).map_err(Error::pipe)?)?,
            location => {
                let argument = self.request.build_argument("BUILDKIT_CONTEXT_KEEP_GIT_DIR");
                self.fetch(location, matches!(argument, Some("1" | "true")))?
            }
        };
        let (directory, text) = match (received, file) {
            (Received::Dockerfile(text), None) => {
                (unpack(&mut io::empty(), self.workspace.create_directory()?)?, Some(text))
            }
            (Received::Dockerfile(_), Some(_)) => {
                return Err(Error::bad_argument("both the context and --file provide a Dockerfile: use only one"));
            }
            (Received::Directory(directory), Some(STDIN)) => (directory, Some(read_dockerfile(input)?)),
            (Received::Directory(directory), Some(url)) if is_http(url) => {
                (directory, Some(read_dockerfile(self.open_url(url)?)?))
            }
            (Received::Directory(directory), _) => (directory, None),
        };
        let (path, bytes) = match text {
            Some(text) => (None, text),
            None => directory.read_dockerfile(file).map(|(path, bytes)| (Some(path), bytes))?,
        };
        let name =
            file.filter(|file| *file != STDIN).map(Path::new).or_else(|| path.as_deref()?.file_name().map(Path::new));
        let name = name.unwrap_or(Path::new(DEFAULT_NAMES[0])).display().to_string();
        Ok((directory.into_context(path.as_deref())?, name, decode_dockerfile(&bytes)?))
    }

    /// Reads the values of `--build-context`.
    pub(super) fn named_contexts(&self) -> Result<BTreeMap<String, NamedContext>> {
        let read = |text: &str| {
            let invalid = || Error::bad_argument(format!("invalid context value: {text}, expected key=value"));
            let (name, location) = text.split_once('=').ok_or_else(invalid)?;
            let context = match location.split_once("://") {
                Some(("docker-image", image)) => NamedContext::Image(image.to_owned()),
                Some(("oci-layout", _)) => {
                    return Err(Error::bad_argument(format!(
                        "skep does not support oci-layout contexts: {USE_BUILDKIT}"
                    )));
                }
                // As in BuildKit, a named repository keeps its `.git`.
                _ => match self
                    .fetch(location, true)
                    .map_err(|error| error.because(format!("failed to get build context {name}")))?
                {
                    Received::Directory(directory) => NamedContext::Files(directory.into_context(None)?),
                    Received::Dockerfile(_) => {
                        return Err(Error::bad_argument(format!("the context {name} is not an archive")));
                    }
                },
            };
            Ok((context_name(name), context))
        };
        self.request.values("build-context").map(read).collect()
    }

    fn fetch(&self, location: &str, keeps_git_dir: bool) -> Result<Received> {
        if Path::new(location).is_dir() {
            return Ok(Received::Directory(Directory { path: location.into(), is_foreign: false }));
        }
        let url = match location {
            _ if location.starts_with("github.com/") => format!("https://{location}"),
            _ if is_git_url(location) => location.to_owned(),
            _ if is_http(location) => return self.receive(self.open_url(location)?),
            _ => return Err(Error::bad_argument(format!("unable to prepare context: path {location:?} not found"))),
        };
        let directory = self.workspace.create_directory()?;
        let (path, _) = self.block_on(git::check_out(&url, keeps_git_dir, &directory, GitAccess::User))?;
        Ok(Received::Directory(Directory { path, is_foreign: true }))
    }

    fn open_url(&self, url: &str) -> Result<File> {
        let path = self.workspace.create_directory()?.join("download");
        self.download_to(url, File::create(&path).map_err(Error::file("create", &path))?)?;
        File::open(&path).map_err(Error::file("open", &path))
    }

    /// Reads an archive or a Dockerfile, as the first bytes tell.
    fn receive(&self, mut input: impl Read) -> Result<Received> {
        let prefix = read_prefix(&mut input).map_err(Error::pipe)?;
        let is_archive = is_plain_tar(&prefix) || Compression::detect(&prefix).is_some();
        let mut input = Cursor::new(prefix).chain(input);
        match is_archive {
            true => unpack(&mut input, self.workspace.create_directory()?).map(Received::Directory),
            false => read_dockerfile(input).map(Received::Dockerfile),
        }
    }
}

fn is_http(text: &str) -> bool {
    text.starts_with("http://") || text.starts_with("https://")
}

/// Unpacks a plain or compressed archive into an empty directory.
fn unpack(archive: &mut dyn Read, directory: PathBuf) -> Result<Directory> {
    let path = fs::canonicalize(&directory).map_err(Error::file("find", &directory))?;
    let read_error = |error: io::Error| Error::bad_argument(format!("cannot read the build context: {error}"));
    let mut files = decompress_archive(&mut *archive).map_err(read_error)?;
    // The files of a context belong to root in the image, and a rootless user could not give them the archive's owners.
    skep_runtime::unpack_to_host_path(&path.display().to_string(), !in_user_namespace(), &mut files)
        .map_err(read_error)?;
    // A compressed context's checksum follows its last file.
    io::copy(&mut files, &mut io::sink()).map_err(read_error)?;
    drop(files);
    // Drain the request body: a client disconnect is not detected while part of it is unread.
    io::copy(archive, &mut io::sink()).map_err(read_error)?;
    Ok(Directory { path, is_foreign: true })
}

impl Directory {
    fn may_read(&self, path: &Path) -> bool {
        match self.is_foreign {
            true => fs::canonicalize(path).is_ok_and(|path| path.starts_with(&self.path) && path.is_file()),
            false => path.exists() && !path.is_dir(),
        }
    }

    /// Finds and reads the Dockerfile. `file` is the value of `--file`.
    fn read_dockerfile(&self, file: Option<&str>) -> Result<(PathBuf, Vec<u8>)> {
        let candidates = match file {
            Some(file) => vec![PathBuf::from(file), self.path.join(file)],
            None => DEFAULT_NAMES.map(|name| self.path.join(name)).into(),
        };
        let missing =
            || Error::bad_argument(format!("Cannot locate specified Dockerfile: {}", file.unwrap_or(DEFAULT_NAMES[0])));
        let path = candidates.into_iter().find(|path| self.may_read(path)).ok_or_else(missing)?;
        let bytes = input::read_file(&path).map_err(Error::file("read", &path))?;
        Ok((path, bytes))
    }

    /// Reads the ignore file. One that is named after the Dockerfile takes precedence.
    fn into_context(self, dockerfile: Option<&Path>) -> Result<Context> {
        let candidates = ["dockerignore", "containerignore"].into_iter().flat_map(|extension| {
            dockerfile
                .map(|path| path.with_added_extension(extension))
                .into_iter()
                .chain([self.path.join(format!(".{extension}"))])
        });
        let mut ignored = Patterns::default();
        if let Some(path) = candidates.into_iter().find(|path| self.may_read(path)) {
            let text = input::read_text_lossy(&path).map_err(Error::file("read", &path))?;
            ignored = Patterns::of_ignore_file(&text)
                .map_err(|error| Error::bad_argument(format!("invalid pattern in {}: {error}", path.display())))?;
        }
        Ok(Context { directory: self.path, ignored: ignored.into() })
    }
}

fn read_dockerfile(source: impl Read) -> Result<Vec<u8>> {
    input::read(source, FILE_BYTES_MAX)
        .map_err(|error| Error::bad_argument(format!("cannot read the Dockerfile: {error}")))
}

/// Only the comments may be in another encoding than UTF-8.
fn decode_dockerfile(bytes: &[u8]) -> Result<String> {
    let (text, has_bad_bytes) = input::decode_lossy(bytes);
    let is_damaged = |line: &str| line.contains(char::REPLACEMENT_CHARACTER) && !line.trim_start().starts_with('#');
    if has_bad_bytes && text.lines().any(is_damaged) {
        return Err(Error::bad_argument(format!("cannot read the Dockerfile: {NotText}")));
    }
    Ok(text.into_owned())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn dockerfile_path_cannot_escape_uploaded_build_context() {
        let (source, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(source.path().join("Dockerfile"), "FROM scratch").unwrap();
        std::os::unix::fs::symlink("/etc/passwd", source.path().join("outside")).unwrap();
        let mut archive = Vec::new();
        skep_runtime::pack_host_path(&format!("{}/.", source.path().display()), false, &mut archive).unwrap();
        fs::create_dir(data.path().join("context")).unwrap();
        fs::write(data.path().join("neighbour"), "FROM scratch").unwrap();
        let directory = unpack(&mut archive.as_slice(), data.path().join("context")).unwrap();
        assert_eq!(directory.read_dockerfile(None).unwrap().1, b"FROM scratch");
        assert_eq!(directory.read_dockerfile(Some("./Dockerfile")).unwrap().1, b"FROM scratch");
        for file in ["outside", "/etc/passwd", "../neighbour", "none"] {
            let refused = directory.read_dockerfile(Some(file)).unwrap_err().to_string();
            assert_eq!(refused, format!("Cannot locate specified Dockerfile: {file}"));
        }
    }

    #[test]
    fn compressed_build_context_with_wrong_checksum_is_rejected() {
        let (source, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(source.path().join("Dockerfile"), "FROM scratch").unwrap();
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        skep_runtime::pack_host_path(&format!("{}/.", source.path().display()), false, &mut encoder).unwrap();
        let mut archive = encoder.finish().unwrap();
        unpack(&mut archive.as_slice(), data.path().to_owned()).unwrap();
        let checksum_offset = archive.len() - 8;
        archive[checksum_offset] ^= 1;
        let error = unpack(&mut archive.as_slice(), data.path().to_owned()).map(drop).unwrap_err().to_string();
        assert!(error.starts_with("cannot read the build context"), "{error}");
    }
}
