//! DNS for tests: a name server on the lab's switch, and a client that parses its responses.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::namespace::Namespace;
use crate::wait::slow;

const HEADER: usize = 12;
/// The maximum size of a UDP response for a client that advertises no buffer size.
const UDP_MAX: usize = 512;
const TRUNCATED: u8 = 0x02;
const NO_SUCH_NAME: u8 = 3;
const PAUSE: Duration = Duration::from_millis(50);

/// A response to an address query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// Whether the response was truncated.
    pub is_truncated: bool,
    /// The response code.
    pub code: u8,
    /// The addresses, in the order they came.
    pub addresses: Vec<Ipv4Addr>,
}

/// Queries `server` for the addresses of `name` over UDP.
///
/// # Errors
/// When no answer comes within ten seconds (stretched on slow machines).
pub fn ask_udp(server: SocketAddr, name: &str) -> Result<Answer> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(slow(Duration::from_secs(10))))?;
    socket.send_to(&question(name), server)?;
    let mut buffer = [0; 4096];
    let length = socket.recv(&mut buffer).with_context(|| format!("no answer from {server} about {name}"))?;
    parse(buffer.get(..length).unwrap_or_default())
}

/// Queries `server` for the addresses of `name` over TCP.
///
/// # Errors
/// The same errors as [`ask_udp`].
pub fn ask_tcp(server: SocketAddr, name: &str) -> Result<Answer> {
    let limit = slow(Duration::from_secs(10));
    let mut stream = TcpStream::connect_timeout(&server, limit)?;
    stream.set_read_timeout(Some(limit))?;
    write_message(&mut stream, &question(name))?;
    parse(&read_message(&mut stream)?)
}

/// Sends `count` UDP queries for `name` to `server`, spread evenly over `period`. Returns the number of unanswered queries and the time
/// that sending took.
///
/// # Errors
/// When there is no socket, or it cannot be sent from.
pub fn lost_of(server: SocketAddr, name: &str, count: u32, period: Duration) -> Result<(u32, Duration)> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect(server)?;
    socket.set_nonblocking(true)?;
    let (question, mut buffer, mut responses) = (question(name), [0; 4096], 0);
    let start = Instant::now();
    for sent in 0..count {
        socket.send(&question)?;
        let due = period * (sent + 1) / count;
        loop {
            while socket.recv(&mut buffer).is_ok() {
                responses += 1;
            }
            if start.elapsed() >= due {
                break;
            }
        }
    }
    let took = start.elapsed();
    socket.set_nonblocking(false)?;
    socket.set_read_timeout(Some(Duration::from_millis(500)))?;
    while responses < count && socket.recv(&mut buffer).is_ok() {
        responses += 1;
    }
    Ok((count - responses, took))
}

/// Encodes a query for the addresses of `name`.
fn question(name: &str) -> Vec<u8> {
    let mut message = vec![0x12, 0x34, 0x01, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.').filter(|label| !label.is_empty()) {
        message.push(u8::try_from(label.len()).unwrap_or(u8::MAX));
        message.extend_from_slice(label.as_bytes());
    }
    message.extend_from_slice(&[0, 0, 1, 0, 1]);
    message
}

/// Parses the name at offset `at`, and returns it with its end offset. A compression pointer is only skipped.
fn name_at(message: &[u8], mut at: usize) -> Result<(String, usize)> {
    let mut labels = Vec::new();
    loop {
        let length = usize::from(*message.get(at).context("a name without an end")?);
        if length & 0xc0 == 0xc0 {
            return Ok((labels.join("."), at + 2));
        }
        at += 1;
        if length == 0 {
            return Ok((labels.join("."), at));
        }
        let label = message.get(at..at + length).context("a label without an end")?;
        labels.push(String::from_utf8_lossy(label).to_lowercase());
        at += length;
    }
}

fn number_at(message: &[u8], at: usize) -> Result<usize> {
    match message.get(at..at + 2) {
        Some([high, low]) => Ok(usize::from(u16::from_be_bytes([*high, *low]))),
        _ => bail!("a message of {} octets has no number at {at}", message.len()),
    }
}

fn parse(message: &[u8]) -> Result<Answer> {
    ensure!(message.len() >= HEADER && message.starts_with(&[0x12, 0x34]), "not an answer to our question");
    let (_, end) = name_at(message, HEADER)?;
    let mut at = end + 4;
    let mut addresses = Vec::new();
    for _ in 0..number_at(message, 6)? {
        let (_, end) = name_at(message, at)?;
        let (kind, length) = (number_at(message, end)?, number_at(message, end + 8)?);
        let data = message.get(end + 10..end + 10 + length).context("a record without its data")?;
        if let (1, Ok(octets)) = (kind, <[u8; 4]>::try_from(data)) {
            addresses.push(Ipv4Addr::from(octets));
        }
        at = end + 10 + length;
    }
    let flags = message.get(2..4).context("a message without flags")?;
    Ok(Answer { is_truncated: flags[0] & TRUNCATED != 0, code: flags[1] & 0x0f, addresses })
}

fn read_message(stream: &mut TcpStream) -> Result<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut message)?;
    Ok(message)
}

fn write_message(stream: &mut TcpStream, message: &[u8]) -> Result<()> {
    let mut framed = u16::try_from(message.len())?.to_be_bytes().to_vec();
    framed.extend_from_slice(message);
    Ok(stream.write_all(&framed)?)
}

/// A name server that serves one name and records its queries. It stops when dropped.
pub struct NameServer {
    queried: Arc<Mutex<Vec<String>>>,
    is_over: Arc<AtomicBool>,
    threads: Vec<thread::JoinHandle<()>>,
}

/// A name server's records.
#[derive(Clone)]
struct Known {
    name: String,
    addresses: Vec<Ipv4Addr>,
    queried: Arc<Mutex<Vec<String>>>,
}

impl NameServer {
    /// Starts a server for `name` on `address` in `namespace`.
    ///
    /// # Errors
    /// When it cannot listen there.
    pub fn start(namespace: &Namespace, address: SocketAddr, name: &str, addresses: &[Ipv4Addr]) -> Result<Self> {
        let (udp, tcp) = namespace
            .inside(move || Ok((UdpSocket::bind(address)?, TcpListener::bind(address)?)))
            .with_context(|| format!("cannot serve names at {address}"))?;
        udp.set_read_timeout(Some(PAUSE))?;
        tcp.set_nonblocking(true)?;
        let queried = Arc::new(Mutex::new(Vec::new()));
        let zone = Known { name: name.to_lowercase(), addresses: addresses.to_vec(), queried: Arc::clone(&queried) };
        let is_over = Arc::new(AtomicBool::new(false));
        let (over_udp, over_tcp, udp_zone) = (Arc::clone(&is_over), Arc::clone(&is_over), zone.clone());
        let threads = vec![
            thread::spawn(move || {
                while !over_udp.load(Ordering::Relaxed) {
                    udp_zone.serve_udp(&udp);
                }
            }),
            thread::spawn(move || {
                while !over_tcp.load(Ordering::Relaxed) {
                    match tcp.accept() {
                        Ok((stream, _)) => drop(zone.serve_tcp(stream)),
                        Err(_) => thread::sleep(PAUSE),
                    }
                }
            }),
        ];
        Ok(Self { queried, is_over, threads })
    }

    /// The queried names, in order.
    #[must_use]
    pub fn asked(&self) -> Vec<String> {
        self.queried.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Drop for NameServer {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().ok();
        }
    }
}

impl Known {
    fn serve_udp(&self, socket: &UdpSocket) {
        let mut buffer = [0; 4096];
        let Ok((length, from)) = socket.recv_from(&mut buffer) else { return };
        let Ok(mut response) = self.answer(buffer.get(..length).unwrap_or_default()) else { return };
        if response.len() > UDP_MAX {
            // Like real servers, keep only the question section in a truncated response.
            response.truncate(length);
            for (at, bits) in [(2, response[2] | TRUNCATED), (6, 0), (7, 0)] {
                response[at] = bits;
            }
        }
        socket.send_to(&response, from).ok();
    }

    fn serve_tcp(&self, mut stream: TcpStream) -> Result<()> {
        stream.set_nonblocking(false)?;
        stream.set_read_timeout(Some(slow(Duration::from_secs(5))))?;
        let query = read_message(&mut stream)?;
        write_message(&mut stream, &self.answer(&query)?)
    }

    fn answer(&self, query: &[u8]) -> Result<Vec<u8>> {
        let (name, end) = name_at(query, HEADER)?;
        let is_known = name == self.name;
        let addresses = if is_known && number_at(query, end)? == 1 { self.addresses.as_slice() } else { &[] };
        let mut response = query.get(..end + 4).context("a question without a class")?.to_vec();
        let count = u16::try_from(addresses.len())?.to_be_bytes();
        let header = [0x81, if is_known { 0x80 } else { 0x80 | NO_SUCH_NAME }, 0, 1, count[0], count[1], 0, 0, 0, 0];
        response.get_mut(2..HEADER).context("a question without a header")?.copy_from_slice(&header);
        for address in addresses {
            response.extend_from_slice(&[0xc0, 0x0c, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4]);
            response.extend_from_slice(&address.octets());
        }
        self.queried.lock().unwrap_or_else(PoisonError::into_inner).push(name);
        Ok(response)
    }
}
