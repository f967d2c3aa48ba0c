//! Locates the build context and the Dockerfile, and produces the frontend attributes that point BuildKit at them.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use skep_builder::BuildImage;
use skep_common::compression::{Compression, is_plain_tar, read_prefix};
use skep_common::error::{Error, Result};
use skep_common::input::{self, FILE_BYTES_MAX};
use skep_image::Digest;

use super::directory::Directory;

/// BuildKit's names for the context directory and the Dockerfile's directory.
const CONTEXT: &str = "context";
const DOCKERFILE: &str = "dockerfile";
/// The argument that means stdin.
const STDIN_ARG: &str = "-";
/// The URL from which BuildKit fetches a context that the session uploads as one stream.
const UPLOAD: &str = "http://buildkit-session/context";

/// The files to send, and the frontend attributes that describe them.
#[derive(Default)]
pub(crate) struct BuildInputs {
    pub attributes: Vec<(String, String)>,
    pub directories: BTreeMap<String, Directory>,
    pub upload: Option<Box<dyn Read + Send>>,
    /// The session's shared key: equal for builds of the same directory, so that BuildKit reuses the files it has
    /// cached.
    pub shared: String,
}

impl BuildInputs {
    /// Locates the inputs of a build request. `input` is read for the argument `-`.
    pub(crate) fn from_request(request: &BuildImage, input: Box<dyn Read + Send>) -> Result<Self> {
        let mut build_inputs = Self::default();
        let file = request.values("file").last();
        match (request.context.as_str(), file) {
            (STDIN_ARG, Some(STDIN_ARG)) => {
                return Err(Error::bad_argument("can't use stdin for both build context and dockerfile"));
            }
            (STDIN_ARG, file) => build_inputs.use_stdin_context(input, file)?,
            (context, file) if Path::new(context).is_dir() => {
                let path = std::path::absolute(context).map_err(Error::file("find", context.as_ref()))?;
                build_inputs.shared = Digest::of(path.as_os_str().as_encoded_bytes()).hex();
                match file {
                    Some(STDIN_ARG) => build_inputs.read_dockerfile_from(input)?,
                    Some(file) => build_inputs.use_named_dockerfile(context.as_ref(), file)?,
                    None => build_inputs.use_default_dockerfile(context.as_ref()),
                }
                build_inputs.directories.insert(CONTEXT.to_owned(), Directory::Here(path));
            }
            (context, file) if is_remote_context(context) => {
                build_inputs.add_frontend_attribute(CONTEXT, context);
                match file {
                    Some(STDIN_ARG) => build_inputs.read_dockerfile_from(input)?,
                    Some(file) => build_inputs.add_frontend_attribute("filename", file),
                    None => {}
                }
            }
            (context, _) => {
                return Err(Error::bad_argument(format!("unable to prepare context: path {context:?} not found")));
            }
        }
        request.values("build-context").try_for_each(|spec| build_inputs.add_named_context(spec))?;
        Ok(build_inputs)
    }

    fn add_frontend_attribute(&mut self, name: impl Into<String>, value: impl Into<String>) {
        self.attributes.push((name.into(), value.into()));
    }

    /// Uses stdin either as a context archive or as a Dockerfile without a context, depending on its first bytes.
    fn use_stdin_context(&mut self, mut input: Box<dyn Read + Send>, file: Option<&str>) -> Result<()> {
        let prefix = read_prefix(&mut input).map_err(Error::pipe)?;
        let is_archive = is_plain_tar(&prefix) || Compression::detect(&prefix).is_some();
        let input = Box::new(io::Cursor::new(prefix).chain(input));
        if !is_archive {
            if file.is_some() {
                return Err(Error::bad_argument("both stdin and --file provide a Dockerfile: use only one"));
            }
            self.directories.insert(CONTEXT.to_owned(), Directory::Made(BTreeMap::new()));
            return self.read_dockerfile_from(input);
        }
        self.add_frontend_attribute(CONTEXT, UPLOAD);
        if let Some(file) = file {
            self.add_frontend_attribute("filename", file);
        }
        self.upload = Some(input);
        Ok(())
    }

    fn read_dockerfile_from(&mut self, source: impl Read) -> Result<()> {
        let text = input::read(source, FILE_BYTES_MAX)
            .map_err(|error| Error::bad_argument(format!("cannot read the Dockerfile: {error}")))?;
        let files = BTreeMap::from([("Dockerfile".to_owned(), text)]);
        self.directories.insert(DOCKERFILE.to_owned(), Directory::Made(files));
        // `dockerfilekey` is needed even when the build context is remote.
        self.add_frontend_attribute("dockerfilekey", DOCKERFILE);
        Ok(())
    }

    fn use_named_dockerfile(&mut self, context: &Path, file: &str) -> Result<()> {
        let candidate_paths = [PathBuf::from(file), context.join(file)];
        let dockerfile_path = candidate_paths.iter().find(|path| path.is_file());
        let dockerfile_path = dockerfile_path
            .ok_or_else(|| Error::bad_argument(format!("there is no Dockerfile at {file}: correct --file")))?;
        let name = dockerfile_path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let dockerfile = input::read_file(dockerfile_path).map_err(Error::file("read", dockerfile_path))?;
        let mut contents_by_name = BTreeMap::from([(name.clone(), dockerfile)]);
        // Send only the Dockerfile and its ignore file, not the rest of their directory.
        let ignore_file = format!("{name}.dockerignore");
        let path = dockerfile_path.with_file_name(&ignore_file);
        if path.is_file() {
            contents_by_name.insert(ignore_file, input::read_file(&path).map_err(Error::file("read", &path))?);
        }
        self.directories.insert(DOCKERFILE.to_owned(), Directory::Made(contents_by_name));
        self.add_frontend_attribute("filename", name);
        Ok(())
    }

    /// Selects the context's default Dockerfile. Also accepts the name `Containerfile`.
    fn use_default_dockerfile(&mut self, context: &Path) {
        self.directories.insert(DOCKERFILE.to_owned(), Directory::Here(context.to_owned()));
        if !context.join("Dockerfile").exists() && context.join("Containerfile").exists() {
            self.add_frontend_attribute("filename", "Containerfile");
        }
    }

    /// Adds a named context, given as `NAME=LOCATION`.
    fn add_named_context(&mut self, spec: &str) -> Result<()> {
        let invalid_error = || Error::bad_argument(format!("invalid context value: {spec}, expected key=value"));
        let (name, location) = spec.split_once('=').ok_or_else(invalid_error)?;
        self.add_frontend_attribute("frontend.caps", "moby.buildkit.frontend.contexts+forward");
        if is_remote_context(location) {
            self.add_frontend_attribute(format!("context:{name}"), location);
            return Ok(());
        }
        if !Path::new(location).is_dir() {
            return Err(Error::bad_argument(format!(
                "failed to get build context {name}: there is no directory {location}"
            )));
        }
        // The `named-` prefix avoids a clash with the names of the build's context and Dockerfile directories.
        let key = format!("named-{name}");
        self.add_frontend_attribute(format!("context:{name}"), format!("local:{key}"));
        self.directories.insert(key, Directory::Here(location.into()));
        Ok(())
    }
}

/// Whether BuildKit fetches the context itself: a file URL, a repository URL or an image.
fn is_remote_context(location: &str) -> bool {
    location.contains("://") || ["git@", "github.com/", "target:"].iter().any(|prefix| location.starts_with(prefix))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;

    use skep_builder::patterns::FileFilter;

    use super::*;

    fn inputs(context: &str, options: &[(&str, &str)], input: &[u8]) -> Result<BuildInputs> {
        let options = options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let request = BuildImage { context: context.to_owned(), options, ..BuildImage::default() };
        BuildInputs::from_request(&request, Box::new(io::Cursor::new(input.to_vec())))
    }

    fn frontend_option(inputs: &BuildInputs, name: &str) -> Option<String> {
        inputs.attributes.iter().find(|(key, _)| key == name).map(|(_, value)| value.clone())
    }

    fn dockerfile(inputs: &BuildInputs) -> String {
        let mut text = String::new();
        let name = frontend_option(inputs, "filename").unwrap_or_else(|| "Dockerfile".to_owned());
        inputs.directories[DOCKERFILE].open(&name).unwrap().read_to_string(&mut text).unwrap();
        text
    }

    #[test]
    fn dockerfile_is_read_from_context_file_option_or_stdin() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().to_str().unwrap();
        fs::write(directory.path().join("Containerfile"), "FROM a").unwrap();
        fs::create_dir(directory.path().join("sub")).unwrap();
        fs::write(directory.path().join("sub/other"), "FROM b").unwrap();
        assert_eq!(dockerfile(&inputs(path, &[], b"").unwrap()), "FROM a");
        fs::write(directory.path().join("sub/other.dockerignore"), "*").unwrap();
        fs::write(directory.path().join("sub/secret"), "x").unwrap();
        let explicit = inputs(path, &[("file", "sub/other")], b"").unwrap();
        let sent = explicit.directories[DOCKERFILE].list_matching_files(&FileFilter::default()).unwrap();
        assert_eq!(sent.iter().map(|file| file.path.as_str()).collect::<Vec<_>>(), ["other", "other.dockerignore"]);
        assert_eq!(dockerfile(&explicit), "FROM b");
        assert_eq!(dockerfile(&inputs(path, &[("file", "-")], b"FROM c").unwrap()), "FROM c");
        let piped = inputs("-", &[], b"FROM d").unwrap();
        assert_eq!((dockerfile(&piped).as_str(), piped.upload.is_none()), ("FROM d", true));
        assert!(inputs(path, &[("file", "none")], b"").is_err() && inputs("/nowhere", &[], b"").is_err());
    }

    #[test]
    fn archive_remote_and_named_build_contexts_are_passed_to_buildkit() {
        let archive = inputs("-", &[("file", "x/Dockerfile")], b"\x1f\x8b rest").unwrap();
        assert_eq!((frontend_option(&archive, CONTEXT).as_deref(), archive.directories.len()), (Some(UPLOAD), 0));
        let mut sent = Vec::new();
        archive.upload.unwrap().read_to_end(&mut sent).unwrap();
        assert_eq!(sent, b"\x1f\x8b rest");
        let remote =
            inputs("https://example.org/x.git#main", &[("build-context", "base=docker-image://a")], b"").unwrap();
        assert_eq!(frontend_option(&remote, CONTEXT).as_deref(), Some("https://example.org/x.git#main"));
        assert_eq!(frontend_option(&remote, "context:base").as_deref(), Some("docker-image://a"));
        let with_docs = inputs("git@example.org:x", &[("build-context", "docs=/tmp")], b"").unwrap();
        assert_eq!(frontend_option(&with_docs, "context:docs").as_deref(), Some("local:named-docs"));
        assert!(with_docs.directories.contains_key("named-docs"));
    }
}
