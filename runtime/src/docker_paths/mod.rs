//! Bind mounts of Docker's well-known host paths: its API socket, and its directories of volumes and container logs.
//!
//! If a container bind-mounts a Docker path such as `/var/run/docker.sock`, skep mounts its equivalent instead, unless Docker itself is
//! using the path. The container's stored configuration still shows the requested path.

pub(crate) mod activator;
pub(crate) mod installed_api;

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use skep_common::id_map::in_user_namespace;

use crate::records::roots::Roots;

const DOCKER_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
const DOCKER_ROOT: &str = "/var/lib/docker";

/// The actual source of a bind mount, after Docker's well-known paths (such as its API socket) have been redirected to skep's equivalents.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// The container's own API socket.
    ApiSocket,
    /// A path below skep's root.
    Data(PathBuf),
    /// The host path, exactly as requested.
    Host,
}

impl Roots {
    pub(crate) fn resolve_bind_source(&self, source: &Path, read_only: bool) -> Source {
        if self.is_api_socket(source) {
            return Source::ApiSocket;
        }
        let is_unused = || !source.exists() || fs::read_dir(source).is_ok_and(|mut entries| entries.next().is_none());
        match self.translate_docker_data_path(source, read_only) {
            Some(path) if is_unused() && path.exists() => Source::Data(path),
            _ => Source::Host,
        }
    }

    /// Returns a warning for a bind mount of a well-known Docker path, such as `docker.sock`, in two cases. Either Docker still uses the
    /// path, so the container would reach Docker instead of skep, or skep's API is mounted in place of a stopped program's socket.
    #[must_use]
    pub fn docker_path_warning(&self, source: &Path, read_only: bool) -> Option<String> {
        match self.resolve_bind_source(source, read_only) {
            Source::ApiSocket => return self.replaced_socket_warning(source),
            Source::Host if !in_user_namespace() => {}
            _ => return None,
        }
        let (problem, skep_path) = match self.translate_docker_data_path(source, read_only) {
            Some(skep_path) if skep_path.exists() && skep_path != source => {
                ("holds Docker's data, not skep's", skep_path)
            }
            None if is_docker_socket(source) => ("belongs to another daemon on this host", self.api_socket()),
            _ => return None,
        };
        Some(format!(
            "{} {problem}, and is mounted as it is. To use skep, mount {} instead.",
            source.display(),
            skep_path.display()
        ))
    }

    /// The warning for a `source` that resolves to skep's API socket in place of a stopped program's socket. That program may be a proxy
    /// that allows less than the API does.
    fn replaced_socket_warning(&self, source: &Path) -> Option<String> {
        let is_socket = fs::metadata(source).is_ok_and(|stat| stat.file_type().is_socket());
        (is_socket && !self.is_skep_socket(source)).then(|| {
            format!(
                "{} is the socket of a program that is not running, so the container gets skep's unrestricted API instead. \
                 If Docker has left it, remove it. If it is a filtering proxy's, give that proxy another path.",
                source.display()
            )
        })
    }

    fn api_socket(&self) -> PathBuf {
        self.run_root.join("docker.sock")
    }

    fn is_api_socket(&self, source: &Path) -> bool {
        // Rootless mode has no API.
        if source.extension().is_none_or(|extension| extension != "sock") || in_user_namespace() {
            return false;
        }
        self.is_skep_socket(source) || (is_docker_socket(source) && has_no_listener(source))
    }

    fn is_skep_socket(&self, source: &Path) -> bool {
        // `skep api` lists the sockets of its `--listen` flags in this file.
        let listed_sockets = fs::read_to_string(self.run_root.join("docker-sockets")).unwrap_or_default();
        let skep_sockets: Vec<PathBuf> = listed_sockets.lines().map(PathBuf::from).chain([self.api_socket()]).collect();
        let path_variants = [Some(source.to_owned()), fs::read_link(source).ok(), fs::canonicalize(source).ok()];
        path_variants.into_iter().flatten().any(|path| skep_sockets.contains(&path))
    }

    /// Maps a path in Docker's data directory to skep's equivalent. The data directory itself is mapped only if it is mounted read-only, so
    /// that a nested dockerd cannot take over skep's data.
    fn translate_docker_data_path(&self, source: &Path, read_only: bool) -> Option<PathBuf> {
        let relative_path = source
            .strip_prefix(DOCKER_ROOT)
            .ok()
            .filter(|relative_path| relative_path.iter().all(|part| part != ".."))?;
        let has_same_layout = relative_path.starts_with("volumes") || relative_path.starts_with("containers");
        (has_same_layout || (read_only && relative_path == Path::new(""))).then(|| self.root.join(relative_path))
    }
}

/// Whether nothing listens on the socket. Unrelated connection failures, such as a denial by a security module, do not show that the socket
/// is unused.
fn has_no_listener(socket: &Path) -> bool {
    UnixStream::connect(socket)
        .is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused))
}

fn is_docker_socket(source: &Path) -> bool {
    DOCKER_SOCKETS.iter().any(|socket| source == Path::new(socket))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_data_paths_are_translated_only_where_the_layout_matches() {
        let roots = Roots { root: "/skep".into(), ..Roots::default() };
        let translated = |source: &str, read_only| roots.translate_docker_data_path(Path::new(source), read_only);
        assert_eq!(translated("/var/lib/docker/volumes/a/_data", false), Some("/skep/volumes/a/_data".into()));
        assert_eq!(translated("/var/lib/docker/containers/", false), Some("/skep/containers".into()));
        assert_eq!(translated("/var/lib/docker", true), Some("/skep".into()));
        for other in ["/var/lib/docker", "/var/lib/docker/overlay2", "/var/lib/docker/volumes/../x", "/var/lib/dockerx"]
        {
            assert_eq!(translated(other, false), None, "{other}");
        }
    }
}
