//! Finds out whether ESP packets of other nodes reach this host, before any traffic depends on that.
//!
//! A probe is an ESP packet with a fixed SPI and the sender's address, which NAT leaves alone. A raw socket gets a copy of it once it has
//! passed the firewall, and the kernel then drops it.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};

use nix::libc::{BPF_B, BPF_IND, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_LDX, BPF_MSH, BPF_RET, BPF_W, IPPROTO_ESP};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, SockFilter, Socket, Type};

/// The associations of overlays have the highest bit set.
const SPI: [u8; 4] = *b"SKEP";
const PACKET_BYTES_MAX: usize = 128;
/// Room for one probe from each of several thousand nodes.
const BUFFER_BYTES: usize = 4 << 20;

/// The nodes whose probes have arrived.
#[derive(Debug)]
pub struct EspProbe {
    socket: UdpSocket,
    heard: BTreeSet<Ipv4Addr>,
    rounds: u32,
}

impl EspProbe {
    /// Starts collecting probes.
    ///
    /// # Errors
    /// The raw socket cannot be opened.
    pub fn open() -> io::Result<Self> {
        let socket = Socket::new(Domain::IPV4, Type::RAW.nonblocking(), Some(IPPROTO_ESP.into()))?;
        // The traffic of overlays that are encrypted already would fill the buffer.
        let only_probes = [
            (BPF_LDX | BPF_B | BPF_MSH, 0, 0),
            (BPF_LD | BPF_W | BPF_IND, 0, 0),
            (BPF_JMP | BPF_JEQ | BPF_K, 1, u32::from_be_bytes(SPI)),
            (BPF_RET | BPF_K, 0, u32::MAX),
            (BPF_RET | BPF_K, 0, 0),
        ];
        socket.attach_filter(&only_probes.map(|(code, skip, value)| SockFilter::new(code as u16, 0, skip, value)))?;
        setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES)?;
        Ok(Self { socket: socket.into(), heard: BTreeSet::new(), rounds: 0 })
    }

    /// Sends a probe to each peer, and returns those from which none has come. The first round has no result, because the peers have had
    /// no time.
    pub fn exchange(&mut self, own_address: Ipv4Addr, peers: &[Ipv4Addr]) -> Option<Vec<Ipv4Addr>> {
        let probe = [SPI, self.rounds.to_be_bytes(), own_address.octets()].concat();
        for peer in peers {
            // The peer reports what does not arrive.
            self.socket.send_to(&probe, (*peer, 0)).ok();
        }
        let mut packet = [0; PACKET_BYTES_MAX];
        while let Ok(length) = self.socket.recv(&mut packet) {
            let sender = packet[..length].last_chunk::<4>().copied().map(Ipv4Addr::from);
            self.heard.extend(sender.filter(|sender| peers.contains(sender)));
        }
        self.rounds = self.rounds.saturating_add(1);
        let is_silent = |peer: &Ipv4Addr| *peer != own_address && !self.heard.contains(peer);
        (self.rounds > 1).then(|| peers.iter().copied().filter(is_silent).collect())
    }
}
