//! Sends one DNS message to one server.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Header, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use hickory_proto::serialize::binary::BinDecodable;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

const UDP_ATTEMPTS: usize = 2;
const UDP_TIMEOUT: Duration = Duration::from_secs(2);
const TCP_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum size of a UDP reply. Without EDNS a server may send only 512 bytes, but some send more.
const DATAGRAM_BYTES_MAX: usize = 4096;

/// A server's reply to a request.
pub struct Reply {
    /// The decoded reply.
    pub message: Message,
    /// The raw reply as received, for verifying its signature.
    pub bytes: Vec<u8>,
}

impl Reply {
    /// Whether the reply is a definite answer about the name's records, including that there are none.
    pub fn is_conclusive(&self) -> bool {
        matches!(self.message.response_code, ResponseCode::NoError | ResponseCode::NXDomain)
    }

    /// The answers for `name` itself, without those for the target of its CNAME.
    pub fn answers<'a>(&'a self, name: &'a Name) -> impl Iterator<Item = &'a RData> {
        self.message.answers.iter().filter(move |record| record.name == *name).map(|record| &record.data)
    }

    /// The response code as other DNS tools print it.
    pub fn code(&self) -> String {
        format!("{:?}", self.message.response_code).to_uppercase()
    }
}

/// A query that does not request recursion.
pub fn query(name: &Name, record_type: RecordType) -> Message {
    let mut message = Message::query();
    message.add_query(Query::query(name.clone(), record_type));
    message
}

/// Sends a request over UDP, and then over TCP if UDP fails or the reply is truncated. The server may therefore receive the request several
/// times.
///
/// # Errors
/// The server cannot be reached, or sends no valid reply in time.
pub async fn exchange(server: SocketAddr, request: &Message) -> io::Result<Reply> {
    let bytes = request.to_vec().map_err(io::Error::other)?;
    match over_udp(server, request, &bytes).await {
        Ok(reply) => Ok(reply),
        Err(_) => timeout(TCP_TIMEOUT, over_tcp(server, request, &bytes)).await?,
    }
}

async fn over_udp(server: SocketAddr, request: &Message, bytes: &[u8]) -> io::Result<Reply> {
    let bind_ip: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((bind_ip, 0)).await?;
    socket.connect(server).await?;
    for _ in 0..UDP_ATTEMPTS {
        socket.send(bytes).await?;
        if let Ok(result) = timeout(UDP_TIMEOUT, receive(&socket, request)).await {
            return result;
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

async fn receive(socket: &UdpSocket, request: &Message) -> io::Result<Reply> {
    loop {
        let mut bytes = Vec::with_capacity(DATAGRAM_BYTES_MAX);
        socket.recv_buf(&mut bytes).await?;
        // A truncated reply may end in the middle of a record.
        if Header::from_bytes(&bytes).is_ok_and(|header| header.metadata.truncation) {
            return Err(io::Error::other("the reply is truncated"));
        }
        if let Some(reply) = decode(request, bytes) {
            return Ok(reply);
        }
    }
}

async fn over_tcp(server: SocketAddr, request: &Message, bytes: &[u8]) -> io::Result<Reply> {
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&[&length.to_be_bytes(), bytes].concat()).await?;
    let mut bytes = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut bytes).await?;
    decode(request, bytes).ok_or_else(|| io::Error::other("its reply is malformed"))
}

/// Decodes a DNS message; `None` unless it is a reply to `request`.
fn decode(request: &Message, bytes: Vec<u8>) -> Option<Reply> {
    let reply = Reply { message: Message::from_vec(&bytes).ok()?, bytes };
    let message = &reply.message;
    let may_omit_question = request.op_code == OpCode::Update || !reply.is_conclusive();
    let matches_request = (message.id, message.op_code, message.message_type)
        == (request.id, request.op_code, MessageType::Response)
        && (message.queries == request.queries || (message.queries.is_empty() && may_omit_question));
    matches_request.then_some(reply)
}
