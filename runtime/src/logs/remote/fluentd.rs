//! The `fluentd` log driver, using the forward protocol: MessagePack messages, optionally acknowledged.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::address::{Address, Host};
use super::connection::{Connection, Tls};
use super::{Driver, Message, RetryPolicy};
use crate::error::{Error, Result};
use crate::logs::attributes::ContainerInfo;
use crate::logs::options::Options;

const PORT: u16 = 24224;
/// The maximum length of an acknowledgement, in bytes.
const ACK_LEN_MAX: usize = 1024;

/// The `fluentd` log driver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fluentd {
    address: Address,
    tag: String,
    /// The fields common to all of a container's messages.
    record: BTreeMap<String, String>,
    is_async: bool,
    /// The buffer size in bytes.
    buffer: u64,
    retry_wait_ms: u64,
    max_retries: Option<u32>,
    /// Reconnect after this time; 0 is never.
    reconnect_ms: u64,
    /// Read and write timeouts; `None` for the default.
    read_timeout_ms: Option<u64>,
    write_timeout_ms: Option<u64>,
    sub_second: bool,
    request_ack: bool,
}

/// A time with nanoseconds.
#[derive(Serialize)]
#[serde(rename = "_ExtStruct")]
struct EventTime((i8, serde_bytes::ByteBuf));

/// The response to a message that requests an acknowledgement.
#[derive(Debug, Deserialize)]
struct AckResponse {
    ack: String,
}

impl Fluentd {
    /// Parses the driver's options.
    ///
    /// # Errors
    /// An option is invalid.
    pub(super) fn from_options(
        options: &mut Options<'_>,
        container_info: ContainerInfo<'_>,
        tag: String,
        attributes: BTreeMap<String, String>,
    ) -> Result<Self> {
        let (async_option, legacy_async_option) =
            (options.take_bool("fluentd-async")?, options.take_bool("fluentd-async-connect")?);
        if async_option.is_some() && legacy_async_option.is_some() {
            let message = "conflicting options: cannot specify both 'fluentd-async' and 'fluentd-async-connect'";
            return Err(Error::InvalidConfig(message.to_owned()));
        }
        let reconnect_interval_ms = options.take_duration_ms("fluentd-async-reconnect-interval")?.unwrap_or(0);
        if reconnect_interval_ms != 0 && !(100..=10_000).contains(&reconnect_interval_ms) {
            let message = "invalid value for fluentd-async-reconnect-interval: it must be between 100ms and 10s";
            return Err(Error::InvalidConfig(message.to_owned()));
        }
        let standard_fields =
            [("container_id", container_info.id.to_owned()), ("container_name", format!("/{}", container_info.name))];
        let standard_fields = standard_fields.map(|(name, value)| (name.to_owned(), value));
        Ok(Self {
            address: parse_address(options.take("fluentd-address"))?,
            tag,
            record: standard_fields.into_iter().chain(attributes).collect(),
            is_async: async_option.or(legacy_async_option).unwrap_or(false),
            buffer: options.take_byte_size("fluentd-buffer-limit")?.unwrap_or(1 << 20),
            retry_wait_ms: options.take_duration_ms("fluentd-retry-wait")?.unwrap_or(1000),
            max_retries: options.take_integer("fluentd-max-retries")?,
            reconnect_ms: reconnect_interval_ms,
            read_timeout_ms: options.take_duration_ms("fluentd-read-timeout")?.filter(|time| *time > 0),
            write_timeout_ms: options.take_duration_ms("fluentd-write-timeout")?.filter(|time| *time > 0),
            sub_second: options.take_bool("fluentd-sub-second-precision")?.unwrap_or(false),
            request_ack: options.take_bool("fluentd-request-ack")?.unwrap_or(false),
        })
    }

    /// Returns the encoded message and the ID expected in its acknowledgement.
    fn encode_forward_message(&self, message: &Message<'_>) -> io::Result<(Vec<u8>, Option<String>)> {
        let mut record: BTreeMap<&str, String> =
            [("source", message.stream.as_str().to_owned()), ("log", message.text.to_owned())].into();
        record.extend(self.record.iter().map(|(name, value)| (name.as_str(), value.clone())));
        if let Some(partial_line) = message.piece {
            record.extend([
                ("partial_message", "true".to_owned()),
                ("partial_id", partial_line.id.to_owned()),
                ("partial_ordinal", partial_line.ordinal.to_string()),
                ("partial_last", partial_line.last.to_string()),
            ]);
        }
        let chunk_id = self.request_ack.then(skep_common::names::random_id);
        let options: BTreeMap<&str, &String> = chunk_id.iter().map(|id| ("chunk", id)).collect();
        let seconds = message.time.as_second();
        let encoded_message = match self.sub_second {
            true => {
                let parts = [seconds as u32, message.time.subsec_nanosecond().unsigned_abs()];
                let time = EventTime((0, serde_bytes::ByteBuf::from(parts.map(u32::to_be_bytes).concat())));
                rmp_serde::to_vec(&(&self.tag, time, record, options))
            }
            false => rmp_serde::to_vec(&(&self.tag, seconds, record, options)),
        };
        Ok((encoded_message.map_err(io::Error::other)?, chunk_id))
    }
}

/// Parses `fluentd-address`, the only address that may omit the protocol.
fn parse_address(text: Option<&str>) -> Result<Address> {
    let text = text.unwrap_or("127.0.0.1");
    let invalid_error = || Error::InvalidConfig(format!("invalid fluentd-address {text}"));
    let parse_host = |location: &str| {
        let default_host = if location.rfind(':') == Some(0) { "127.0.0.1" } else { "" };
        Host::parse(&format!("{default_host}{location}"), Some(PORT)).ok_or_else(invalid_error)
    };
    match text.split_once("://") {
        None => parse_host(text).map(Address::Tcp),
        Some(("tcp", location)) if location.starts_with(':') => parse_host(location).map(Address::Tcp),
        Some(("tls", location)) => parse_host(location).map(Address::Tls),
        Some(_) => match Address::parse("fluentd-address", text, Some(PORT))? {
            address @ (Address::Tcp(_) | Address::Unix(_)) => Ok(address),
            Address::Tls(_) | Address::Udp(_) | Address::Unixgram(_) => Err(invalid_error()),
        },
    }
}

impl Driver for Fluentd {
    fn connect(&self) -> io::Result<Connection> {
        let connection = Connection::open(&self.address, &Tls::default())?;
        let [read_timeout, write_timeout] =
            [self.read_timeout_ms, self.write_timeout_ms].map(|time| time.map(Duration::from_millis));
        connection.set_timeouts(read_timeout, write_timeout)?;
        Ok(connection)
    }

    fn send(&self, connection: &mut Connection, message: &Message<'_>) -> io::Result<()> {
        let (encoded_message, chunk_id) = self.encode_forward_message(message)?;
        connection.send(&encoded_message)?;
        let Some(chunk_id) = chunk_id else { return Ok(()) };
        let (mut response, mut length) = ([0; ACK_LEN_MAX], 0);
        while length < ACK_LEN_MAX {
            match connection.read(&mut response[length..])? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => length += count,
            }
            if let Ok(AckResponse { ack }) = rmp_serde::from_slice(&response[..length]) {
                return if ack == chunk_id { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) };
            }
        }
        Err(io::ErrorKind::InvalidData.into())
    }

    fn patience(&self) -> RetryPolicy {
        RetryPolicy {
            later: self.is_async,
            buffer: usize::try_from(self.buffer).unwrap_or(usize::MAX),
            delay: Duration::from_millis(self.retry_wait_ms),
            attempts: self.max_retries,
            renew: (self.is_async && self.reconnect_ms > 0).then(|| Duration::from_millis(self.reconnect_ms)),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::super::Remote;
    use super::super::tests::{message, remote};
    use super::*;

    fn fluentd(options: &[(&str, &str)]) -> Fluentd {
        match remote("fluentd", options).unwrap() {
            Remote::Fluentd(fluentd) => fluentd,
            other => unreachable!("{other:?}"),
        }
    }

    type Packed<T> = (String, T, BTreeMap<String, String>, BTreeMap<String, String>);

    #[test]
    fn fluentd_message_has_tag_time_and_record() {
        let fluentd = fluentd(&[("tag", "t"), ("labels", "tier")]);
        let (packed, chunk) = fluentd.encode_forward_message(&message("hello")).unwrap();
        let (tag, time, record, options): Packed<i64> = rmp_serde::from_slice(&packed).unwrap();
        assert_eq!((tag.as_str(), time, chunk, options.len()), ("t", 1_767_323_045, None, 0));
        let expected = [
            ("container_id", "0123456789abcdef".repeat(4)),
            ("container_name", "/web".to_owned()),
            ("log", "hello".to_owned()),
            ("source", "stdout".to_owned()),
            ("tier", "web".to_owned()),
        ];
        assert_eq!(record, expected.map(|(name, value)| (name.to_owned(), value)).into());
    }

    #[test]
    fn fluentd_sub_second_precision_encodes_nanoseconds() {
        let fluentd = fluentd(&[("tag", "t"), ("fluentd-sub-second-precision", "true")]);
        let (packed, _) = fluentd.encode_forward_message(&message("hello")).unwrap();
        // MessagePack: a four-element array, the tag "t", and extension type 0 with eight bytes.
        let expected =
            [&[0x94, 0xa1, b't', 0xd7, 0][..], &1_767_323_045_u32.to_be_bytes(), &678_901_234_u32.to_be_bytes()];
        assert!(packed.starts_with(&expected.concat()), "{packed:x?}");
    }

    #[test]
    fn fluentd_send_succeeds_only_with_matching_ack() {
        let fluentd = fluentd(&[("fluentd-request-ack", "true")]);
        for is_right in [true, false] {
            let (client_end, mut server_end) = UnixStream::pair().unwrap();
            let server = std::thread::spawn(move || {
                let mut buffer = vec![0; 4096];
                let length = server_end.read(&mut buffer).unwrap();
                let (_, _, _, options): Packed<i64> = rmp_serde::from_slice(&buffer[..length]).unwrap();
                let id = if is_right { options["chunk"].clone() } else { "another".to_owned() };
                server_end.write_all(&rmp_serde::to_vec(&BTreeMap::from([("ack", id)])).unwrap()).unwrap();
            });
            assert_eq!(fluentd.send(&mut Connection::Unix(client_end), &message("hello")).is_ok(), is_right);
            server.join().unwrap();
        }
    }

    #[test]
    fn fluentd_read_and_write_timeouts_are_applied() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let _listener = UnixListener::bind(&path).unwrap();
        let address = format!("unix://{}", path.display());
        for (read, write, expected) in [("3s", "5s", [3, 5]), ("", "0s", [10, 10])] {
            let options = [("fluentd-read-timeout", read), ("fluentd-write-timeout", write)];
            let fluentd = fluentd(&[&options[..], &[("fluentd-address", address.as_str())]].concat());
            let Connection::Unix(stream) = fluentd.connect().unwrap() else { unreachable!() };
            let times = [stream.read_timeout().unwrap(), stream.write_timeout().unwrap()];
            assert_eq!(times, expected.map(|seconds| Some(Duration::from_secs(seconds))));
        }
    }

    #[test]
    fn fluentd_options_match_docker() {
        let host = |name: &str, port| Address::Tcp(Host { name: name.to_owned(), port });
        assert_eq!(fluentd(&[]).address, host("127.0.0.1", 24224));
        assert_eq!(fluentd(&[("fluentd-address", "log:1")]).address, host("log", 1));
        for address in [":24225", "tcp://:24225"] {
            assert_eq!(fluentd(&[("fluentd-address", address)]).address, host("127.0.0.1", 24225));
        }
        assert_eq!(
            fluentd(&[("fluentd-address", "tls://log")]).address,
            Address::Tls(Host { name: "log".to_owned(), port: 24224 })
        );
        assert_eq!(fluentd(&[("fluentd-address", "unix:///f.sock")]).address, Address::Unix("/f.sock".into()));
        let configured = fluentd(&[
            ("fluentd-async", "true"),
            ("fluentd-buffer-limit", "2m"),
            ("fluentd-retry-wait", "250ms"),
            ("fluentd-max-retries", "5"),
            ("fluentd-async-reconnect-interval", "2s"),
        ]);
        let expected = RetryPolicy {
            later: true,
            buffer: 2 << 20,
            delay: Duration::from_millis(250),
            attempts: Some(5),
            renew: Some(Duration::from_secs(2)),
        };
        assert_eq!(configured.patience(), expected);
        for bad in [
            &[("fluentd-address", "udp://a")][..],
            &[("fluentd-async", "true"), ("fluentd-async-connect", "true")],
            &[("fluentd-async-reconnect-interval", "1ms")],
            &[("fluentd-retry-wait", "5")],
        ] {
            assert!(remote("fluentd", bad).is_err(), "{bad:?}");
        }
    }
}
