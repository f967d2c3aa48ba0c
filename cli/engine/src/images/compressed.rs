//! Transparent decompression of bzip2 and xz archives, which users have but registries do not serve. They are treated
//! as uncompressed input, because layers are stored as received and other tools would reject these formats.
//! [`skep_image`] handles gzip and zstd.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use bzip2::bufread::MultiBzDecoder;
use flate2::bufread::MultiGzDecoder;
use xz4rust::{XzDecoder, XzError};

/// The memory needed to decompress `xz -9` output.
const DICTIONARY_BYTES_MAX: usize = 64 << 20;
const BUFFER_BYTES: usize = 128 << 10;

/// Decompresses a bzip2 or xz archive; passes any other through.
///
/// # Errors
/// The archive cannot be read.
pub(super) fn decompress_bzip2_or_xz<'a>(archive: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut archive = BufReader::with_capacity(BUFFER_BYTES, archive);
    let mut magic = Vec::with_capacity(6);
    archive.by_ref().take(6).read_to_end(&mut magic)?;
    let archive = Cursor::new(magic.clone()).chain(archive);
    Ok(match magic.as_slice() {
        // Also check the block or end-of-stream magic: a file name in a plain tar may start with `BZh`.
        [b'B', b'Z', b'h', b'1'..=b'9', 0x31, 0x41] | [b'B', b'Z', b'h', b'1'..=b'9', 0x17, 0x72] => {
            Box::new(MultiBzDecoder::new(archive))
        }
        [0xfd, b'7', b'z', b'X', b'Z', 0] => {
            let decoder = XzDecoder::in_heap_with_alloc_dict_size(0, DICTIONARY_BYTES_MAX);
            Box::new(XzReader { source: archive, decoder, is_between: false })
        }
        _ => Box::new(archive),
    })
}

/// Decompresses a bzip2, xz or gzip archive.
///
/// # Errors
/// The archive cannot be read.
pub fn decompress_archive<'a>(archive: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut archive = BufReader::with_capacity(BUFFER_BYTES, decompress_bzip2_or_xz(archive)?);
    let is_gzip = archive.fill_buf()?.starts_with(&[0x1f, 0x8b]);
    Ok(if is_gzip { Box::new(MultiGzDecoder::new(archive)) } else { Box::new(archive) })
}

/// Decompresses one or more concatenated xz streams.
struct XzReader<R> {
    source: R,
    decoder: Box<XzDecoder<'static>>,
    /// One xz stream has ended, and the next has not started.
    is_between: bool,
}

impl<R: BufRead> XzReader<R> {
    /// Whether no further stream follows; streams may be separated by zero padding.
    fn is_at_eof(&mut self) -> io::Result<bool> {
        while self.is_between {
            let buffer = self.source.fill_buf()?;
            if buffer.is_empty() {
                return Ok(true);
            }
            let padding_len = buffer.iter().take_while(|byte| **byte == 0).count();
            self.is_between = padding_len == buffer.len();
            self.source.consume(padding_len);
        }
        Ok(false)
    }
}

impl<R: BufRead> Read for XzReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !buffer.is_empty() && !self.is_at_eof()? {
            let input = self.source.fill_buf()?;
            if input.is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let decode_result = self.decoder.decode(input, buffer).map_err(xz_to_io_error)?;
            self.source.consume(decode_result.input_consumed());
            if decode_result.is_end_of_stream() {
                self.decoder.reset();
                self.is_between = true;
            }
            if decode_result.output_produced() > 0 {
                return Ok(decode_result.output_produced());
            }
        }
        Ok(0)
    }
}

fn xz_to_io_error(error: XzError) -> io::Error {
    let reason = match error {
        XzError::DictionaryTooLarge(bytes) => {
            format!("xz needs {bytes} bytes of memory for it: compress it with xz -9 at most")
        }
        error => format!("invalid xz data: {error}"),
    };
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const XZ: &[u8] =
        b"\xfd7zXZ\x00\x00\x04\xe6\xd6\xb4F\x02\x00!\x01\x16\x00\x00\x00t/\xe5\xa3\x01\x00\x04skep\x0a\x00\x00\x00\
        \x00\x1b\x8fg\x07\x12_\x94\xd5\x00\x01\x1d\x05\xb8-\x80\xaf\x1f\xb6\xf3}\x01\x00\x00\x00\x00\x04YZ";
    /// An xz stream with a dictionary of 128 MiB.
    const LARGE: &[u8] =
        b"\xfd7zXZ\x00\x00\x01i\x22\xde6\x02\x00!\x01\x1e\x00\x00\x00\x9b\x07Qf\x01\x00\x04skep\x0a\x00\x00\x00\
        \x00#\x84\x81\x15\x00\x01\x19\x05\xbc\xe8\xec\xcb\x90B\x99\x0d\x01\x00\x00\x00\x00\x01YZ";
    const BZIP2: &[u8] =
        b"BZh91AY&SYRX\xa4\xdd\x00\x00\x02A\x80\x00\x10\x02\x08H\x00 \x000\xcd\x00\xc1\xa6\xc0qw$S\x85\x09\x05\
        %\x8aM\xd0";

    fn read(stream: &[u8]) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        decompress_bzip2_or_xz(stream)?.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    #[test]
    fn xz_and_bzip2_are_decompressed_and_other_input_passes_through() {
        assert_eq!((read(XZ).unwrap(), read(BZIP2).unwrap()), (b"skep\n".to_vec(), b"skep\n".to_vec()));
        assert_eq!(read(&[XZ, &[0; 8], XZ, &[0; 4]].concat()).unwrap(), b"skep\nskep\n");
        assert_eq!(read(&[BZIP2, BZIP2].concat()).unwrap(), b"skep\nskep\n");
        for other in [&b"BZhelp"[..], b"\x1f\x8b", b""] {
            assert_eq!(read(other).unwrap(), other);
        }
    }

    #[test]
    fn decompress_archive_reads_gzip_xz_bzip2_and_plain_input() {
        let mut packed = flate2::read::GzEncoder::new(&b"skep\n"[..], flate2::Compression::fast());
        let mut gzip = Vec::new();
        packed.read_to_end(&mut gzip).unwrap();
        for stream in [gzip.as_slice(), XZ, BZIP2, b"skep\n"] {
            let mut bytes = Vec::new();
            decompress_archive(stream).unwrap().read_to_end(&mut bytes).unwrap();
            assert_eq!(bytes, b"skep\n");
        }
    }

    #[test]
    fn corrupt_xz_or_bzip2_and_oversized_xz_dictionary_are_rejected() {
        assert_eq!(read(&XZ[..40]).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        assert!(read(&[&XZ[..30], &[0; 30]].concat()).unwrap_err().to_string().starts_with("invalid xz data: "));
        let error = read(LARGE).unwrap_err().to_string();
        assert_eq!(error, "xz needs 134217728 bytes of memory for it: compress it with xz -9 at most");
        assert!(read(&BZIP2[..20]).is_err());
    }
}
