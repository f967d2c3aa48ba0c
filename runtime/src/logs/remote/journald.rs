//! The `journald` log driver, using the native protocol: fields in one datagram, or in a memfd if they are too large.

use std::collections::BTreeMap;
use std::io::{self, IoSlice, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use serde::{Deserialize, Serialize};
use skep_common::names::short_id;

use super::connection::Connection;
use super::{Driver, Message};
use crate::logs::LogStream;
use crate::logs::attributes::ContainerInfo;

const SOCKET: &str = "/run/systemd/journal/socket";

/// The `journald` log driver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Journald {
    /// The fields common to all of a container's messages, by name.
    fields: BTreeMap<String, String>,
}

/// Journal field names consist of capitals, digits and underscores, and must not start with an underscore.
fn sanitize_field_name(name: &str) -> String {
    let name = name.to_ascii_uppercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    name.trim_start_matches('_').to_owned()
}

fn append_field(datagram: &mut Vec<u8>, name: &str, value: &str) {
    datagram.extend_from_slice(name.as_bytes());
    if value.contains('\n') {
        datagram.push(b'\n');
        datagram.extend_from_slice(&(value.len() as u64).to_le_bytes());
    } else {
        datagram.push(b'=');
    }
    datagram.extend_from_slice(value.as_bytes());
    datagram.push(b'\n');
}

impl Journald {
    pub(super) fn new(container_info: ContainerInfo<'_>, tag: String, attributes: BTreeMap<String, String>) -> Self {
        let standard_fields = [
            ("CONTAINER_ID", short_id(container_info.id)),
            ("CONTAINER_ID_FULL", container_info.id),
            ("CONTAINER_NAME", container_info.name),
            ("CONTAINER_TAG", &tag),
            ("IMAGE_NAME", container_info.image),
            ("SYSLOG_IDENTIFIER", &tag),
        ];
        let standard_fields = standard_fields.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let extra_fields = attributes.into_iter().map(|(name, value)| (sanitize_field_name(&name), value));
        Self { fields: standard_fields.into_iter().chain(extra_fields).filter(|(name, _)| !name.is_empty()).collect() }
    }

    fn encode_datagram(&self, message: &Message<'_>) -> Vec<u8> {
        let mut datagram = Vec::new();
        append_field(&mut datagram, "PRIORITY", if message.stream == LogStream::Stderr { "3" } else { "6" });
        append_field(&mut datagram, "MESSAGE", message.text);
        self.fields.iter().for_each(|(name, value)| append_field(&mut datagram, name, value));
        append_field(&mut datagram, "SYSLOG_TIMESTAMP", &message.time.to_string());
        append_field(&mut datagram, "CONTAINER_LOG_EPOCH", message.epoch);
        append_field(&mut datagram, "CONTAINER_LOG_ORDINAL", &message.number.to_string());
        if let Some(partial_line) = message.piece {
            append_field(&mut datagram, "CONTAINER_PARTIAL_ID", partial_line.id);
            append_field(&mut datagram, "CONTAINER_PARTIAL_ORDINAL", &partial_line.ordinal.to_string());
            append_field(&mut datagram, "CONTAINER_PARTIAL_LAST", &partial_line.last.to_string());
            if !partial_line.last {
                append_field(&mut datagram, "CONTAINER_PARTIAL_MESSAGE", "true");
            }
        }
        datagram
    }
}

/// Sends a message too large for a datagram as a sealed memfd.
fn send_via_memfd(socket: &UnixDatagram, content: &[u8]) -> io::Result<()> {
    let file = memfd_create(c"skep-journal", MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING)?;
    let mut file = std::fs::File::from(file);
    file.write_all(content)?;
    let seals = SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_WRITE | SealFlag::F_SEAL_SEAL;
    fcntl(&file, FcntlArg::F_ADD_SEALS(seals))?;
    let descriptors = [file.as_raw_fd()];
    let control_messages = [ControlMessage::ScmRights(&descriptors)];
    sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(&[])], &control_messages, MsgFlags::MSG_NOSIGNAL, None)?;
    Ok(())
}

impl Driver for Journald {
    fn connect(&self) -> io::Result<Connection> {
        let not_enabled_error = |_| io::Error::new(io::ErrorKind::NotFound, "journald is not enabled on this host");
        Connection::connect_unix_datagram(SOCKET.as_ref()).map_err(not_enabled_error)
    }

    fn send(&self, connection: &mut Connection, message: &Message<'_>) -> io::Result<()> {
        let datagram = self.encode_datagram(message);
        match (connection.send(&datagram), connection) {
            (Err(error), Connection::Datagrams(socket))
                if [Errno::EMSGSIZE, Errno::ENOBUFS]
                    .map(|errno| Some(errno as i32))
                    .contains(&error.raw_os_error()) =>
            {
                send_via_memfd(socket, &datagram)
            }
            (send_result, _) => send_result,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::{IoSliceMut, Read, Seek};
    use std::os::fd::RawFd;

    use nix::sys::socket::{ControlMessageOwned, recvmsg};

    use super::super::tests::{message, remote};
    use super::super::{PartialLine, Remote};
    use super::*;

    fn journald(options: &[(&str, &str)]) -> Journald {
        match remote("journald", options).unwrap() {
            Remote::Journald(journald) => journald,
            other => unreachable!("{other:?}"),
        }
    }

    #[test]
    fn journald_fields_match_docker() {
        let journald = journald(&[("labels", "com.x.team"), ("tag", "{{.Name}}")]);
        let piece = Some(PartialLine { id: "p", ordinal: 2, last: false });
        let encoded = String::from_utf8(journald.encode_datagram(&Message { piece, ..message("two") })).unwrap();
        let id = "0123456789abcdef".repeat(4);
        let expected = format!(
            "PRIORITY=6\nMESSAGE=two\nCOM_X_TEAM=a\nCONTAINER_ID=0123456789ab\nCONTAINER_ID_FULL={id}\nCONTAINER_NAME=web\n\
             CONTAINER_TAG=web\nIMAGE_NAME=nginx:1\nSYSLOG_IDENTIFIER=web\nSYSLOG_TIMESTAMP=2026-01-02T03:04:05.678901234Z\n\
             CONTAINER_LOG_EPOCH=e\nCONTAINER_LOG_ORDINAL=1\nCONTAINER_PARTIAL_ID=p\nCONTAINER_PARTIAL_ORDINAL=2\n\
             CONTAINER_PARTIAL_LAST=false\nCONTAINER_PARTIAL_MESSAGE=true\n"
        );
        assert_eq!(encoded, expected);
        let mut datagram = Vec::new();
        append_field(&mut datagram, "A", "b\nc");
        assert_eq!(datagram, b"A\n\x03\0\0\0\0\0\0\0b\nc\n");
        assert_eq!(sanitize_field_name("__a-b.C1"), "A_B_C1");
    }

    #[test]
    fn oversized_journald_entry_is_sent_as_a_file_descriptor() {
        let (client_end, server_end) = UnixDatagram::pair().unwrap();
        let text = "x".repeat(4 << 20);
        journald(&[]).send(&mut Connection::Datagrams(client_end), &message(&text)).unwrap();
        let mut space = nix::cmsg_space!([RawFd; 1]);
        let mut part = [0; 16];
        let mut parts = [IoSliceMut::new(&mut part)];
        let received = recvmsg::<()>(server_end.as_raw_fd(), &mut parts, Some(&mut space), MsgFlags::empty()).unwrap();
        let Some(ControlMessageOwned::ScmRights(files)) = received.cmsgs().unwrap().next() else { unreachable!() };
        let mut file = std::fs::File::from(crate::kernel::sys::take_fd_ownership(files[0]));
        file.rewind().unwrap();
        let mut content = String::new();
        file.read_to_string(&mut content).unwrap();
        assert!(content.contains(&format!("\nMESSAGE={text}\n")));
    }
}
