//! Streams an HTTP(S) download into a blocking reader, for `import`.

use std::io::{self, Read};

use bytes::Bytes;
use futures::TryStreamExt;
use reqwest::Url;
use skep_common::blocking::run_blocking_or_unwind;
use tokio::sync::mpsc;

use crate::registries::{Endpoint, Scheme};
use crate::registry::{RegistryError, RegistrySettings, Transport};

/// Maximum number of downloaded chunks queued for the reader.
const QUEUED_CHUNKS_MAX: usize = 16;

/// Calls `consume` on a blocking thread with a reader of `url` (`http` or `https`), and returns its result.
///
/// # Errors
/// The request failed, or the response was cut off. In that case the reader passed to `consume` also returned an error.
pub async fn download<T: Send + 'static>(
    url: &str,
    settings: &RegistrySettings,
    consume: impl FnOnce(&mut dyn Read) -> T + Send + 'static,
) -> Result<T, RegistryError> {
    let (transport, url) = transport_for_url(url, settings)?;
    let mut chunks = transport.body_chunks(transport.get_url(&url).await?);
    let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let consumer_task =
        run_blocking_or_unwind(move || consume(&mut ChunkReader { receiver, piece: Bytes::new(), is_over: false }));
    let download_future = async {
        loop {
            let chunk = chunks.try_next().await;
            let is_last = !matches!(chunk, Ok(Some(_)));
            let (item, failure) = match chunk {
                Ok(chunk) => (Ok(chunk.unwrap_or_default()), None),
                Err(error) => (Err(io::Error::other(error.to_string())), Some(error)),
            };
            // A failed send means that the consumer has stopped reading the download. That is not a download error; the consumer returns
            // its own error, if any.
            if sender.send(item).await.is_err() || is_last {
                return failure;
            }
        }
    };
    let (failure, consumer_result) = futures::future::join(download_future, consumer_task).await;
    failure.map_or(Ok(consumer_result), Err)
}

fn transport_for_url(text: &str, settings: &RegistrySettings) -> Result<(Transport, Url), RegistryError> {
    let invalid_url_error = |reason: &str| RegistryError::Client { host: text.to_owned(), reason: reason.to_owned() };
    let url = Url::parse(text).map_err(|error| invalid_url_error(&format!("invalid URL: {error}")))?;
    let scheme = match url.scheme() {
        "https" => Scheme::Https,
        "http" => Scheme::Http,
        _ => return Err(invalid_url_error("the URL scheme must be http or https")),
    };
    let host = url.host_str().ok_or_else(|| invalid_url_error("the URL has no host"))?;
    let host = url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"));
    let endpoint = Endpoint { registry: host.clone(), host, repository: String::new(), scheme, is_mirror: false };
    Ok((Transport::new(endpoint, None, settings)?, url))
}

/// Reads the downloaded chunks. An end without the end marker is an error: a truncated archive could pass for a whole
/// one.
struct ChunkReader {
    receiver: mpsc::Receiver<io::Result<Bytes>>,
    piece: Bytes,
    is_over: bool,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.piece.is_empty() && !self.is_over {
            self.piece = self.receiver.blocking_recv().unwrap_or(Err(io::ErrorKind::UnexpectedEof.into()))?;
            self.is_over = self.piece.is_empty();
        }
        let count = buffer.len().min(self.piece.len());
        buffer[..count].copy_from_slice(&self.piece.split_to(count));
        Ok(count)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Write;
    use std::net::TcpListener;

    use super::*;

    /// Downloads from a server that sends `body` and declares a length of `length` bytes.
    async fn asked(status: &str, body: &'static [u8], length: usize) -> Result<io::Result<Vec<u8>>, RegistryError> {
        skep_http::install_crypto_provider();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/a/b.tar?c=d", listener.local_addr().unwrap());
        let head = format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n");
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = [0; 4096];
            let count = stream.read(&mut request).unwrap();
            stream.write_all(head.as_bytes()).unwrap();
            stream.write_all(body).unwrap();
            String::from_utf8_lossy(&request[..count]).into_owned()
        });
        let settings = RegistrySettings::default();
        let result = download(&url, &settings, |archive| {
            let mut read = Vec::new();
            archive.read_to_end(&mut read).map(|_| read)
        });
        let result = result.await;
        assert!(server.join().unwrap().starts_with("GET /a/b.tar?c=d HTTP/1.1"));
        result
    }

    #[tokio::test]
    async fn download_returns_the_complete_body_or_fails() {
        assert_eq!(asked("200 OK", b"archive", 7).await.unwrap().unwrap(), b"archive");
        assert!(asked("200 OK", b"archive", 8).await.is_err());
        assert!(matches!(asked("404 Not Found", b"", 0).await, Err(RegistryError::Status { status: 404, .. })));
        let settings = RegistrySettings::default();
        for odd in ["ftp://a/b", "http:", "a"] {
            assert!(matches!(download(odd, &settings, |_| ()).await, Err(RegistryError::Client { .. })), "{odd}");
        }
    }
}
