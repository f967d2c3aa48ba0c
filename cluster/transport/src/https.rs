//! A minimal HTTPS client for servers outside the swarm: one HTTP/1.1 request per TLS connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// The size limit of a response. No legitimate response is larger.
const RESPONSE_BYTES_MAX: usize = 256 << 10;

/// The host that `uri` names, without the brackets of an IPv6 address.
pub fn host_of(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_matches(['[', ']'])
}

/// Posts JSON to `uri`, whose host is at `addr`. Returns the response status and body.
///
/// # Errors
/// If the connection fails, the server's identity does not match `uri`, or the response is invalid.
pub async fn post_json(
    addr: SocketAddr,
    uri: &Uri,
    tls: Arc<ClientConfig>,
    json_body: Vec<u8>,
) -> io::Result<(StatusCode, Bytes)> {
    let name = ServerName::try_from(host_of(uri).to_owned()).map_err(io::Error::other)?;
    let stream = TlsConnector::from(tls).connect(name, TcpStream::connect(addr).await?).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    let request = Request::post(uri.path_and_query().map_or("/", |path| path.as_str()))
        .header(HOST, uri.authority().map(|authority| authority.as_str()).unwrap_or_default())
        .header(CONTENT_TYPE, "application/json")
        .body(Full::new(Bytes::from(json_body)))
        .map_err(io::Error::other)?;
    let send_and_receive = async move {
        let response = sender.send_request(request).await.map_err(io::Error::other)?;
        let status = response.status();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await.map_err(io::Error::other)?;
        Ok::<_, io::Error>((status, body.to_bytes()))
    };
    // The HTTP connection closes when `send_and_receive` finishes, because that future owns the only request sender.
    tokio::join!(send_and_receive, connection).0
}
