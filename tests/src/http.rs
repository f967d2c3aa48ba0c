//! A small HTTP/1.1 client for the lab's own traffic: one request for each connection, or any number over one; bodies in memory.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use crate::wait::slow;

/// A response: status, headers (names in lower case) and body.
#[derive(Debug, Clone)]
pub struct Answer {
    /// The status code.
    pub status: u16,
    /// Headers in the order they came.
    pub headers: Vec<(String, String)>,
    /// The whole body.
    pub body: Vec<u8>,
}

impl Answer {
    /// The first header called `name` (lower case).
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// The body as text.
    #[must_use]
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

/// One request; `path` is as it stands in the request line.
///
/// # Errors
/// When there is no connection or no well-formed answer within 10 seconds (stretched on slow machines).
pub fn request(server: SocketAddr, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Result<Answer> {
    let limit = slow(Duration::from_secs(10));
    let mut stream = TcpStream::connect_timeout(&server, limit).with_context(|| format!("cannot reach {server}"))?;
    stream.set_read_timeout(Some(limit))?;
    stream.set_write_timeout(Some(limit))?;
    let mut head = format!(
        "{method} {path} HTTP/1.1\r\nHost: {server}\r\nConnection: close\r\nContent-Length: {}\r\n",
        body.len()
    );
    for (name, value) in headers {
        head.push_str(&format!("{name}: {value}\r\n"));
    }
    head.push_str("\r\n");
    stream.write_all(head.as_bytes())?;
    stream.write_all(body)?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    parse(&response, method == "HEAD").with_context(|| format!("{method} {path} at {server}"))
}

/// GET `path`.
///
/// # Errors
/// The same errors as [`request`].
pub fn get(server: SocketAddr, path: &str) -> Result<Answer> {
    request(server, "GET", path, &[], &[])
}

/// A keep-alive connection for sequential requests.
pub struct Connection<S = UnixStream>(BufReader<S>);

impl Connection<TcpStream> {
    /// Connects over TCP.
    ///
    /// # Errors
    /// The server does not accept the connection within 10 seconds (longer on slow hosts). The same timeout applies to responses.
    pub fn to(server: SocketAddr) -> Result<Self> {
        let limit = slow(Duration::from_secs(10));
        let stream = TcpStream::connect_timeout(&server, limit).with_context(|| format!("cannot reach {server}"))?;
        stream.set_read_timeout(Some(limit))?;
        Ok(Self(BufReader::new(stream)))
    }
}

impl Connection<UnixStream> {
    /// Connects to a unix socket.
    ///
    /// # Errors
    /// No server listens on the socket.
    pub fn open(socket: &Path) -> Result<Self> {
        let stream = UnixStream::connect(socket).with_context(|| format!("cannot reach {}", socket.display()))?;
        stream.set_read_timeout(Some(slow(Duration::from_secs(60))))?;
        Ok(Self(BufReader::new(stream)))
    }
}

impl<S: Read + Write> Connection<S> {
    /// Sends a request with a JSON body and reads the response.
    ///
    /// # Errors
    /// When no well-formed answer comes within a minute (stretched on slow machines).
    pub fn ask(&mut self, method: &str, path: &str, body: &str) -> Result<Answer> {
        let mut response = self.begin(method, path, body)?;
        if response.header("transfer-encoding") != Some("chunked") {
            let length = response.header("content-length").map_or(Ok(0), str::parse)?;
            response.body = vec![0; length];
            self.0.read_exact(&mut response.body)?;
            return Ok(response);
        }
        loop {
            let mut size = String::new();
            self.0.read_line(&mut size)?;
            let size = usize::from_str_radix(size.trim(), 16)?;
            let mut chunk = vec![0; size + 2];
            self.0.read_exact(&mut chunk)?;
            response.body.extend_from_slice(&chunk[..size]);
            if size == 0 {
                return Ok(response);
            }
        }
    }

    /// Like [`Self::ask`], but leaves the possibly endless response body unread.
    ///
    /// # Errors
    /// The same errors as [`Self::ask`].
    pub fn begin(&mut self, method: &str, path: &str, body: &str) -> Result<Answer> {
        let length = body.len();
        let head = format!("{method} {path} HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\n");
        self.0.get_mut().write_all(format!("{head}Content-Length: {length}\r\n\r\n{body}").as_bytes())?;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            ensure!(self.0.read_until(b'\n', &mut head)? > 0, "{method} {path}: the server has hung up");
        }
        parse(&head, true).with_context(|| format!("{method} {path}"))
    }
}

fn parse(bytes: &[u8], head_only: bool) -> Result<Answer> {
    let end = bytes.windows(4).position(|window| window == b"\r\n\r\n").context("the answer has no end of headers")?;
    let head = String::from_utf8_lossy(bytes.get(..end).unwrap_or_default()).into_owned();
    let body = bytes.get(end + 4..).unwrap_or_default();
    let mut lines = head.split("\r\n");
    let status = lines
        .next()
        .and_then(|line| line.split(' ').nth(1))
        .and_then(|code| code.parse().ok())
        .context("the answer has no status")?;
    let headers: Vec<(String, String)> = lines
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.to_lowercase(), value.trim().to_owned()))
        .collect();
    let mut response = Answer { status, headers, body: Vec::new() };
    if head_only {
        return Ok(response);
    }
    response.body =
        if response.header("transfer-encoding") == Some("chunked") { unchunk(body)? } else { body.to_vec() };
    Ok(response)
}

fn unchunk(mut rest: &[u8]) -> Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let end = rest.windows(2).position(|window| window == b"\r\n").context("a chunk has no size")?;
        let size = String::from_utf8_lossy(rest.get(..end).unwrap_or_default()).into_owned();
        let size = usize::from_str_radix(size.trim(), 16)?;
        if size == 0 {
            return Ok(body);
        }
        let Some(data) = rest.get(end + 2..end + 2 + size) else {
            bail!("a chunk is cut short");
        };
        body.extend_from_slice(data);
        rest = rest.get(end + 2 + size + 2..).unwrap_or_default();
    }
}
