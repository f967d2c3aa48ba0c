//! The SSH agents of a build. For the key files of `--ssh`, OpenSSH's agent runs while the build does.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::error::{Error, Result};

/// Starts an agent with the keys in its arguments, prints its socket, and stops it when standard input closes. So the agent does not
/// outlive a killed build.
const AGENT_SCRIPT: &str = r#"settings=$(ssh-agent -s) || exit
eval "$settings" >/dev/null
trap 'kill "$SSH_AGENT_PID"' EXIT
trap exit HUP INT TERM
ssh-add -q -- "$@" && echo "$SSH_AUTH_SOCK" && read -r _"#;

pub(super) struct Agents {
    /// The socket of each agent, by ID.
    pub(super) sockets: BTreeMap<String, PathBuf>,
    started: Vec<Child>,
}

impl Agents {
    pub(super) fn start(sources: BTreeMap<String, Vec<PathBuf>>) -> Result<Self> {
        let mut agents = Self { sockets: BTreeMap::new(), started: Vec::new() };
        for (id, paths) in sources {
            let socket = match paths.as_slice() {
                [path] if path.metadata().map_err(Error::file("read", path))?.file_type().is_socket() => path.clone(),
                keys => agents.start_with_keys(keys).map_err(|error| error.because(format!("invalid --ssh {id}")))?,
            };
            agents.sockets.insert(id, socket);
        }
        Ok(agents)
    }

    fn start_with_keys(&mut self, keys: &[PathBuf]) -> Result<PathBuf> {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", AGENT_SCRIPT, "sh"]).args(keys).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().map_err(Error::file("run", Path::new("/bin/sh")))?;
        let socket = child.stdout.take().and_then(|output| BufReader::new(output).lines().next()?.ok());
        self.started.push(child);
        socket
            .map(PathBuf::from)
            .ok_or_else(|| Error::bad_argument("OpenSSH's ssh-agent and ssh-add cannot load the keys"))
    }
}

impl Drop for Agents {
    fn drop(&mut self) {
        // `wait` closes the child's standard input first.
        self.started.iter_mut().for_each(|child| _ = child.wait());
    }
}
