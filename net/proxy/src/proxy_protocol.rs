//! Reads the PROXY protocol header, version 1 or 2, that a load balancer may send before the client's data.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use ppp::{v1, v2};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

const V1_START: &[u8] = b"PROXY ";
const V2_START: &[u8] = b"\r\n\r\n\0\r";
const V1_MAX_BYTES: usize = 107;
const V2_FIXED_BYTES: usize = 16;

/// Reads the PROXY protocol header, and no bytes after it. Returns the client's address; `None` if there
/// is no header, or if the header names no TCP client, as for a health check.
pub(crate) async fn read_header(stream: &mut TcpStream) -> io::Result<Option<IpAddr>> {
    let mut peek_buffer = [0; V1_MAX_BYTES];
    loop {
        let length = stream.peek(&mut peek_buffer).await?;
        let peeked_bytes = &peek_buffer[..length];
        if peeked_bytes.starts_with(V2_START) {
            return read_v2(stream).await;
        }
        if peeked_bytes.starts_with(V1_START) {
            return read_v1(stream, peeked_bytes.iter().position(|byte| *byte == b'\n').unwrap_or(length)).await;
        }
        if length == 0 || !(V1_START.starts_with(peeked_bytes) || V2_START.starts_with(peeked_bytes)) {
            return Ok(None);
        }
        // Sleep and retry, because a peek returns at once with the bytes already buffered and cannot wait for more.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Reads a version 1 header. The first `known_length` bytes of the stream are already known to belong to it.
async fn read_v1(stream: &mut TcpStream, known_length: usize) -> io::Result<Option<IpAddr>> {
    let mut line = vec![0; known_length];
    stream.read_exact(&mut line).await?;
    while !line.ends_with(b"\n") && line.len() < V1_MAX_BYTES {
        line.push(stream.read_u8().await?);
    }
    Ok(match v1::Header::try_from(&line[..]).map_err(io::Error::other)?.addresses {
        v1::Addresses::Tcp4(addresses) => Some(addresses.source_address.into()),
        v1::Addresses::Tcp6(addresses) => Some(addresses.source_address.to_canonical()),
        v1::Addresses::Unknown => None,
    })
}

async fn read_v2(stream: &mut TcpStream) -> io::Result<Option<IpAddr>> {
    let mut bytes = vec![0; V2_FIXED_BYTES];
    stream.read_exact(&mut bytes).await?;
    bytes.resize(V2_FIXED_BYTES + usize::from(u16::from_be_bytes([bytes[14], bytes[15]])), 0);
    stream.read_exact(&mut bytes[V2_FIXED_BYTES..]).await?;
    let header = v2::Header::try_from(&bytes[..]).map_err(io::Error::other)?;
    Ok(match (header.command, header.addresses) {
        (v2::Command::Proxy, v2::Addresses::IPv4(addresses)) => Some(addresses.source_address.into()),
        (v2::Command::Proxy, v2::Addresses::IPv6(addresses)) => Some(addresses.source_address.to_canonical()),
        _ => None,
    })
}
