//! `POST /build`: builds an image from a Dockerfile with buildah.
//!
//! As in Docker, base images come from the local store if they are there.
//!
//! buildah is the only external program that skep delegates work to; it runs the build steps in skep's containers. Each
//! build has its own directory, removed once the image is loaded. The next build removes what a killed build left.
//! Layers are cached for later builds.

mod cache;
mod cancel;
mod ignore_file;
mod instructions;
mod logins;
mod steps;
mod version;

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

pub use skep_buildkit::BuildImage;
use skep_common::files::{FileLock, make_directory};
use skep_image::{Environment, ImageId, NoProgress, Platform, PullError, Reference, Registries, SavedImage};
use skep_runtime::kernel::remove_with_mounts;
use skep_runtime::{Roots, Runtime};

use self::cache::Cache;
use self::logins::AuthFile;
use self::steps::StepContainers;
use self::version::Version;
use super::compressed::decompress_archive;
use super::{LoadImages, PlatformChoice};
use crate::ErrorKind;
use crate::engine::Engine;
use crate::error::{Error, Result};

const BUILDAH: &str = "buildah";
/// The Docker flags that are passed to buildah, where they have the same name and meaning.
const OPTIONS: [&str; 23] = [
    "add-host",
    "build-arg",
    "build-context",
    "cache-from",
    "cache-to",
    "cpu-period",
    "cpu-quota",
    "cpu-shares",
    "cpuset-cpus",
    "cpuset-mems",
    "file",
    "isolation",
    "label",
    "memory",
    "memory-swap",
    "network",
    "platform",
    "secret",
    "security-opt",
    "shm-size",
    "ssh",
    "target",
    "ulimit",
];
/// The registry configuration that makes buildah resolve image names without a registry to Docker Hub, as the rest of skep does.
const SHORT_NAMES: &str = "unqualified-search-registries = [\"docker.io\"]\nshort-name-mode = \"disabled\"\n";
const REGISTRIES_CONF_DIR: &str = "/etc/containers/registries.conf.d";

/// The build's input and output streams.
#[derive(Debug)]
pub struct BuildStreams {
    /// The input to read for the argument `-`.
    pub input: Stdio,
    /// Progress output.
    pub output: Stdio,
    /// Error output.
    pub errors: Stdio,
    /// A cancellation descriptor. The build is killed when its other end is closed.
    pub wanted: Option<OwnedFd>,
}

impl Engine {
    /// Builds an image. Blocks.
    ///
    /// # Errors
    /// [`ErrorKind::NotSupported`] if buildah is not installed, or [`ErrorKind::BadArgument`] for a flag that buildah does not support. If
    /// the build itself fails, the reason is written to `errors`.
    pub fn build_image(&self, request: &BuildImage, streams: BuildStreams) -> Result<ImageId> {
        let runtime = self.runtime()?;
        let build_dir = BuildDir::create(self.roots())?;
        self.build_image_in_dir(build_dir, &runtime, request, streams)
    }

    /// Builds an image from a plain or compressed context archive that includes the Dockerfile. Blocks.
    ///
    /// # Errors
    /// Same errors as [`Self::build_image`], or the archive cannot be read or has no Dockerfile.
    pub fn build_archive(
        &self,
        request: &BuildImage,
        archive: &mut dyn Read,
        streams: BuildStreams,
    ) -> Result<ImageId> {
        let runtime = self.runtime()?;
        let build_dir = BuildDir::create(self.roots())?;
        let request = build_dir.unpack_build_context(request, archive)?;
        self.build_image_in_dir(build_dir, &runtime, &request, streams)
    }

    fn build_image_in_dir(
        &self,
        mut build_dir: BuildDir,
        runtime: &Runtime,
        request: &BuildImage,
        streams: BuildStreams,
    ) -> Result<ImageId> {
        let is_custom_network =
            |name: &&str| runtime.net().networks().get(name).is_ok_and(|network| !network.is_predefined());
        if let Some(network) = request.values("network").find(is_custom_network) {
            let message =
                format!("build steps cannot join the network {network}: use --network host and a published port");
            return Err(Error::new(ErrorKind::NotSupported, message));
        }
        instructions::reject_unknown(request)?;
        build_dir.logins = request.logins.as_deref().map(AuthFile::create).transpose()?;
        let mut request = request.clone();
        if !request.pull && build_dir.import_base_images(runtime, &request)? {
            // With any --platform, buildah prefers a registry's image to the local one of the same name.
            let native_platform = Platform { variant: None, ..Platform::host() }.to_string();
            request.options.retain(|(name, value)| name != "platform" || *value != native_platform);
        }
        let id = build_dir.run_buildah_build(&request, streams)?;
        let archive = build_dir.directory.join("image.tar");
        build_dir.export_image_archive(&id, &archive, request.tags.first())?;
        let file = File::open(&archive).map_err(Error::file("open", &archive))?;
        let loaded_images = self.load_images(&LoadImages::default(), file, &NoProgress)?;
        let image =
            loaded_images.first().ok_or_else(|| Error::new(ErrorKind::Internal, "buildah produced no image"))?;
        for tag in request.tags.iter().skip(1) {
            runtime.images().tag(&image.id.to_string(), tag)?;
        }
        Ok(image.id)
    }
}

/// The directory of one build.
struct BuildDir {
    directory: PathBuf,
    steps: StepContainers,
    cache: Cache,
    /// The request's registry credentials, if any.
    logins: Option<AuthFile>,
    _locks: [FileLock; 2],
}

impl BuildDir {
    /// Creates a build directory and removes those of builds that have ended.
    fn create(roots: &Roots) -> Result<BuildDir> {
        let build_cache = Cache::new(roots);
        let parent = &roots.root.join("builds");
        make_directory(parent)?;
        // Ensures that a new directory is locked before the next build scans for stale ones.
        let _create_lock = FileLock::exclusive(&parent.join("lock"))?;
        for entry in fs::read_dir(parent).map_err(Error::file("list", parent))?.flatten() {
            let path = entry.path();
            if path.is_dir() && !FileLock::may_be_held(&path.join("lock")) {
                StepContainers::for_build(roots, &path).delete_all();
                remove_directory_or_warn(&path);
            }
        }
        let directory = tempfile::tempdir_in(parent).map_err(Error::file("create a directory in", parent))?.keep();
        let locks = [FileLock::exclusive(&directory.join("lock"))?, build_cache.lock_shared()?];
        let build_dir = BuildDir {
            steps: StepContainers::for_build(roots, &directory),
            directory,
            cache: build_cache,
            logins: None,
            _locks: locks,
        };
        build_dir.write_registries_config()?;
        Ok(build_dir)
    }

    /// Writes the host's registry configuration, plus the rule for resolving short names.
    fn write_registries_config(&self) -> Result<()> {
        let directory = self.directory.join("registries");
        fs::create_dir(&directory).map_err(Error::file("create", &directory))?;
        for entry in fs::read_dir(REGISTRIES_CONF_DIR).into_iter().flatten().flatten() {
            let link = directory.join(entry.file_name());
            std::os::unix::fs::symlink(entry.path(), &link).map_err(Error::file("create link", &link))?;
        }
        let registries = Registries::for_environment(&Environment::default()).map_err(PullError::Registries)?;
        // Among the registry configuration files, the last one in name order takes precedence.
        let path = directory.join("zz-skep.conf");
        fs::write(&path, format!("{SHORT_NAMES}{}", registries.docker_settings_as_conf()))
            .map_err(Error::file("write", &path))
    }

    /// Unpacks the build context; returns the request with the unpacked paths. The request cannot reach other files of
    /// the host.
    fn unpack_build_context(&self, request: &BuildImage, archive: &mut dyn Read) -> Result<BuildImage> {
        let context = self.directory.join("context");
        fs::create_dir(&context).map_err(Error::file("create", &context))?;
        let context = fs::canonicalize(&context).map_err(Error::file("find", &context))?;
        let read_error = |error: io::Error| Error::bad_argument(format!("cannot read the build context: {error}"));
        let name = context.display().to_string();
        let mut files = decompress_archive(&mut *archive).map_err(read_error)?;
        skep_runtime::unpack_to_host_path(&name, true, &mut files).map_err(read_error)?;
        // A compressed context's checksum follows its last file.
        io::copy(&mut files, &mut io::sink()).map_err(read_error)?;
        drop(files);
        // Drain the request body: a client disconnect is not detected while part of it is unread.
        io::copy(archive, &mut io::sink()).map_err(read_error)?;
        let dockerfile = request.values("file").next().unwrap_or("Dockerfile");
        let file = fs::canonicalize(context.join(dockerfile)).ok().filter(|file| file.starts_with(&context));
        let file =
            file.ok_or_else(|| Error::bad_argument(format!("Cannot locate specified Dockerfile: {dockerfile}")))?;
        let other_options = request.options.iter().filter(|(name, _)| name != "file").cloned();
        let options = other_options.chain([("file".to_owned(), file.display().to_string())]).collect();
        Ok(BuildImage { context: name, options, ..request.clone() })
    }

    fn buildah_command(&self) -> Command {
        let mut command = self.cache.new_buildah_command();
        command.arg("--registries-conf-dir").arg(self.directory.join("registries"));
        if let Some(auth_file) = &self.logins {
            command.env("REGISTRY_AUTH_FILE", auth_file.path());
        }
        command
    }

    /// Imports the local base images. Returns true if the Dockerfile names at least one base image and all of them are local.
    fn import_base_images(&self, runtime: &Runtime, request: &BuildImage) -> Result<bool> {
        let names = request.base_images();
        let mut are_local = !names.is_empty();
        for name in &names {
            are_local &= self.import_base_image(runtime, name, request)?;
        }
        Ok(are_local)
    }

    /// Imports a local image into buildah's storage. Returns whether a matching local image exists.
    fn import_base_image(&self, runtime: &Runtime, name: &str, request: &BuildImage) -> Result<bool> {
        let platform = PlatformChoice::read(request.values("platform").next())?;
        let Ok(name) = name.parse::<Reference>() else { return Ok(false) };
        let local_images = SavedImage::find(runtime.images(), &name.canonical()).unwrap_or_default();
        let matches_platform = local_images
            .iter()
            .all(|local_image| platform.check(&name.familiar_reference(), &local_image.image).is_ok());
        let Some(base_image) = local_images.first().filter(|_| matches_platform && name.digest().is_none()) else {
            return Ok(false);
        };
        let cached_name = cache::cached_base_image_name(&base_image.image.id);
        let tag_status =
            self.buildah_command().args(["tag", &cached_name, &name.canonical()]).stderr(Stdio::null()).status();
        if tag_status.is_ok_and(|status| status.success()) {
            return Ok(true);
        }
        let path = self.directory.join("base.tar");
        skep_image::save(runtime.images(), &local_images, File::create(&path).map_err(Error::file("create", &path))?)?;
        let mut pull_command = self.buildah_command();
        pull_command.args(["pull", "--quiet"]).arg(format!("docker-archive:{}", path.display()));
        let pull_output = pull_command.stderr(Stdio::inherit()).output();
        let id = pull_output.as_ref().map(|pull_output| String::from_utf8_lossy(&pull_output.stdout).trim().to_owned());
        let id = id.unwrap_or_default();
        check_exit_status("import of an image", pull_output.map(|pull_output| pull_output.status))?;
        fs::remove_file(&path).map_err(Error::file("remove", &path))?;
        // buildah does not resolve an archive's short names to Docker Hub.
        check_exit_status(
            "import of an image",
            self.buildah_command().args(["tag", &id, &name.canonical(), &cached_name]).status(),
        )?;
        Ok(true)
    }

    fn run_buildah_build(&self, request: &BuildImage, streams: BuildStreams) -> Result<String> {
        let id = self.directory.join("id");
        let mut command = self.buildah_command();
        command.args(buildah_arguments(request, Version::detect_installed()?)?).arg("--iidfile").arg(&id);
        if let Some(runtime_binary) = &request.runtime {
            command.args(self.steps.runtime_flags(runtime_binary, &self.directory)?);
        }
        if let Some(ignore_patterns) = ignore_file::normalised_ignore_patterns(request) {
            let path = self.directory.join("ignore");
            fs::write(&path, ignore_patterns).map_err(Error::file("write", &path))?;
            command.arg("--ignorefile").arg(path);
        }
        command.arg("--").arg(&request.context);
        command.stdin(streams.input).stdout(streams.output).stderr(streams.errors);
        check_exit_status("build", cancel::run_cancellable_command(&mut command, streams.wanted.as_ref()))?;
        fs::read_to_string(&id).map_err(Error::file("read", &id))
    }

    fn export_image_archive(&self, id: &str, archive: &Path, name: Option<&Reference>) -> Result<()> {
        let mut command = self.buildah_command();
        // Skip compression: the archive is unpacked immediately.
        command.args(["push", "--quiet", "--disable-compression", id]);
        command.arg(archive_destination(archive, name));
        check_exit_status("export of the image", command.stdin(Stdio::null()).stdout(Stdio::null()).status())
    }
}

impl Drop for BuildDir {
    fn drop(&mut self) {
        self.steps.delete_all();
        remove_directory_or_warn(&self.directory);
    }
}

/// Buildah's output destination, including the image name. An image loaded without a name could be pruned before it is
/// tagged.
fn archive_destination(archive: &Path, name: Option<&Reference>) -> String {
    let name = name.map(|name| format!(":{}:{}", name.name(), name.tag().unwrap_or("latest")));
    format!("docker-archive:{}{}", archive.display(), name.unwrap_or_default())
}

fn remove_directory_or_warn(directory: &Path) {
    if let Err(error) = remove_with_mounts(directory) {
        tracing::warn!(path = %directory.display(), %error, "cannot remove the build directory; the next build will retry");
    }
}

fn buildah_arguments(request: &BuildImage, version: Version) -> Result<Vec<String>> {
    // Use Docker's image format, because the OCI format has no health checks. `bud` is the command's name before buildah 1.23, and an alias
    // since.
    let mut arguments: Vec<String> = ["bud", "--format=docker", "--force-rm"].map(str::to_owned).into();
    // With `--layers`, buildah applies `--label` to the last stage even if `--target` selects another, so `--layers` is turned off when
    // both flags are given.
    let has_label_and_target = ["label", "target"].iter().all(|name| request.values(name).next().is_some());
    arguments.push(format!("--layers={}", !request.squash && !has_label_and_target));
    if request.no_cache {
        arguments.push("--no-cache".to_owned());
    }
    arguments.push(version.pull_flag(request.pull).to_owned());
    arguments.extend(version.docker_compatibility_flags().iter().map(|flag| (*flag).to_owned()));
    if request.quiet {
        arguments.push("--quiet".to_owned());
    }
    for (name, value) in &request.options {
        if !OPTIONS.contains(&name.as_str()) {
            return Err(Error::bad_argument(format!("unknown flag of a build: --{name}")));
        }
        arguments.push(format!("--{name}={value}"));
    }
    Ok(arguments)
}

fn check_exit_status(operation: &str, exit_result: io::Result<ExitStatus>) -> Result<()> {
    match exit_result {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(Error::new(ErrorKind::BadArgument, format!("the {operation} failed ({BUILDAH}: {status})"))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(Error::new(
            ErrorKind::NotSupported,
            "skep builds images with buildah, which is not installed: apt-get install buildah, or dnf install buildah",
        )),
        Err(error) => Err(Error::file("run", Path::new(BUILDAH))(error)),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn base_image_scan_does_not_consume_piped_dockerfile() {
        let (mut reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"FROM busybox").unwrap();
        drop(writer);
        let file = format!("/dev/fd/{}", reader.as_raw_fd());
        let request = BuildImage { options: vec![("file".into(), file)], ..BuildImage::default() };
        assert!(request.base_images().is_empty());
        let mut unread = String::new();
        reader.read_to_string(&mut unread).unwrap();
        assert_eq!(unread, "FROM busybox");
    }

    #[test]
    fn dockerfile_path_cannot_escape_uploaded_build_context() {
        let directory = tempfile::tempdir().unwrap();
        let source = directory.path().join("source");
        fs::create_dir(&source).unwrap();
        fs::write(source.join("Dockerfile"), "FROM scratch").unwrap();
        std::os::unix::fs::symlink("/etc/passwd", source.join("outside")).unwrap();
        let mut archive = Vec::new();
        skep_runtime::pack_host_path(&format!("{}/.", source.display()), false, &mut archive).unwrap();
        let (root, run_root) = (directory.path().join("root"), directory.path().join("run"));
        let roots = Roots { root, run_root, ..Roots::default() };
        let unpacked = |file: Option<&str>| {
            let options = file.map(|file| ("file".to_owned(), file.to_owned())).into_iter().collect();
            let build_dir = BuildDir::create(&roots).unwrap();
            let request = build_dir
                .unpack_build_context(&BuildImage { options, ..BuildImage::default() }, &mut archive.as_slice())?;
            Ok::<_, Error>(fs::read_to_string(request.values("file").next().unwrap()).unwrap())
        };
        assert_eq!(unpacked(None).unwrap(), "FROM scratch");
        assert_eq!(unpacked(Some("./Dockerfile")).unwrap(), "FROM scratch");
        for file in ["outside", "/etc/passwd", "../registries/zz-skep.conf", "none"] {
            let refused = unpacked(Some(file)).unwrap_err().to_string();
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
        let roots = Roots { root: data.path().join("root"), run_root: data.path().join("run"), ..Roots::default() };
        let unpack = |mut archive: &[u8]| {
            BuildDir::create(&roots).unwrap().unpack_build_context(&BuildImage::default(), &mut archive).map(drop)
        };
        unpack(&archive).unwrap();
        let checksum_offset = archive.len() - 8;
        archive[checksum_offset] ^= 1;
        let error = unpack(&archive).unwrap_err().to_string();
        assert!(error.starts_with("cannot read the build context"), "{error}");
    }

    #[test]
    fn build_export_destination_includes_image_name() {
        let archive = Path::new("/a/image.tar");
        let name = "team/made".parse().unwrap();
        assert_eq!(archive_destination(archive, Some(&name)), "docker-archive:/a/image.tar:docker.io/team/made:latest");
        assert_eq!(archive_destination(archive, None), "docker-archive:/a/image.tar");
    }

    #[test]
    fn only_docker_build_options_are_passed_to_buildah() {
        let with_option =
            |name: &str| BuildImage { options: vec![(name.into(), "a b".into())], ..BuildImage::default() };
        let args = buildah_arguments(&with_option("label"), Version(1, 28)).unwrap();
        assert_eq!(args.last().unwrap(), "--label=a b");
        assert!(
            buildah_arguments(&with_option("volume"), Version(1, 28)).unwrap_err().to_string().contains("--volume")
        );
    }
}
