//! Probes peers: ICMP echo (RFC 792) with small and MTU-sized packets, and a check that UDP datagrams arrive with valid
//! checksums.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};

use crate::kernel::sys::set_dont_fragment;

/// The reply timeout. The probe is resent after half of it.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
const ECHO: u8 = 8;
const ECHO_REPLY: u8 = 0;
/// Combined size of the IPv4 and ICMP headers, in bytes.
const HEADERS: usize = 28;
const ICMP_HEADER: usize = 8;
/// Tells our questions from those of others in the same namespace.
const SMALL: u16 = 1;
const LARGE: u16 = 2;

/// Which probes a target answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct ProbeReplies {
    pub(crate) small: bool,
    pub(crate) large: bool,
}

/// Pings all targets at once from this thread's namespace. `mtu` is the path MTU in octets; the probes are not
/// fragmented.
///
/// # Errors
/// The socket cannot be opened.
pub(crate) fn ping_targets(targets: &[Ipv4Addr], mtu: u32) -> io::Result<BTreeMap<Ipv4Addr, ProbeReplies>> {
    ping_targets_within(targets, mtu, REPLY_TIMEOUT)
}

/// As [`ping_targets`], with another reply timeout.
pub(crate) fn ping_targets_within(
    targets: &[Ipv4Addr],
    mtu: u32,
    timeout: Duration,
) -> io::Result<BTreeMap<Ipv4Addr, ProbeReplies>> {
    // The standard library's socket sends and receives on any that speaks in datagrams.
    let socket = UdpSocket::from(Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4))?);
    set_dont_fragment(&socket)?;
    let identity = std::process::id() as u16;
    let large = usize::try_from(mtu).unwrap_or(HEADERS).saturating_sub(HEADERS);
    let mut heard: BTreeMap<Ipv4Addr, ProbeReplies> = BTreeMap::new();
    for _ in 0..2 {
        for target in targets {
            let known = heard.get(target).copied().unwrap_or_default();
            for (sequence, length, done) in [(SMALL, 0, known.small), (LARGE, large, known.large)] {
                if !done {
                    // One that cannot be sent to does not answer.
                    let _ = socket.send_to(&echo_request(identity, sequence, length), (*target, 0));
                }
            }
        }
        collect_replies(&socket, identity, targets.len(), timeout / 2, &mut heard)?;
    }
    Ok(heard)
}

/// A closed port: the target replies with port unreachable (RFC 1122, section 4.1.3.1).
const DISCARD: u16 = 9;

/// Whether UDP datagrams reach none of the targets that answer pings; `None` if none answers. UDP checksums, unlike
/// ICMP's, are offloaded to the outgoing link, and a receiver silently drops a datagram with a wrong one.
///
/// # Errors
/// The socket cannot be opened.
pub(crate) fn is_udp_corrupted(targets: &[Ipv4Addr]) -> io::Result<Option<bool>> {
    let there = ping_targets(targets, 0)?;
    let mut asked = Vec::new();
    for target in there.keys() {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect((*target, DISCARD))?;
        asked.push(socket);
    }
    for _ in 0..2 {
        asked.iter().for_each(|socket| drop(socket.send(&[0])));
        let deadline = Instant::now() + REPLY_TIMEOUT / 2;
        for socket in &asked {
            let left = deadline.saturating_duration_since(Instant::now());
            socket.set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
            match socket.recv(&mut [0]) {
                Err(silence) if silence.kind() != io::ErrorKind::ConnectionRefused => {}
                _ => return Ok(Some(false)),
            }
        }
    }
    Ok((!asked.is_empty()).then_some(true))
}

/// Records replies until all targets have answered or the timeout expires.
fn collect_replies(
    socket: &UdpSocket,
    identity: u16,
    count: usize,
    timeout: Duration,
    heard: &mut BTreeMap<Ipv4Addr, ProbeReplies>,
) -> io::Result<()> {
    let deadline = Instant::now() + timeout;
    // As much as is looked at: the rest of a packet is let go.
    let mut buffer = [0; 128];
    while heard.values().filter(|heard| heard.small && heard.large).count() < count {
        let Some(left) = deadline.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) else { break };
        socket.set_read_timeout(Some(left))?;
        let Ok((length, from)) = socket.recv_from(&mut buffer) else { break };
        let IpAddr::V4(from) = from.ip() else { continue };
        match parse_echo_reply(buffer.get(..length).unwrap_or_default(), identity) {
            Some(SMALL) => heard.entry(from).or_default().small = true,
            Some(LARGE) => heard.entry(from).or_default().large = true,
            _ => {}
        }
    }
    Ok(())
}

/// Builds an echo request with this many payload bytes.
fn echo_request(identity: u16, sequence: u16, length: usize) -> Vec<u8> {
    let mut octets = vec![0; ICMP_HEADER + length];
    octets[0] = ECHO;
    octets[4..6].copy_from_slice(&identity.to_be_bytes());
    octets[6..8].copy_from_slice(&sequence.to_be_bytes());
    let sum = internet_checksum(&octets);
    octets[2..4].copy_from_slice(&sum.to_be_bytes());
    octets
}

/// The sequence number of our echo request that a packet replies to. The packet starts with its IPv4 header.
fn parse_echo_reply(packet: &[u8], identity: u16) -> Option<u16> {
    let header = usize::from(packet.first()? & 0xf) * 4;
    let icmp = packet.get(header..header + ICMP_HEADER)?;
    let ours = icmp[0] == ECHO_REPLY && icmp[4..6] == identity.to_be_bytes();
    ours.then(|| u16::from_be_bytes([icmp[6], icmp[7]]))
}

/// The Internet's checksum (RFC 1071).
fn internet_checksum(octets: &[u8]) -> u16 {
    let words = octets.chunks(2).map(|pair| u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0)));
    let sum: u32 = words.sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    !((folded & 0xffff) + (folded >> 16)) as u16
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_question_is_whole_and_its_answer_is_known() {
        let mut asked = echo_request(0x1234, LARGE, 5);
        assert_eq!(internet_checksum(&asked), 0, "with its checksum, everything adds up to nothing");
        asked[0] = ECHO_REPLY;
        let packet = [&[0x45][..], &[0; 19], &asked].concat();
        assert_eq!(parse_echo_reply(&packet, 0x1234), Some(LARGE));
        assert_eq!(parse_echo_reply(&packet, 0x1235), None);
        assert_eq!(parse_echo_reply(&packet[..24], 0x1234), None);
        assert_eq!(parse_echo_reply(&[], 0), None);
    }

    #[test]
    fn who_is_there_answers() {
        let (here, nowhere) = (Ipv4Addr::LOCALHOST, Ipv4Addr::BROADCAST);
        let heard = ping_targets(&[here, nowhere], 1500).unwrap();
        assert_eq!(heard.get(&here), Some(&ProbeReplies { small: true, large: true }));
        assert_eq!(heard.get(&nowhere), None);
        assert_eq!((is_udp_corrupted(&[here]).unwrap(), is_udp_corrupted(&[]).unwrap()), (Some(false), None));
    }
}
