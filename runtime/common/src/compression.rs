//! Detects the compression of a tar archive from its first bytes, because media types and file names are often wrong. Also joins the
//! compressed streams of an archive.

use std::io::{self, BufRead, Read};
use std::ops::Range;

use crate::archive::{Archive, Options};

/// The size of a tar header.
const PREFIX_BYTES: usize = 512;
/// The position of `ustar` in a POSIX or GNU tar header.
const TAR_MAGIC_RANGE: Range<usize> = 257..262;

/// A compression format that Docker accepts for archives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    /// gzip (RFC 1952).
    Gzip,
    /// bzip2.
    Bzip2,
    /// xz.
    Xz,
    /// Zstandard (RFC 8878).
    Zstd,
}

impl Compression {
    /// Detects the format from the result of [`read_prefix`]. Returns `None` for uncompressed data.
    pub fn detect(prefix: &[u8]) -> Option<Self> {
        match prefix {
            // A plain tar starts with a file name, which can start with any of the magic numbers.
            _ if is_valid_tar_header(prefix) => None,
            [0x1f, 0x8b, ..] => Some(Self::Gzip),
            // A block, or the end of an empty stream.
            [b'B', b'Z', b'h', b'1'..=b'9', 0x31, 0x41, ..] | [b'B', b'Z', b'h', b'1'..=b'9', 0x17, 0x72, ..] => {
                Some(Self::Bzip2)
            }
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Some(Self::Xz),
            // A frame, or a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(Self::Zstd),
            _ => None,
        }
    }
}

/// Reads the bytes that identify the format of a stream, or the whole stream if it is shorter.
///
/// # Errors
/// The stream cannot be read.
pub fn read_prefix(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut prefix = Vec::with_capacity(PREFIX_BYTES);
    stream.take(PREFIX_BYTES as u64).read_to_end(&mut prefix)?;
    Ok(prefix)
}

/// Whether the result of [`read_prefix`] starts a plain tar archive, even a damaged one. V7 archives have no magic, so only their header's
/// checksum identifies them.
pub fn is_plain_tar(prefix: &[u8]) -> bool {
    prefix.get(TAR_MAGIC_RANGE) == Some(b"ustar") || is_valid_tar_header(prefix)
}

fn is_valid_tar_header(prefix: &[u8]) -> bool {
    prefix.first().is_some_and(|byte| *byte != 0) && Archive::new(prefix, Options::FILES).has_valid_start()
}

/// Decompresses one stream after another. Zeros may follow the last one, because bsdtar pads its output with them. Zeros between streams
/// are an error, because they may have replaced a stream.
#[derive(Debug)]
pub struct Concatenated<R, D> {
    /// The decoder of the current stream; `None` at the end of the input.
    decoder: Option<D>,
    new_decoder: fn(R) -> io::Result<D>,
    into_source: fn(D) -> R,
}

impl<R, D> Concatenated<R, D> {
    /// `new_decoder` must consume exactly one stream, and `into_source` returns the input that follows it.
    ///
    /// # Errors
    /// The error of `new_decoder`.
    pub fn new(source: R, new_decoder: fn(R) -> io::Result<D>, into_source: fn(D) -> R) -> io::Result<Self> {
        Ok(Self { decoder: Some(new_decoder(source)?), new_decoder, into_source })
    }
}

impl<R: BufRead, D: Read> Read for Concatenated<R, D> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(decoder) = &mut self.decoder {
            let length = decoder.read(buffer)?;
            if length > 0 || buffer.is_empty() {
                return Ok(length);
            }
            let Some(mut source) = self.decoder.take().map(self.into_source) else { break };
            if source.fill_buf()?.first().is_some_and(|byte| *byte != 0) {
                self.decoder = Some((self.new_decoder)(source)?);
            } else if skip_zeros(&mut source)? {
                let message = "data follows the zeros after a compressed stream, so the archive is damaged";
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
        }
        Ok(0)
    }
}

/// Skips zero bytes, and returns whether more input follows.
///
/// # Errors
/// The source cannot be read.
pub fn skip_zeros(source: &mut impl BufRead) -> io::Result<bool> {
    loop {
        let chunk = source.fill_buf()?;
        match chunk.iter().take_while(|byte| **byte == 0).count() {
            0 => return Ok(!chunk.is_empty()),
            zeros => source.consume(zeros),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn detect(mut stream: impl Read) -> Option<Compression> {
        Compression::detect(&read_prefix(&mut stream).unwrap())
    }

    #[test]
    fn compression_is_detected_when_magic_bytes_arrive_in_two_reads() {
        for (magic, expected) in [
            (&b"\x1f\x8b"[..], Some(Compression::Gzip)),
            (b"BZh91AY&SY", Some(Compression::Bzip2)),
            (b"\xfd7zXZ\0", Some(Compression::Xz)),
            (b"\x28\xb5\x2f\xfd", Some(Compression::Zstd)),
            (b"\x50\x2a\x4d\x18", Some(Compression::Zstd)),
            (b"BZhelp", None),
            (b"\x1f", None),
        ] {
            assert_eq!(detect(magic[..1].chain(&magic[1..])), expected, "{magic:?}");
        }
    }

    #[test]
    fn tar_whose_first_file_name_is_a_compression_magic_is_uncompressed() {
        for name in [&b"\x1f\x8b"[..], b"BZh91AY&SY", b"\xfd7zXZ", b"\x28\xb5\x2f\xfd", b"P*M\x18"] {
            for mut header in [tar::Header::new_old(), tar::Header::new_ustar(), tar::Header::new_gnu()] {
                header.as_old_mut().name[..name.len()].copy_from_slice(name);
                assert!(detect(&header.as_bytes()[..]).is_some(), "{name:?} without a checksum");
                header.set_cksum();
                assert_eq!(detect(&header.as_bytes()[..]), None, "{name:?}");
                assert!(is_plain_tar(header.as_bytes()));
            }
        }
    }

    #[test]
    fn empty_input_and_text_are_not_tar_archives() {
        for prefix in [&b""[..], b"FROM scratch\n", &[b'#'; PREFIX_BYTES]] {
            assert!(!is_plain_tar(prefix), "{prefix:?}");
        }
    }
}
