//! Reads the files that a user names, up to a size limit, and turns bytes into text.
//!
//! An error gives the cause as "it is …". The caller says which file, stream or secret "it" is.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs::{Encoding, UTF_8};
use thiserror::Error;

/// The size limit of a file whose format has no limit of its own.
pub const FILE_BYTES_MAX: usize = 64 << 20;

/// Bytes that cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("it is not UTF-8 text: save it as UTF-8")]
pub struct NotText;

impl From<NotText> for io::Error {
    fn from(error: NotText) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Decodes UTF-8, or the encoding that a byte order mark names, and removes the mark. Bad bytes become U+FFFD, and the second value says
/// whether there were any. That suits a format whose comments may be in any encoding.
pub fn decode_lossy(bytes: &[u8]) -> (Cow<'_, str>, bool) {
    let (text, _, has_bad_bytes) = UTF_8.decode(bytes);
    (text, has_bad_bytes)
}

/// The text of [`decode_lossy`], if all of it is valid.
///
/// # Errors
/// There are bad bytes.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (text, has_bad_bytes) = decode_lossy(bytes);
    if has_bad_bytes { Err(NotText) } else { Ok(text) }
}

/// The length of the byte order mark that `bytes` start with: 2 for UTF-16, 3 for UTF-8, and otherwise 0.
pub fn mark_length(bytes: &[u8]) -> usize {
    Encoding::for_bom(bytes).map_or(0, |(_, length)| length)
}

/// Reads `source` to its end. It counts what it reads, so the limit also holds for pipes and devices.
///
/// # Errors
/// Reading fails, or there are more than `limit` bytes.
pub fn read(source: impl Read, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    check_size(&bytes, limit)?;
    Ok(bytes)
}

/// Reads a file of at most [`FILE_BYTES_MAX`].
///
/// # Errors
/// The file cannot be read, or is too large.
pub fn read_file(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read(File::open(path)?, FILE_BYTES_MAX)
}

/// Reads a file like [`read_file`], and [decodes](decode) it.
///
/// # Errors
/// The file cannot be read, is too large, or is not text.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(decode(&read_file(path)?)?.into_owned())
}

/// Reads a file like [`read_file`], and [replaces bad bytes](decode_lossy).
///
/// # Errors
/// The file cannot be read, or is too large.
pub fn read_text_lossy(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(decode_lossy(&read_file(path)?).0.into_owned())
}

/// Applies a size limit to bytes that are already in memory.
///
/// # Errors
/// [`io::ErrorKind::FileTooLarge`] if there are more than `limit`.
pub fn check_size(bytes: &[u8], limit: usize) -> io::Result<()> {
    if bytes.len() <= limit {
        return Ok(());
    }
    let size = match limit.trailing_zeros() {
        20.. => format!("{} MiB", limit >> 20),
        10.. => format!("{} KiB", limit >> 10),
        _ => format!("{limit} bytes"),
    };
    Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it is larger than {size}")))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn text_file_follows_its_byte_order_mark() {
        let (file, marked) = (tempfile::NamedTempFile::new().unwrap(), "\u{feff}A=ü🐝\r\n");
        for bytes in [
            "A=ü🐝\r\n".as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ] {
            std::fs::write(file.path(), &bytes).unwrap();
            assert_eq!(read_text(file.path()).unwrap(), "A=ü🐝\r\n", "{bytes:?}");
        }
    }

    #[test]
    fn bad_bytes_are_refused_or_replaced_but_a_written_replacement_character_is_text() {
        for bytes in [&b"f\xfcr"[..], b"\xef\xbb\xbf\xfc", b"\xff\xfea", b"\xff\xfe\x00\xd8a\0"] {
            assert_eq!(decode(bytes), Err(NotText), "{bytes:?}");
        }
        assert_eq!(decode_lossy(b"f\xfcr"), ("f\u{fffd}r".into(), true));
        assert_eq!(decode("\u{fffd}".as_bytes()).unwrap(), "\u{fffd}");
    }

    #[test]
    fn endless_input_is_refused_with_the_limit() {
        assert_eq!(read(&b"abc"[..], 3).unwrap(), b"abc");
        for (limit, size) in [(3, "3 bytes"), (500 << 10, "500 KiB"), (1 << 20, "1 MiB")] {
            assert_eq!(read(io::repeat(0), limit).unwrap_err().to_string(), format!("it is larger than {size}"));
        }
        assert_eq!(read_file("/dev/zero").unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }
}
