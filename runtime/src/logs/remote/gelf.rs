//! The `gelf` log driver: Graylog's JSON, in compressed chunks over UDP or as a stream over TCP.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::Duration;

use flate2::Compression;
use flate2::write::{GzEncoder, ZlibEncoder};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::address::Address;
use super::connection::{Connection, Tls};
use super::{Driver, Message, RetryPolicy};
use crate::error::{Error, Result};
use crate::logs::LogStream;
use crate::logs::attributes::ContainerInfo;
use crate::logs::options::Options;

/// Message bytes per datagram, the chunk size of Graylog's own clients.
const CHUNK: usize = 1408;
/// The receiver discards a message with more chunks.
const CHUNKS_MAX: usize = 128;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum CompressionType {
    Gzip,
    Zlib,
    None,
}

/// The `gelf` log driver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Gelf {
    address: Address,
    packing: CompressionType,
    /// The compression level, 0 to 9.
    level: u32,
    attempts: u32,
    delay_s: u64,
    host: String,
    /// The fields common to all of a container's messages.
    fields: BTreeMap<String, String>,
}

impl Gelf {
    /// Parses the driver's options.
    ///
    /// # Errors
    /// An option is invalid, or does not apply to the chosen protocol (UDP or TCP).
    pub(super) fn from_options(
        options: &mut Options<'_>,
        container_info: ContainerInfo<'_>,
        tag: String,
        attributes: BTreeMap<String, String>,
    ) -> Result<Self> {
        let reject = |message: &str| Err(Error::InvalidConfig(message.to_owned()));
        let Some(address) = options.take("gelf-address") else {
            return reject("gelf-address is a required parameter");
        };
        let address = Address::parse("gelf-address", address, None)?;
        let compression_type = options.take_parsed("gelf-compression-type", |value| match value {
            "gzip" => Some(CompressionType::Gzip),
            "zlib" => Some(CompressionType::Zlib),
            "none" => Some(CompressionType::None),
            _ => None,
        })?;
        let compression_level =
            options.take_parsed("gelf-compression-level", |value| match value.parse::<i32>().ok()? {
                -1 => Some(Compression::default().level()),
                compression_level => {
                    u32::try_from(compression_level).ok().filter(|compression_level| *compression_level <= 9)
                }
            })?;
        let (attempts, delay) =
            (options.take_integer("gelf-tcp-max-reconnect")?, options.take_integer("gelf-tcp-reconnect-delay")?);
        match address {
            Address::Udp(_) if attempts.or(delay).is_some() => {
                return reject("\"gelf-tcp-max-reconnect\" and \"gelf-tcp-reconnect-delay\" are only valid for TCP");
            }
            Address::Tcp(_) if compression_type.is_some() || compression_level.is_some() => {
                return reject("compression is only supported on UDP");
            }
            Address::Udp(_) | Address::Tcp(_) => {}
            _ => return reject("gelf: endpoint needs to be TCP or UDP"),
        }
        let standard_fields = [
            ("_container_id", container_info.id.to_owned()),
            ("_container_name", container_info.name.to_owned()),
            ("_image_id", container_info.image_id.to_owned()),
            ("_image_name", container_info.image.to_owned()),
            ("_command", container_info.command_line()),
            ("_tag", tag),
            ("_created", container_info.created.to_string()),
        ];
        let standard_fields = standard_fields.map(|(name, value)| (name.to_owned(), value));
        let extra_fields =
            attributes.into_iter().map(|(name, value)| (format!("_{}", name.trim_start_matches('_')), value));
        Ok(Self {
            address,
            packing: compression_type.unwrap_or(CompressionType::Gzip),
            level: compression_level.unwrap_or(1),
            attempts: attempts.unwrap_or(3),
            delay_s: delay.unwrap_or(1).into(),
            host: container_info.host.to_owned(),
            fields: standard_fields.into_iter().chain(extra_fields).collect(),
        })
    }

    fn encode_json(&self, message: &Message<'_>) -> Vec<u8> {
        let syslog_level = if message.stream == LogStream::Stderr { 3 } else { 6 };
        let standard_fields: [(&str, Value); 5] = [
            ("version", "1.1".into()),
            ("host", self.host.as_str().into()),
            ("short_message", message.text.into()),
            ("timestamp", (message.time.as_millisecond() as f64 / 1000.0).into()),
            ("level", syslog_level.into()),
        ];
        let standard_fields = standard_fields.into_iter().map(|(name, value)| (name.to_owned(), value));
        let fields = self.fields.iter().map(|(name, value)| (name.clone(), value.as_str().into()));
        Value::Object(standard_fields.chain(fields).collect::<Map<_, _>>()).to_string().into_bytes()
    }

    fn compress(&self, json: Vec<u8>) -> io::Result<Vec<u8>> {
        let level = Compression::new(self.level);
        match self.packing {
            CompressionType::None => Ok(json),
            CompressionType::Gzip => {
                let mut encoder = GzEncoder::new(Vec::new(), level);
                encoder.write_all(&json)?;
                encoder.finish()
            }
            CompressionType::Zlib => {
                let mut encoder = ZlibEncoder::new(Vec::new(), level);
                encoder.write_all(&json)?;
                encoder.finish()
            }
        }
    }
}

/// Splits a message into GELF chunks, each of which identifies the message.
fn split_into_udp_chunks(message: &[u8], id: [u8; 8]) -> Vec<Vec<u8>> {
    if message.len() <= CHUNK {
        return vec![message.to_vec()];
    }
    let chunks: Vec<&[u8]> = message.chunks(CHUNK).take(CHUNKS_MAX).collect();
    let count = chunks.len() as u8;
    let to_datagram = |(index, chunk): (usize, &&[u8])| [&[0x1e, 0x0f], &id[..], &[index as u8, count], chunk].concat();
    chunks.iter().enumerate().map(to_datagram).collect()
}

impl Driver for Gelf {
    fn connect(&self) -> io::Result<Connection> {
        Connection::open(&self.address, &Tls::default())
    }

    fn send(&self, connection: &mut Connection, message: &Message<'_>) -> io::Result<()> {
        if message.text.is_empty() {
            return Ok(());
        }
        let mut json = self.encode_json(message);
        if let Address::Tcp(_) = self.address {
            json.push(0);
            return connection.send(&json);
        }
        let datagrams = split_into_udp_chunks(&self.compress(json)?, rand::random());
        datagrams.iter().try_for_each(|datagram| connection.send(datagram))
    }

    fn patience(&self) -> RetryPolicy {
        RetryPolicy {
            attempts: Some(self.attempts),
            delay: Duration::from_secs(self.delay_s),
            ..RetryPolicy::default()
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Read;

    use flate2::read::{GzDecoder, ZlibDecoder};

    use super::super::Remote;
    use super::super::tests::{message, remote};
    use super::*;

    fn gelf(options: &[(&str, &str)]) -> Gelf {
        match remote("gelf", &[&[("gelf-address", "udp://a:1")], options].concat()).unwrap() {
            Remote::Gelf(gelf) => gelf,
            other => unreachable!("{other:?}"),
        }
    }

    #[test]
    fn gelf_message_has_docker_fields_with_any_compression() {
        let expected = gelf(&[("env", "STAGE")]).encode_json(&message("hello"));
        let decoded: Value = serde_json::from_slice(&expected).unwrap();
        assert_eq!(
            (&decoded["short_message"], &decoded["level"], &decoded["_STAGE"]),
            (&"hello".into(), &6.into(), &"prod".into())
        );
        assert_eq!(
            (&decoded["_command"], &decoded["timestamp"]),
            (&"/entry serve -v".into(), &1_767_323_045.678.into())
        );
        let packed = |packing| gelf(&[("gelf-compression-type", packing)]).compress(expected.clone()).unwrap();
        let (mut one, mut two) = (Vec::new(), Vec::new());
        GzDecoder::new(packed("gzip").as_slice()).read_to_end(&mut one).unwrap();
        ZlibDecoder::new(packed("zlib").as_slice()).read_to_end(&mut two).unwrap();
        assert_eq!([one, two, packed("none")], [expected.clone(), expected.clone(), expected]);
    }

    #[test]
    fn long_gelf_message_is_split_into_udp_chunks() {
        assert_eq!(split_into_udp_chunks(b"short", [7; 8]), [b"short"]);
        let long: Vec<u8> = (0..CHUNK * 2 + 5).map(|index| index as u8).collect();
        let parts = split_into_udp_chunks(&long, [7; 8]);
        assert_eq!(parts.len(), 3);
        for (index, part) in parts.iter().enumerate() {
            assert_eq!(part[..12], [0x1e, 0x0f, 7, 7, 7, 7, 7, 7, 7, 7, index as u8, 3]);
        }
        assert_eq!(parts.iter().flat_map(|part| &part[12..]).copied().collect::<Vec<_>>(), long);
    }

    #[test]
    fn invalid_or_wrong_protocol_gelf_options_are_rejected() {
        for bad in [
            &[][..],
            &[("gelf-address", "udp://a")],
            &[("gelf-address", "unix:///a")],
            &[("gelf-address", "tcp://a:1"), ("gelf-compression-type", "gzip")],
            &[("gelf-address", "udp://a:1"), ("gelf-tcp-max-reconnect", "1")],
            &[("gelf-address", "udp://a:1"), ("gelf-compression-level", "10")],
        ] {
            assert!(remote("gelf", bad).is_err(), "{bad:?}");
        }
        assert_eq!(gelf(&[("gelf-compression-level", "9")]).level, 9);
    }
}
