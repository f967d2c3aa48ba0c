//! `skep api` on a node, and the Docker clients that use it as their daemon.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::lab::Node;
use crate::program::{self, Finished};
use crate::wait::try_until;

/// The client of Debian's docker.io.
const DEBIANS: &str = "/usr/bin/docker";
/// The `PATH` of a node's clients.
const PATH: &str = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Docker's Engine API on a node, served until this is dropped.
pub struct Api {
    /// The socket that clients connect to.
    pub socket: PathBuf,
    /// `$HOME` of the clients.
    pub home: PathBuf,
    /// Docker's client that [`Self::docker`] runs.
    pub client: PathBuf,
    node: Node,
    server: Child,
}

impl Api {
    /// Serves the API of `node` at a socket called `name`.
    ///
    /// # Errors
    /// The API server cannot be started, or does not respond.
    pub fn serve(node: &Node, name: &str) -> Result<Self> {
        Self::serve_with(node, name, &[], &[])
    }

    /// Like `serve`, with extra arguments and environment variables for the server.
    ///
    /// # Errors
    /// The same errors as [`Self::serve`].
    pub fn serve_with(node: &Node, name: &str, argv: &[&str], environment: &[(&str, &str)]) -> Result<Self> {
        let socket = node.run_root.join(format!("{name}.sock"));
        let home = node.home.join(name);
        fs::create_dir_all(&home)?;
        let log = File::create(node.run_root.join(format!("{name}.log")))?;
        let listen = format!("unix://{}", socket.display());
        let mut command = node.command(&[&["api", "--listen", &listen], argv].concat());
        command.env("PATH", PATH).envs(environment.iter().copied()).stdout(log.try_clone()?).stderr(log);
        let server = command.spawn().context("cannot start skep api")?;
        let api = Self { socket, home, client: PathBuf::from(DEBIANS), node: node.clone(), server };
        try_until(Duration::from_secs(20), &mut || UnixStream::connect(&api.socket).map_err(|error| error.to_string()))
            .map_err(|reason| anyhow!("skep api answers nobody: {reason}\n{}", node.diagnosis()))?;
        Ok(api)
    }

    /// A command that runs `program` on the node, with an environment that only points to the Docker daemon.
    #[must_use]
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = self.node.namespace.command();
        command
            .arg(program)
            .env_clear()
            .env("PATH", PATH)
            .env("HOME", &self.home)
            .env("TERM", "xterm")
            .env("LANG", "C.UTF-8")
            .env("DOCKER_HOST", format!("unix://{}", self.socket.display()))
            .stdin(Stdio::null());
        command
    }

    /// Debian's docker CLI and, in `make test-all`, the current one.
    #[must_use]
    pub fn clients() -> Vec<PathBuf> {
        [PathBuf::from(DEBIANS)].into_iter().chain(is_test_all().then(|| newest("docker"))).collect()
    }

    /// The current docker CLI, with the plugin by which it speaks to BuildKit.
    ///
    /// # Errors
    /// The buildx plugin cannot be installed for the Docker client.
    pub fn builder(&self) -> Result<PathBuf> {
        let (docker, buildx) = (newest("docker"), newest("docker-buildx"));
        let plugins = self.home.join(".docker/cli-plugins");
        fs::create_dir_all(&plugins)?;
        symlink(buildx, plugins.join("docker-buildx"))?;
        Ok(docker)
    }

    /// Runs Docker's client with `arguments` to completion.
    ///
    /// # Panics
    /// When it cannot be started or does not end.
    #[track_caller]
    pub fn docker(&self, arguments: &[&str]) -> Finished {
        finish(self.command(&self.client).args(arguments))
    }

    /// The server's PID.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.server.id()
    }
}

impl Drop for Api {
    fn drop(&mut self) {
        let pid = i32::try_from(self.server.id()).map(Pid::from_raw);
        pid.map(|pid| kill(pid, Signal::SIGTERM)).ok();
        let ended = try_until(Duration::from_secs(20), &mut || match self.server.try_wait() {
            Ok(Some(_)) => Ok(()),
            remaining => Err(format!("{remaining:?}")),
        });
        if ended.is_err() {
            self.server.kill().ok();
            self.server.wait().ok();
            assert!(std::thread::panicking(), "skep api does not end when it is told to");
        }
    }
}

/// Runs a client to completion, for at most two minutes.
///
/// # Panics
/// When it cannot be started or takes longer.
#[track_caller]
pub fn finish(command: &mut Command) -> Finished {
    match program::start(command).and_then(|running| running.finish(Duration::from_secs(120))) {
        Ok(finished) => finished,
        Err(error) => panic!("{error:#}"),
    }
}

/// The path of a client that `make deps` installed below the target directory.
///
/// # Errors
/// The client is not installed.
pub fn client(path: &str) -> Result<PathBuf> {
    let found = crate::skep::target().join("clients").join(path);
    if !found.exists() {
        bail!("{} is missing: `make test-all` installs it", found.display());
    }
    // Do not resolve symlinks: a Python virtual environment is located by the path used to invoke it.
    Ok(std::path::absolute(found)?)
}

/// Whether this is `make test-all`, in which tests of Docker's clients use the current versions as well as Debian's.
#[must_use]
pub fn is_test_all() -> bool {
    std::env::var_os("SKEP_TEST_ALL").is_some()
}

/// The current version of a client, from conda-forge.
///
/// # Panics
/// When it is missing.
#[must_use]
#[track_caller]
pub fn newest(name: &str) -> PathBuf {
    client(&format!("conda/bin/{name}")).unwrap_or_else(|missing| panic!("{missing:#}"))
}

/// A file of `tests/clients`.
#[must_use]
pub fn script(name: &str) -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/clients")).join(name)
}
