//! Transparent decompression of the archives that users supply: gzip, bzip2, xz and zstd.

use std::io::{self, BufRead, BufReader, Cursor, Read, Seek, Write};
use std::path::Path;

use bzip2::bufread::BzDecoder;
use skep_common::compression::{Compression, Concatenated, read_prefix, skip_zeros};
use xz4rust::{XzDecoder, XzError};

/// The memory needed to decompress `xz -9` output.
const DICTIONARY_BYTES_MAX: usize = 64 << 20;
const BUFFER_BYTES: usize = 128 << 10;

/// Recognizes an archive's compression by its first bytes, and returns the whole archive with it.
fn detect_compression<R: Read>(mut archive: R) -> io::Result<(Option<Compression>, impl BufRead + use<R>)> {
    let prefix = read_prefix(&mut archive)?;
    Ok((Compression::detect(&prefix), BufReader::with_capacity(BUFFER_BYTES, Cursor::new(prefix).chain(archive))))
}

fn decoder<'a>(compression: Option<Compression>, archive: impl BufRead + 'a) -> io::Result<Box<dyn Read + 'a>> {
    Ok(match compression {
        Some(Compression::Gzip) => Box::new(skep_image::padded_gzip_decoder(archive)?),
        Some(Compression::Bzip2) => {
            Box::new(Concatenated::new(archive, |source| Ok(BzDecoder::new(source)), BzDecoder::into_inner)?)
        }
        Some(Compression::Xz) => {
            Box::new(Concatenated::new(archive, |source| Ok(XzReader::new(source)), |reader| reader.source)?)
        }
        Some(Compression::Zstd) => Box::new(skep_image::padded_zstd_decoder(archive)?),
        None => Box::new(archive),
    })
}

/// Decompresses a bzip2 or xz archive, and passes any other through. [`skep_image`] stores gzip and zstd layers as received, but other
/// tools would reject a layer in these two formats.
///
/// # Errors
/// The archive cannot be read.
pub(super) fn decompress_bzip2_or_xz<'a>(archive: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let (compression, archive) = detect_compression(archive)?;
    decoder(compression.filter(|compression| matches!(compression, Compression::Bzip2 | Compression::Xz)), archive)
}

/// Decompresses a gzip, bzip2, xz or zstd archive. Its checksum is verified only when the result is read to its end.
///
/// # Errors
/// The archive cannot be read.
pub(crate) fn decompress_archive<'a>(archive: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    Ok(decompress_if_compressed(archive)?.0)
}

/// Like [`decompress_archive`], but also returns whether the archive was compressed.
pub(super) fn decompress_if_compressed<'a>(archive: impl Read + 'a) -> io::Result<(Box<dyn Read + 'a>, bool)> {
    let (compression, archive) = detect_compression(archive)?;
    Ok((decoder(compression, archive)?, compression.is_some()))
}

/// Like `decompress_archive`, but verifies a compressed archive before it returns any of its data, so that damaged files replace
/// nothing. The compressed archive is kept in an unnamed file in `spool_dir` meanwhile.
///
/// # Errors
/// The archive cannot be read, is damaged, or does not fit in `spool_dir`.
pub fn decompress_verified_archive<'a>(archive: impl Read + 'a, spool_dir: &Path) -> io::Result<Box<dyn Read + 'a>> {
    let (compression, mut archive) = detect_compression(archive)?;
    if compression.is_none() {
        return Ok(Box::new(archive));
    }
    let spool_error = |error: io::Error| {
        let directory = spool_dir.display();
        io::Error::other(format!(
            "cannot store the compressed archive in {directory} to verify it: {error}: make room there, or decompress it first"
        ))
    };
    let mut spool = tempfile::tempfile_in(spool_dir).map_err(spool_error)?;
    while let chunk @ [_, ..] = archive.fill_buf()? {
        spool.write_all(chunk).map_err(spool_error)?;
        let length = chunk.len();
        archive.consume(length);
    }
    spool.rewind()?;
    io::copy(&mut decompress_archive(&spool)?, &mut io::sink()).map_err(|error| {
        io::Error::new(io::ErrorKind::InvalidData, format!("decompressing it failed, so nothing was copied: {error}"))
    })?;
    spool.rewind()?;
    decompress_archive(spool)
}

/// Decompresses one xz stream, and consumes its padding. Only the xz format allows zeros between streams.
struct XzReader<R> {
    source: R,
    decoder: Box<XzDecoder<'static>>,
    has_ended: bool,
}

impl<R> XzReader<R> {
    fn new(source: R) -> Self {
        Self { source, decoder: XzDecoder::in_heap_with_alloc_dict_size(0, DICTIONARY_BYTES_MAX), has_ended: false }
    }
}

impl<R: BufRead> Read for XzReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !buffer.is_empty() && !self.has_ended {
            let input = self.source.fill_buf()?;
            if input.is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let decode_result = self.decoder.decode(input, buffer).map_err(xz_to_io_error)?;
            self.source.consume(decode_result.input_consumed());
            self.has_ended = decode_result.is_end_of_stream();
            if self.has_ended {
                skip_zeros(&mut self.source)?;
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
        XzError::Sha256NotSupported => "xz with --check=sha256 is not supported: decompress it first".to_owned(),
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
    const ZSTD: &[u8] = b"\x28\xb5\x2f\xfd\x20\x05\x29\x00\x00skep\n";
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
    fn decompress_archive_reads_gzip_xz_bzip2_zstd_and_plain_input() {
        for stream in [gzip().as_slice(), XZ, BZIP2, ZSTD, b"skep\n"] {
            let mut bytes = Vec::new();
            decompress_archive(stream).unwrap().read_to_end(&mut bytes).unwrap();
            assert_eq!(bytes, b"skep\n");
        }
    }

    #[test]
    fn zstd_archive_may_have_skippable_frames_and_padding_but_no_truncated_frame() {
        let read = |parts: &[&[u8]]| io::read_to_string(decompress_archive(Cursor::new(parts.concat())).unwrap());
        let skippable_frame = b"\x50\x2a\x4d\x18\x01\0\0\0x";
        assert_eq!(read(&[skippable_frame, ZSTD, skippable_frame, ZSTD, &[0; 512]]).unwrap(), "skep\nskep\n");
        for length in 1..ZSTD.len() {
            assert!(read(&[ZSTD, &ZSTD[..length]]).is_err(), "{length}");
        }
    }

    fn gzip() -> Vec<u8> {
        let mut gzip = Vec::new();
        flate2::read::GzEncoder::new(&b"skep\n"[..], flate2::Compression::fast()).read_to_end(&mut gzip).unwrap();
        gzip
    }

    #[test]
    fn compressed_archive_may_have_several_streams_and_zero_padding() {
        for stream in [gzip().as_slice(), XZ, BZIP2] {
            let archive = [stream, stream, &[0; 10_240]].concat();
            let reader = decompress_verified_archive(archive.as_slice(), &std::env::temp_dir()).unwrap();
            assert_eq!(io::read_to_string(reader).unwrap(), "skep\nskep\n");
        }
    }

    #[test]
    fn archive_with_a_zeroed_stream_between_two_others_is_rejected() {
        for stream in [gzip().as_slice(), BZIP2, ZSTD] {
            let archive = [stream, &vec![0; stream.len()], stream].concat();
            let error = decompress_verified_archive(archive.as_slice(), &std::env::temp_dir()).err().unwrap();
            assert!(error.to_string().contains("the archive is damaged"), "{error}");
        }
    }

    #[test]
    fn archive_with_wrong_checksum_is_rejected_before_any_data_is_returned() {
        for (stream, checksum_offset) in [(gzip().as_slice(), gzip().len() - 8), (XZ, 36), (BZIP2, 10)] {
            let mut archive = stream.to_vec();
            archive[checksum_offset] ^= 1;
            let error = decompress_verified_archive(archive.as_slice(), &std::env::temp_dir()).err().unwrap();
            assert!(error.to_string().contains("nothing was copied"), "{error}");
        }
    }

    #[test]
    fn only_a_compressed_archive_needs_the_spool_directory() {
        let missing = Path::new("/proc/missing");
        let error = decompress_verified_archive(XZ, missing).err().unwrap();
        assert!(error.to_string().starts_with("cannot store the compressed archive in /proc/missing"), "{error}");
        assert_eq!(io::read_to_string(decompress_verified_archive(&b"tar"[..], missing).unwrap()).unwrap(), "tar");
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
