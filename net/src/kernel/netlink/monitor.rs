//! Netlink monitor: finds which network namespaces have changed, from the notifications that the kernel sends to one listening namespace
//! (netlink(7), `NETLINK_LISTEN_ALL_NSID`). It covers the namespaces that have an NSID in the listening one. Opening a socket in each
//! namespace instead would keep those namespaces alive.

use std::collections::BTreeSet;
use std::io::{self, IoSliceMut};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{self, ControlMessageOwned, MsgFlags, sockopt};

use super::socket::open_bound_socket;
use super::{Attributes, Message, NetlinkSocket, Protocol};
use crate::kernel::sys;

/// `RTNLGRP_…` groups from linux/rtnetlink.h: links; IPv4 and IPv6 addresses, routes and routing rules; some per-link
/// settings, including `rp_filter`.
const ROUTING: [u32; 8] = [1, 5, 7, 8, 9, 11, 19, 24];
/// `NFNLGRP_NFTABLES`, the netlink multicast group for nftables changes.
const RULES: [u32; 1] = [7];
/// The receive buffer in bytes: about enough for starting four hundred containers.
const RECEIVE_BUFFER_BYTES: usize = 16 << 20;

/// The netlink attribute that holds a namespace's NSID, from linux/net_namespace.h.
const NETNSA_NSID: u16 = 1;
const NETNSA_FD: u16 = 3;
/// The NSID of a namespace that has none; in a request it means "assign any".
const NSID_NOT_ASSIGNED: i32 = -1;

/// A subscription to change notifications.
#[derive(Debug)]
pub(crate) struct NetlinkMonitor {
    routing: OwnedFd,
    rules: OwnedFd,
}

/// The namespaces that have changed, by NSID; `None` is the listening namespace.
#[derive(Debug)]
pub(crate) struct ChangedNamespaces {
    /// Namespaces in which a link, address, route or routing rule changed.
    pub(crate) routing: BTreeSet<Option<i32>>,
    /// Namespaces in which nftables changed.
    pub(crate) rules: BTreeSet<Option<i32>>,
}

impl NetlinkMonitor {
    /// Listens in the namespace of the calling thread.
    pub(crate) fn open() -> io::Result<Self> {
        let subscribe_to_groups = |protocol, groups: &[u32]| {
            let socket = open_bound_socket(protocol, groups.iter().map(|group| 1 << (group - 1)).sum())?;
            sys::listen_all_namespaces(&socket)?;
            // With a smaller buffer more notifications are lost, but the loss is detected.
            let _ = socket::setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES);
            Ok::<_, io::Error>(socket)
        };
        Ok(Self {
            routing: subscribe_to_groups(Protocol::Route, &ROUTING)?,
            rules: subscribe_to_groups(Protocol::Netfilter, &RULES)?,
        })
    }

    /// The changes since the last call.
    ///
    /// # Errors
    /// Notifications were lost, so any namespace may have changed.
    pub(crate) fn drain_changed_namespaces(&self) -> io::Result<ChangedNamespaces> {
        Ok(ChangedNamespaces { routing: drain_nsids(&self.routing)?, rules: drain_nsids(&self.rules)? })
    }
}

fn drain_nsids(socket: &OwnedFd) -> io::Result<BTreeSet<Option<i32>>> {
    /// Limit of messages per drain. It exceeds the buffer's capacity, so reaching it means that changes arrive as fast
    /// as they are read.
    const MESSAGES_MAX: usize = RECEIVE_BUFFER_BYTES / 128;
    let parse_nsid = |control| match control {
        ControlMessageOwned::Unknown(cmsg) if cmsg.cmsg_header.cmsg_type == libc::NETLINK_LISTEN_ALL_NSID => {
            Some(i32::from_ne_bytes(cmsg.data_bytes.try_into().ok()?))
        }
        _ => None,
    };
    let (mut nsids, mut control, mut first_byte) = (BTreeSet::new(), nix::cmsg_space!(i32), [0; 1]);
    for _ in 0..MESSAGES_MAX {
        let mut iov = [IoSliceMut::new(&mut first_byte)];
        match socket::recvmsg::<()>(socket.as_raw_fd(), &mut iov, Some(&mut control), MsgFlags::MSG_DONTWAIT) {
            Err(Errno::EAGAIN) => return Ok(nsids),
            recv_result => nsids.insert(recv_result?.cmsgs()?.find_map(parse_nsid)),
        };
    }
    Err(Errno::ENOBUFS.into())
}

/// A namespace's NSID in the namespace of a routing socket, if it has one. NSIDs of destroyed namespaces are reused.
pub(crate) fn get_nsid(socket: &NetlinkSocket, namespace: BorrowedFd<'_>) -> io::Result<Option<i32>> {
    let reply = socket.request_single_reply(nsid_message(libc::RTM_GETNSID, namespace))?;
    let number = Attributes::after_header(&reply, 1).get(NETNSA_NSID).and_then(|number| number.payload.try_into().ok());
    Ok(number.map(i32::from_ne_bytes).filter(|number| *number != NSID_NOT_ASSIGNED))
}

/// Assigns an NSID to a namespace.
pub(crate) fn assign_nsid(socket: &NetlinkSocket, namespace: BorrowedFd<'_>) -> io::Result<()> {
    let mut request = nsid_message(libc::RTM_NEWNSID, namespace);
    request.u32_attribute(NETNSA_NSID, NSID_NOT_ASSIGNED.cast_unsigned());
    socket.request_with_ack(request)
}

fn nsid_message(message_type: u16, namespace: BorrowedFd<'_>) -> Message {
    let mut message = Message::new(message_type, 0, &[0]);
    message.u32_attribute(NETNSA_FD, namespace.as_raw_fd().cast_unsigned());
    message
}
