//! The files of an installation: which they are, and writing and removing them.
//!
//! A manifest below the prefix lists the installed files, so that an upgrade removes the previous version's files. A file is added to the
//! manifest before it is written, and each file is replaced by a rename.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap_complete::Shell;
use skep_common::files::{self, Durability};
use skep_engine::installation::release;

use super::{kernel, systemd, warn_if_step_failed};
use crate::commands::{completion, man};
use crate::context;

pub(super) const LOCAL_PREFIX: &str = "/usr/local";
const PACKAGE_PREFIX: &str = "/usr";
const BINARY: &str = "bin/skep";
const DOCUMENTS: &str = "share/doc/skep";
const DOCKER_TMPFILES: &str = "lib/tmpfiles.d/skep-docker.conf";
const DOCKER_SOCKET: &str = "/run/docker.sock";
const API_SOCKET: &str = "/run/skep/docker.sock";

/// Where skep is installed.
pub(crate) struct Layout {
    /// The directory that installation paths are placed under: `/`, or the value of `--destdir`.
    root: PathBuf,
    prefix: PathBuf,
}

enum Entry {
    File(Vec<u8>),
    Link(&'static str),
}

impl Layout {
    pub(crate) fn in_destdir(destdir: &Path, prefix: Option<&Path>) -> Self {
        Self { root: destdir.to_owned(), prefix: prefix.unwrap_or(Path::new(LOCAL_PREFIX)).to_owned() }
    }

    /// Determines where skep's files are installed on this host. An installed distribution package takes precedence, then `prefix`. Without
    /// either, the package prefix is used if the running binary is there, and the default prefix otherwise.
    pub(crate) fn detect_on_host(prefix: Option<&Path>) -> Result<Self> {
        let (current_exe, package_prefix) = (context::current_binary()?, Path::new(PACKAGE_PREFIX));
        let current_prefix =
            release::prefix_of(&current_exe).filter(|current_prefix| *current_prefix == package_prefix);
        let prefix =
            release::package_marker(package_prefix).exists().then_some(package_prefix).or(prefix).or(current_prefix);
        Ok(Self::in_destdir(Path::new("/"), prefix))
    }

    pub(crate) fn is_packaged(&self) -> bool {
        self.path_under_root(&release::package_marker(&self.prefix)).exists()
    }

    /// The binary's path on the installed host.
    pub(crate) fn binary_path(&self) -> PathBuf {
        self.prefix.join(BINARY)
    }

    fn path_under_root(&self, path: &Path) -> PathBuf {
        self.root.join(path.strip_prefix("/").unwrap_or(path))
    }

    pub(super) fn has_docker_aliases(&self) -> bool {
        self.path_under_root(&self.prefix.join(DOCKER_TMPFILES)).exists()
    }

    /// Writes all files. `add_docker_aliases` adds the Docker aliases, which later installations keep.
    pub(crate) fn write_files(&self, add_docker_aliases: bool) -> Result<()> {
        let (entries, old_manifest) =
            (self.files_to_install(add_docker_aliases || self.has_docker_aliases())?, self.read_manifest()?);
        for (path, entry) in &entries {
            let full_path = self.path_under_root(path);
            if let Entry::Link(target) = entry
                && fs::symlink_metadata(&full_path).is_ok()
                && !fs::read_link(&full_path).is_ok_and(|old_target| old_target == Path::new(target))
            {
                bail!(
                    "{} exists and is not skep's: remove it, or the package that owns it, first",
                    full_path.display()
                );
            }
        }
        // If the binary comes without bundled documents, keep the documents that are already installed.
        let old_doc_files = old_manifest.iter().filter(|path| path.starts_with(self.prefix.join(DOCUMENTS)));
        let mut new_manifest: BTreeSet<PathBuf> =
            entries.keys().chain(old_doc_files).cloned().chain([self.binary_path()]).collect();
        self.write_manifest(&(&old_manifest | &new_manifest))?;
        // Write the largest file first, so that nothing else changes if the disk is full.
        self.write_file_if_changed(
            &self.binary_path(),
            &fs::read("/proc/self/exe").context("cannot read this binary")?,
            0o755,
            Durability::Durable,
        )?;
        self.write_entries(&entries)?;
        new_manifest.retain(|path| self.path_under_root(path).symlink_metadata().is_ok());
        // Call `syncfs` once instead of syncing each of some hundred small files.
        let prefix = fs::File::open(self.path_under_root(&self.prefix));
        prefix
            .and_then(|prefix| Ok(rustix::fs::syncfs(prefix)?))
            .context("cannot write the installed files to the disk")?;
        old_manifest.difference(&new_manifest).try_for_each(|path| self.remove_installed_file(path))?;
        self.write_manifest(&new_manifest)
    }

    /// Writes the installation's files and symlinks. A failure to write manual pages or shell completions (under `PREFIX/share`) is only a
    /// warning when installing on this host, but an error when building a package.
    fn write_entries(&self, entries: &BTreeMap<PathBuf, Entry>) -> Result<()> {
        let mut docs_result = Ok(());
        for (path, entry) in entries {
            let write_result = match entry {
                Entry::File(content) => self.write_file_if_changed(path, content, 0o644, Durability::Volatile),
                Entry::Link(target) => self.create_symlink(path, target),
            };
            if self.root == Path::new("/") && path.starts_with(self.prefix.join("share")) {
                docs_result = docs_result.and(write_result);
            } else {
                write_result?;
            }
        }
        let fix_hint = "make their directory writable, and run `skep system install`";
        warn_if_step_failed("install all manual pages and completions", docs_result.context(fix_hint));
        Ok(())
    }

    /// Removes the files that the manifest lists. The binary is last, so that an interrupted removal can be run again.
    pub(crate) fn remove_files(&self) -> Result<()> {
        self.remove_files_except(None)
    }

    pub(super) fn remove_files_except(&self, excluded_path: Option<&Path>) -> Result<()> {
        let (manifest_paths, binary) = (self.read_manifest()?, self.binary_path());
        if manifest_paths.is_empty() {
            return Ok(());
        }
        let other_files =
            manifest_paths.iter().filter(|path| **path != binary && Some(path.as_path()) != excluded_path);
        other_files
            .chain([&release::previous_binary(&binary), &binary, &release::manifest(&self.prefix)])
            .try_for_each(|path| self.remove_installed_file(path))
    }

    /// If the Docker aliases are installed, creates the Docker socket link now. tmpfiles.d creates it at each later boot.
    pub(crate) fn link_docker_socket(&self) -> Result<()> {
        if !self.has_docker_aliases() || is_docker_socket_ours() {
            return Ok(());
        }
        remove_dead_docker_socket()?;
        symlink(API_SOCKET, DOCKER_SOCKET).with_context(|| {
            format!("stop the daemon that owns {DOCKER_SOCKET}, remove that file, and run `skep system install`")
        })
    }

    pub(crate) fn unlink_docker_socket(&self) -> Result<()> {
        Ok(if is_docker_socket_ours() { files::remove_file(Path::new(DOCKER_SOCKET)) } else { Ok(()) }?)
    }

    /// All files to install except the binary, keyed by their path on the installed host.
    fn files_to_install(&self, add_docker_aliases: bool) -> Result<BTreeMap<PathBuf, Entry>> {
        let mut entries = BTreeMap::new();
        let mut file =
            |path: &str, content: &[u8]| entries.insert(self.prefix.join(path), Entry::File(content.to_vec()));
        for (name, unit) in systemd::UNITS {
            let unit = unit.replace("@BINARY@", &self.binary_path().to_string_lossy());
            let unit = unit.replace("@RESTART_SECONDS@", &skep_engine::agent::RESTART_DELAY.as_secs().to_string());
            file(&format!("lib/systemd/system/{name}"), unit.as_bytes());
        }
        file("lib/systemd/network/00-skep.network", include_bytes!("data/skep.network"));
        file("share/skep/x-skep.schema.json", include_bytes!("../../../docs/reference/x-skep.schema.json"));
        file("lib/modules-load.d/skep.conf", kernel::MODULES.as_bytes());
        file("lib/sysctl.d/90-skep.conf", kernel::SYSCTLS.as_bytes());
        for name in ["skep"].into_iter().chain(add_docker_aliases.then_some("docker")) {
            let generate_completion = |shell| completion::generate_completion_script(shell, name);
            file(&format!("share/bash-completion/completions/{name}"), generate_completion(Shell::Bash).as_bytes());
            file(&format!("share/zsh/site-functions/_{name}"), generate_completion(Shell::Zsh).as_bytes());
            file(&format!("share/fish/vendor_completions.d/{name}.fish"), generate_completion(Shell::Fish).as_bytes());
        }
        for (name, page) in man::generate_man_pages()? {
            file(&format!("share/man/man1/{name}"), &page);
        }
        for (name, content) in read_bundled_licences()? {
            file(&format!("{DOCUMENTS}/{name}"), &content);
        }
        if add_docker_aliases {
            file(DOCKER_TMPFILES, include_bytes!("data/docker-tmpfiles.conf"));
            entries.insert(self.prefix.join("bin/docker"), Entry::Link("skep"));
        }
        // On Red Hat systems, sudo's `secure_path` lacks /usr/local/bin.
        if self.prefix == Path::new(LOCAL_PREFIX) && self.path_under_root(Path::new("/etc/redhat-release")).exists() {
            entries.insert("/usr/bin/skep".into(), Entry::Link("../local/bin/skep"));
        }
        Ok(entries)
    }

    /// Leaves an identical file untouched, so that reinstalling does not call for a restart.
    fn write_file_if_changed(&self, path: &Path, content: &[u8], mode: u32, durability: Durability) -> Result<()> {
        let path = self.path_under_root(path);
        if fs::read(&path).is_ok_and(|old_content| old_content == content) {
            return Ok(());
        }
        create_parent_directory(&path)?;
        Ok(files::replace(&path, content, mode, durability)?)
    }

    fn create_symlink(&self, path: &Path, target: &str) -> Result<()> {
        let path = self.path_under_root(path);
        create_parent_directory(&path)?;
        match symlink(target, &path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            link_result => link_result.with_context(|| format!("cannot create {}", path.display())),
        }
    }

    /// Removes an installed file and the directories that become empty, except for the standard ones.
    fn remove_installed_file(&self, path: &Path) -> Result<()> {
        files::remove_replaced(&self.path_under_root(path))?;
        let is_standard_dir =
            |directory: &Path| ["bin", "lib", "share", "share/man"].iter().any(|it| self.prefix.join(it) == directory);
        let parents = path.ancestors().skip(1).take_while(|it| it.starts_with(&self.prefix) && !is_standard_dir(it));
        parents.map(|directory| fs::remove_dir(self.path_under_root(directory))).find(Result::is_err);
        Ok(())
    }

    fn read_manifest(&self) -> Result<BTreeSet<PathBuf>> {
        let path = self.path_under_root(&release::manifest(&self.prefix));
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            read_result => read_result.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let paths: BTreeSet<PathBuf> = text.lines().map(PathBuf::from).collect();
        match paths
            .iter()
            .find(|it| !it.starts_with("/usr") || it.components().any(|part| part == Component::ParentDir))
        {
            Some(invalid_path) => {
                bail!("{} is damaged: it lists {invalid_path:?}. Delete it and install again", path.display())
            }
            None => Ok(paths),
        }
    }

    fn write_manifest(&self, installed_paths: &BTreeSet<PathBuf>) -> Result<()> {
        let text: String = installed_paths.iter().map(|path| format!("{}\n", path.display())).collect();
        self.write_file_if_changed(&release::manifest(&self.prefix), text.as_bytes(), 0o644, Durability::Durable)
    }
}

fn create_parent_directory(path: &Path) -> Result<()> {
    Ok(path.parent().map_or(Ok(()), files::make_directory_for_all)?)
}

fn is_docker_socket_ours() -> bool {
    fs::read_link(DOCKER_SOCKET).is_ok_and(|target| target == Path::new(API_SOCKET))
}

/// Removes the Docker socket left by an uninstalled engine: a socket or link without a listener, or the empty directory of a bind mount.
fn remove_dead_docker_socket() -> Result<()> {
    let path = Path::new(DOCKER_SOCKET);
    let has_no_listener =
        |error: std::io::Error| matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound);
    if path.is_dir() {
        fs::remove_dir(path).ok();
    } else if !path.is_file() && UnixStream::connect(path).is_err_and(has_no_listener) {
        files::remove_file(path)?;
    }
    Ok(())
}

/// The licence texts of the unpacked tarball, or of the installation, that this binary is part of.
fn read_bundled_licences() -> Result<Vec<(String, Vec<u8>)>> {
    let directory = context::current_binary()?.with_file_name("..").join(DOCUMENTS);
    let read_licence = |name: &str| Some((name.to_owned(), fs::read(directory.join(name)).ok()?));
    Ok(["LICENSE", "THIRD-PARTY-NOTICES"].into_iter().filter_map(read_licence).collect())
}
