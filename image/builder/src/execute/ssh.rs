//! Lets a step use an SSH agent. The step may list keys and sign, but not change the agent.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use skep_common::confined::descriptor_path;

use crate::plan::Mount;

/// The maximum message size, the same as in OpenSSH's agent.
pub const AGENT_MESSAGE_BYTES_MAX: usize = 256 << 10;
/// The allowed requests of the agent protocol (draft-miller-ssh-agent): list keys, and sign.
const ALLOWED_REQUESTS: [u8; 2] = [11, 13];
const FAILURE_RESPONSE: [u8; 5] = [0, 0, 0, 1, 5];
const CONNECTIONS_MAX: usize = 64;

/// The response to a request that a step may not make. Both have their length prefix.
#[must_use]
pub fn agent_refusal(request: &[u8]) -> Option<Vec<u8>> {
    let is_allowed = request.get(size_of::<u32>()).is_some_and(|kind| ALLOWED_REQUESTS.contains(kind));
    (!is_allowed).then(|| FAILURE_RESPONSE.to_vec())
}

/// A socket that forwards to an agent until it is dropped.
pub(super) struct Relay(Arc<UnixListener>);

impl Relay {
    /// Listens on `socket`, which gets the mount's owner and mode.
    pub(super) fn start(socket: &Path, agent: &Path, mount: &Mount) -> io::Result<Self> {
        // The whole path may be too long for a socket's address.
        let directory = File::open(socket.parent().unwrap_or(socket))?;
        let short_path = Path::new(&descriptor_path(&directory)).join(socket.file_name().unwrap_or_default());
        let listener = Arc::new(UnixListener::bind(short_path)?);
        chown(socket, Some(mount.uid), Some(mount.gid))?;
        fs::set_permissions(socket, Permissions::from_mode(mount.mode))?;
        let (relay, agent) = (Self(Arc::clone(&listener)), Arc::<PathBuf>::new(agent.to_owned()));
        thread::Builder::new().spawn(move || {
            for step in
                listener.incoming().map_while(Result::ok).filter(|_| Arc::strong_count(&agent) <= CONNECTIONS_MAX)
            {
                let agent = Arc::clone(&agent);
                // The thread ends with the step's connection. If it cannot start, that connection is closed.
                thread::Builder::new().spawn(move || forward(step, &agent)).ok();
            }
        })?;
        Ok(relay)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        // This makes accept(2) fail.
        rustix::net::shutdown(&*self.0, rustix::net::Shutdown::Both).ok();
    }
}

fn forward(mut step: UnixStream, agent: &Path) -> io::Result<()> {
    let mut agent = UnixStream::connect(agent)?;
    loop {
        let request = read_message(&mut step)?;
        let response = match agent_refusal(&request) {
            Some(refusal) => refusal,
            None => agent.write_all(&request).and_then(|()| read_message(&mut agent))?,
        };
        step.write_all(&response)?;
    }
}

/// Reads one message, including its length prefix.
fn read_message(source: &mut UnixStream) -> io::Result<Vec<u8>> {
    let mut prefix = [0; size_of::<u32>()];
    source.read_exact(&mut prefix)?;
    let length = usize::try_from(u32::from_be_bytes(prefix)).ok().filter(|length| *length <= AGENT_MESSAGE_BYTES_MAX);
    let mut body = vec![0; length.ok_or(io::ErrorKind::InvalidData)?];
    source.read_exact(&mut body)?;
    Ok([&prefix[..], &body].concat())
}
