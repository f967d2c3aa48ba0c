//! Turns every kind of build context into a directory, and reads its Dockerfile and ignore file.

use std::fs::{self, File};
use std::io::{self, Cursor, Read, Seek};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;
use skep_buildkit::dockerfile::Dockerfile;
use skep_common::compression::{Compression, is_plain_tar, read_prefix};
use skep_common::input::{self, FILE_BYTES_MAX, NotText};

use super::{BuildDir, BuildImage, ignore_file};
use crate::error::{Error, Result};
use crate::images::{decompress_archive, require_complete_archive};

const STDIN: &str = "-";
const DEFAULT_NAMES: [&str; 3] = ["Dockerfile", "dockerfile", "Containerfile"];
const URL_PREFIXES: [&str; 5] = ["http://", "https://", "git://", "git@", "github.com/"];

/// The input of a build.
#[derive(Debug, Default)]
pub(super) struct Context {
    pub(super) directory: PathBuf,
    pub(super) dockerfile: Vec<u8>,
    pub(super) ignore_patterns: String,
}

/// Where a Dockerfile is.
enum Source<'a> {
    /// The value of `--file`, if any.
    File(Option<&'a str>),
    Text(Vec<u8>),
}

impl BuildDir {
    /// Reads the context that the request names: a directory, a URL, or `-` for an archive or a Dockerfile in `input`.
    pub(super) fn locate_context(&self, request: &BuildImage, input: Stdio) -> Result<Context> {
        let is_url =
            |text: &str| URL_PREFIXES.iter().any(|prefix| text.starts_with(prefix)) && !Path::new(text).exists();
        let file = request.values("file").next();
        if request.context == STDIN {
            return self.context_from_input(self.spool(input)?, file);
        }
        let source = match file {
            Some(STDIN) => Source::Text(read_dockerfile(self.spool(input)?)?),
            Some(url) if is_url(url) => {
                Source::Text(Context::read(self.download(url, "file")?, Source::File(None), true)?.dockerfile)
            }
            file => Source::File(file),
        };
        match request.context.as_str() {
            url if is_url(url) => Context::read(self.download(url, "context")?, source, true),
            path if Path::new(path).is_dir() => Context::read(path.into(), source, false),
            path => Err(Error::bad_argument(format!("unable to prepare context: path {path:?} not found"))),
        }
    }

    /// Unpacks a context that contains its Dockerfile.
    pub(super) fn unpack_context(&self, archive: &mut dyn Read, file: Option<&str>) -> Result<Context> {
        Context::read(self.unpack(archive, "context")?, Source::File(file), true)
    }

    fn context_from_input(&self, mut input: File, file: Option<&str>) -> Result<Context> {
        let prefix = read_prefix(&mut input).map_err(Error::Pipe)?;
        let is_archive = is_plain_tar(&prefix) || Compression::detect(&prefix).is_some();
        let mut input = require_complete_archive(Cursor::new(prefix).chain(input)).map_err(Error::Pipe)?;
        match (is_archive, file) {
            (true, file) => self.unpack_context(&mut input, file),
            (false, None) => {
                Context::read(self.unpack(&mut io::empty(), "context")?, Source::Text(read_dockerfile(input)?), true)
            }
            (false, Some(_)) => Err(Error::bad_argument("both stdin and --file provide a Dockerfile: use only one")),
        }
    }

    /// Copies the input to a file. Only a child process can read a `Stdio`.
    fn spool(&self, input: Stdio) -> Result<File> {
        let mut file =
            tempfile::tempfile_in(&self.directory).map_err(Error::file("create a file in", &self.directory))?;
        let status = Command::new("cat").stdin(input).stdout(file.try_clone().map_err(Error::Pipe)?).status();
        if !status.map_err(Error::file("run", Path::new("cat")))?.success() {
            return Err(Error::bad_argument("cannot read the build's standard input"));
        }
        file.rewind().map_err(Error::Pipe)?;
        Ok(file)
    }

    /// Lets buildah fetch a Git repository, an archive or a Dockerfile into the only layer of an image, and unpacks that.
    fn download(&self, url: &str, name: &str) -> Result<PathBuf> {
        // As in BuildKit, a repository's history is not part of the context.
        let is_git = !url.starts_with("http") || url.ends_with(".git") || url.contains(".git#");
        let context = Context { ignore_patterns: if is_git { ".git" } else { "" }.to_owned(), ..Context::default() };
        let mut build = self.build_command("FROM scratch\nCOPY . /\n", &context)?;
        self.run("download of the build context", build.args(["--no-cache", "--quiet", "--", url]), false)?;
        let (id, image) = (self.built_image_id()?, self.directory.join(format!("{name}-image")));
        let mut push = self.buildah_command();
        push.args(["push", "--quiet", "--disable-compression", &id]).arg(format!("dir:{}", image.display()));
        self.run("export of the build context", &mut push, false)?;
        self.run("removal of the build context", self.buildah_command().args(["rmi", &id]), false)?;
        let open = |name: &str| File::open(image.join(name)).map_err(Error::file("open", &image.join(name)));
        let manifest: Value = serde_json::from_reader(open("manifest.json")?).unwrap_or_default();
        let layer = manifest["layers"][0]["digest"].as_str().unwrap_or_default().trim_start_matches("sha256:");
        self.unpack(&mut open(layer)?, name)
    }

    fn unpack(&self, archive: &mut dyn Read, name: &str) -> Result<PathBuf> {
        let context = self.directory.join(name);
        fs::create_dir(&context).map_err(Error::file("create", &context))?;
        let context = fs::canonicalize(&context).map_err(Error::file("find", &context))?;
        let read_error = |error: io::Error| Error::bad_argument(format!("cannot read the build context: {error}"));
        let mut files = decompress_archive(&mut *archive).map_err(read_error)?;
        skep_runtime::unpack_to_host_path(&context.display().to_string(), true, &mut files).map_err(read_error)?;
        // A compressed context's checksum follows its last file.
        io::copy(&mut files, &mut io::sink()).map_err(read_error)?;
        drop(files);
        // Drain the request body: a client disconnect is not detected while part of it is unread.
        io::copy(archive, &mut io::sink()).map_err(read_error)?;
        Ok(context)
    }
}

impl Context {
    /// Reads the Dockerfile and the ignore file. In a context that came from elsewhere, they cannot be other files of the host.
    fn read(directory: PathBuf, source: Source<'_>, is_foreign: bool) -> Result<Self> {
        let is_usable = |path: &PathBuf| match is_foreign {
            true => fs::canonicalize(path).is_ok_and(|path| path.starts_with(&directory) && path.is_file()),
            false => path.exists() && !path.is_dir(),
        };
        let read = |path: &Path| input::read_file(path).map_err(Error::file("read", path));
        let mut ignore_files = vec![directory.join(".dockerignore"), directory.join(".containerignore")];
        let dockerfile = match source {
            Source::Text(text) => text,
            Source::File(file) => {
                let candidates = match file {
                    Some(file) => vec![PathBuf::from(file), directory.join(file)],
                    None => DEFAULT_NAMES.map(|name| directory.join(name)).into(),
                };
                let name = file.unwrap_or(DEFAULT_NAMES[0]);
                let path = candidates.into_iter().find(is_usable);
                let path =
                    path.ok_or_else(|| Error::bad_argument(format!("Cannot locate specified Dockerfile: {name}")))?;
                ignore_files.insert(0, path.with_added_extension("dockerignore"));
                ignore_files.insert(2, path.with_added_extension("containerignore"));
                read(&path)?
            }
        };
        let patterns =
            ignore_files.into_iter().find(is_usable).map(|path| read(&path)).transpose()?.unwrap_or_default();
        let ignore_patterns = ignore_file::patterns_for_buildah(&directory, &input::decode_lossy(&patterns).0)?;
        Ok(Self { directory, dockerfile, ignore_patterns })
    }

    /// Parses the Dockerfile, of which only the comments may be in another encoding than UTF-8.
    pub(super) fn parse_dockerfile(&self) -> Result<Dockerfile> {
        let (text, has_bad_bytes) = input::decode_lossy(&self.dockerfile);
        let is_damaged = |line: &str| line.contains(char::REPLACEMENT_CHARACTER) && !line.trim_start().starts_with('#');
        if has_bad_bytes && text.lines().any(is_damaged) {
            return Err(Error::bad_argument(format!("cannot read the Dockerfile: {NotText}")));
        }
        Dockerfile::parse(&text).map_err(Error::bad_argument)
    }
}

fn read_dockerfile(source: impl Read) -> Result<Vec<u8>> {
    input::read(source, FILE_BYTES_MAX)
        .map_err(|error| Error::bad_argument(format!("cannot read the Dockerfile: {error}")))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn dockerfile_and_dockerignore_may_start_with_a_byte_order_mark() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("Dockerfile"), "\u{feff}FROM a\r\n").unwrap();
        fs::write(directory.path().join(".dockerignore"), "\u{feff}a b\r\n").unwrap();
        let context = Context::read(directory.path().into(), Source::File(None), false).unwrap();
        assert_eq!((context.parse_dockerfile().unwrap().stages.len(), context.ignore_patterns.as_str()), (1, "a b"));
    }
}
