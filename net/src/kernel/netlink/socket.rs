//! A blocking netlink socket for nftables and generic netlink: requests, dumps, and nftables' batches.
//!
//! Used by observe and apply. Invariant: a socket stays bound to the namespace it was opened in, so one is opened per namespace and then
//! used from any thread. Replies are matched by sequence number, so replies to an abandoned request are skipped.

use std::cell::Cell;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{self, MsgFlags, NetlinkAddr, sockopt};
use nix::sys::time::{TimeVal, TimeValLike};
use socket2::{Domain, Socket, Type};

use super::wire::{self, Attributes, Message, NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR};
use crate::kernel::sys;

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLMSGERR_ATTR_MSG: u16 = 1;
const NLM_F_CAPPED: u16 = 0x100;
const NLM_F_ACK_TLVS: u16 = 0x200;

/// How often a dump is attempted if concurrent changes interrupt it.
pub(super) const DUMP_ATTEMPTS: usize = 8;
/// The response timeout. The kernel responds immediately, and a caller that waits holds the lock that every container
/// start needs.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The netlink protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Protocol {
    /// For the few routing requests that the `rtnetlink` crate does not cover.
    Route,
    Netfilter,
    Generic,
    Xfrm,
}

/// An open netlink socket.
#[derive(Debug)]
pub(crate) struct NetlinkSocket {
    descriptor: OwnedFd,
    sequence: Cell<u32>,
}

/// A batch message that the kernel rejected.
#[derive(Debug)]
pub(crate) struct BatchError {
    /// The message's index; `None` when the whole batch was rejected.
    pub(crate) index: Option<usize>,
    pub(crate) source: io::Error,
}

impl NetlinkSocket {
    /// Opens a socket in the namespace of the calling thread.
    pub(crate) fn open(protocol: Protocol) -> io::Result<Self> {
        let descriptor = open_bound_socket(protocol, 0)?;
        socket::setsockopt(
            &descriptor,
            sockopt::ReceiveTimeout,
            &TimeVal::seconds(RESPONSE_TIMEOUT.as_secs().cast_signed()),
        )?;
        // Kernels without extended ACKs reply with a bare errno, which is enough.
        let _ = sys::enable_extended_acknowledgements(&descriptor);
        Ok(Self { descriptor, sequence: Cell::new(0) })
    }

    /// Sends a request and waits for its acknowledgement.
    pub(crate) fn request_with_ack(&self, mut message: Message) -> io::Result<()> {
        message.add_flags(wire::NLM_F_REQUEST | NLM_F_ACK);
        self.send_and_read_replies(message, |_, _| {})
    }

    /// Sends a request that has a single reply, and returns the reply's payload.
    pub(crate) fn request_single_reply(&self, mut message: Message) -> io::Result<Vec<u8>> {
        message.add_flags(wire::NLM_F_REQUEST | NLM_F_ACK);
        let mut reply = None;
        self.send_and_read_replies(message, |_, payload| reply = Some(payload.to_vec()))?;
        reply.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))
    }

    /// Dumps all objects of a kind and returns their payloads.
    pub(crate) fn dump_all(&self, mut message: Message) -> io::Result<Vec<Vec<u8>>> {
        message.add_flags(wire::NLM_F_REQUEST | NLM_F_DUMP);
        for _ in 0..DUMP_ATTEMPTS {
            let (mut payloads, mut was_interrupted) = (Vec::new(), false);
            self.send_and_read_replies(message.clone(), |flags, payload| {
                was_interrupted |= flags & NLM_F_DUMP_INTR != 0;
                payloads.push(payload.to_vec());
            })?;
            if !was_interrupted {
                return Ok(payloads);
            }
        }
        Err(io::Error::from(io::ErrorKind::Interrupted))
    }

    /// Streams a dump to `on_payload`, for dumps too large to hold. Concurrent changes may be missed.
    pub(crate) fn stream_dump(&self, mut message: Message, mut on_payload: impl FnMut(&[u8])) -> io::Result<()> {
        message.add_flags(wire::NLM_F_REQUEST | NLM_F_DUMP);
        self.send_and_read_replies(message, |_, payload| on_payload(payload))
    }

    /// Sends messages as one nftables transaction between `begin_message` and `end_message`.
    pub(crate) fn send_nftables_batch(
        &self,
        begin_message: Message,
        messages: Vec<Message>,
        end_message: Message,
    ) -> Result<(), BatchError> {
        let batch_error = |source| BatchError { index: None, source };
        let count = messages.len();
        let first_sequence = self.next_sequence();
        let mut datagram = begin_message.finish(first_sequence);
        for mut message in messages {
            message.add_flags(wire::NLM_F_REQUEST | NLM_F_ACK);
            datagram.extend(message.finish(self.next_sequence()));
        }
        datagram.extend(end_message.finish(self.next_sequence()));
        // The kernel takes the transaction as one datagram, and acknowledges each message in it.
        let _ = socket::setsockopt(&self.descriptor, sockopt::SndBufForce, &(datagram.len() * 2).max(1 << 20));
        let _ = socket::setsockopt(&self.descriptor, sockopt::RcvBufForce, &(count * 1024).max(1 << 20));
        self.send_datagram(&datagram).map_err(batch_error)?;
        let (mut ack_count, mut failure) = (0, None);
        while ack_count < count {
            let datagram = self.receive_datagram().map_err(batch_error)?;
            for ack_message in
                wire::parse_datagram_messages(&datagram).filter(|ack_message| ack_message.kind == NLMSG_ERROR)
            {
                let Some(index) = ack_message.sequence.checked_sub(first_sequence).map(|offset| offset as usize) else {
                    continue;
                };
                let result = parse_ack(ack_message.flags, ack_message.payload);
                match (index, result) {
                    (0, Err(source)) => return Err(batch_error(source)),
                    (0, Ok(())) => {}
                    (index, result) => {
                        ack_count += 1;
                        if let (None, Err(source)) = (&failure, result) {
                            failure = Some(BatchError { index: Some(index - 1), source });
                        }
                    }
                }
            }
        }
        failure.map_or(Ok(()), Err)
    }

    fn send_and_read_replies(&self, message: Message, mut on_reply: impl FnMut(u16, &[u8])) -> io::Result<()> {
        let sequence = self.next_sequence();
        self.send_datagram(&message.finish(sequence))?;
        loop {
            let datagram = self.receive_datagram()?;
            for reply in wire::parse_datagram_messages(&datagram).filter(|reply| reply.sequence == sequence) {
                match reply.kind {
                    NLMSG_ERROR => return parse_ack(reply.flags, reply.payload),
                    NLMSG_DONE => return parse_done_message(reply.payload),
                    _ => on_reply(reply.flags, reply.payload),
                }
            }
        }
    }

    /// How many messages were sent.
    pub(crate) fn messages_sent(&self) -> usize {
        self.sequence.get() as usize
    }

    fn next_sequence(&self) -> u32 {
        let next_number = self.sequence.get() + 1;
        self.sequence.set(next_number);
        next_number
    }

    fn send_datagram(&self, datagram: &[u8]) -> io::Result<()> {
        let kernel_addr = NetlinkAddr::new(0, 0);
        let sent_bytes =
            retry_on_eintr(|| socket::sendto(self.descriptor.as_raw_fd(), datagram, &kernel_addr, MsgFlags::empty()))?;
        if sent_bytes == datagram.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
    }

    fn receive_datagram(&self) -> io::Result<Vec<u8>> {
        let descriptor = self.descriptor.as_raw_fd();
        let peek_flags = MsgFlags::MSG_PEEK | MsgFlags::MSG_TRUNC;
        let length = retry_on_eintr(|| socket::recv(descriptor, &mut [0_u8; 0], peek_flags))?;
        let mut datagram = vec![0; length];
        let received_bytes = retry_on_eintr(|| socket::recv(descriptor, &mut datagram, MsgFlags::empty()))?;
        datagram.truncate(received_bytes);
        Ok(datagram)
    }
}

/// A socket in the calling thread's namespace, subscribed to the multicast groups whose bits are set.
pub(super) fn open_bound_socket(protocol: Protocol, groups: u32) -> io::Result<OwnedFd> {
    let protocol_number = match protocol {
        Protocol::Route => nix::libc::NETLINK_ROUTE,
        Protocol::Netfilter => nix::libc::NETLINK_NETFILTER,
        Protocol::Generic => nix::libc::NETLINK_GENERIC,
        Protocol::Xfrm => nix::libc::NETLINK_XFRM,
    };
    // socket2 sets close-on-exec; nix has no constant for the XFRM protocol.
    let raw_socket = Socket::new(
        Domain::from(nix::libc::AF_NETLINK),
        Type::from(nix::libc::SOCK_RAW),
        Some(protocol_number.into()),
    )?;
    let descriptor = OwnedFd::from(raw_socket);
    socket::bind(descriptor.as_raw_fd(), &NetlinkAddr::new(0, groups))?;
    Ok(descriptor)
}

fn retry_on_eintr(mut syscall: impl FnMut() -> nix::Result<usize>) -> io::Result<usize> {
    loop {
        match syscall() {
            Err(Errno::EINTR) => {}
            Err(Errno::EAGAIN) => return Err(io::ErrorKind::TimedOut.into()),
            syscall_result => return syscall_result.map_err(io::Error::from),
        }
    }
}

fn parse_done_message(payload: &[u8]) -> io::Result<()> {
    match errno_from_payload(payload) {
        0 => Ok(()),
        number => Err(io::Error::from_raw_os_error(number)),
    }
}

fn errno_from_payload(payload: &[u8]) -> i32 {
    payload
        .get(..4)
        .and_then(|octets| octets.try_into().ok())
        .map_or(0, |octets| i32::from_ne_bytes(octets).wrapping_neg())
}

/// Parses an acknowledgement: the errno and the extended ACK message, if any.
fn parse_ack(flags: u16, payload: &[u8]) -> io::Result<()> {
    let number = errno_from_payload(payload);
    if number == 0 {
        return Ok(());
    }
    let os_error = io::Error::from_raw_os_error(number);
    if flags & NLM_F_ACK_TLVS == 0 {
        return Err(os_error);
    }
    // The kernel echoes the whole rejected message unless `NLM_F_CAPPED` is set; the attributes follow.
    let request_length =
        payload.get(4..8).and_then(|octets| octets.try_into().ok()).map_or(0, u32::from_ne_bytes) as usize;
    let echoed_length = if flags & NLM_F_CAPPED == 0 { request_length } else { wire::HEADER_LENGTH };
    match Attributes::after_header(payload, 4 + echoed_length).get(NLMSGERR_ATTR_MSG) {
        Some(error_message_attribute) => Err(io::Error::new(
            os_error.kind(),
            ExtendedAckError { number, reason: error_message_attribute.string_attribute() },
        )),
        None => Err(os_error),
    }
}

/// An error with the kernel's extended ACK message.
#[derive(Debug)]
pub(crate) struct ExtendedAckError {
    number: i32,
    reason: String,
}

impl std::fmt::Display for ExtendedAckError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", io::Error::from_raw_os_error(self.number), self.reason)
    }
}

impl std::error::Error for ExtendedAckError {}

/// An error's errno, with or without an extended ACK message.
pub(crate) fn errno(failure: &io::Error) -> Option<i32> {
    let inner = failure.get_ref().and_then(|inner| inner.downcast_ref::<ExtendedAckError>());
    inner.map(|ack_error| ack_error.number).or_else(|| failure.raw_os_error())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// A netlink error payload: the errno, the header of the rejected request, and a reason.
    fn refusal(reason: &str) -> Vec<u8> {
        let mut request = Message::new(0, 0, &[]).finish(1);
        let mut attributes = Message::new(0, 0, &[]);
        attributes.string_attribute(NLMSGERR_ATTR_MSG, reason);
        request.extend(attributes.finish(1).split_off(wire::HEADER_LENGTH));
        [&(-nix::libc::EBUSY).to_ne_bytes()[..], &request].concat()
    }

    #[test]
    fn netlink_dump_without_reply_times_out() {
        const NLMSG_NOOP: u16 = 1;
        let netlink = NetlinkSocket::open(Protocol::Route).unwrap();
        let timeout = socket::getsockopt(&netlink.descriptor, sockopt::ReceiveTimeout).unwrap();
        assert_eq!(timeout.num_seconds().unsigned_abs(), RESPONSE_TIMEOUT.as_secs());
        socket::setsockopt(&netlink.descriptor, sockopt::ReceiveTimeout, &TimeVal::milliseconds(10)).unwrap();
        assert_eq!(netlink.dump_all(Message::new(NLMSG_NOOP, 0, &[])).unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn interrupted_netlink_dump_is_retried_up_to_a_limit() {
        let dump = |interruptions: usize| {
            // A `SOCK_SEQPACKET` socket ignores the destination address.
            let (family, kind) = (socket::AddressFamily::Unix, socket::SockType::SeqPacket);
            let (descriptor, kernel) = socket::socketpair(family, kind, None, socket::SockFlag::SOCK_NONBLOCK).unwrap();
            for (sequence, flags) in (1_u32..).zip(std::iter::repeat_n(NLM_F_DUMP_INTR, interruptions).chain([0])) {
                let replies = [Message::new(16, flags, &sequence.to_be_bytes()), Message::new(NLMSG_DONE, 0, &[0; 4])];
                let datagram = replies.map(|reply| reply.finish(sequence)).concat();
                socket::send(kernel.as_raw_fd(), &datagram, MsgFlags::empty()).unwrap();
            }
            let netlink = NetlinkSocket { descriptor, sequence: Cell::new(0) };
            netlink.dump_all(Message::new(18, 0, &[]))
        };
        assert_eq!(dump(2).unwrap(), [3_u32.to_be_bytes()]);
        assert_eq!(dump(DUMP_ATTEMPTS).unwrap_err().kind(), io::ErrorKind::Interrupted);
    }

    #[test]
    fn netlink_error_has_errno_and_extended_ack_message() {
        let failure = parse_ack(NLM_F_ACK_TLVS | NLM_F_CAPPED, &refusal("in use")).unwrap_err();
        assert_eq!(errno(&failure), Some(nix::libc::EBUSY));
        assert!(failure.to_string().ends_with(": in use"), "{failure}");
    }

    #[test]
    fn hostile_netlink_acks_fail_exactly_when_errno_is_set() {
        skep_test_support::fuzz_bytes::each(&[refusal("in use"), vec![0; 4]], |payload| {
            for flags in [0, NLM_F_ACK_TLVS, NLM_F_ACK_TLVS | NLM_F_CAPPED] {
                assert_eq!(parse_ack(flags, payload).is_err(), errno_from_payload(payload) != 0);
            }
            assert_eq!(parse_done_message(payload).is_err(), errno_from_payload(payload) != 0);
        });
    }
}
