//! Checks that an archive from a pipe is complete: that of an `import`, or of `cp` and `build` on standard input.
//!
//! A layer may lack tar's end marker. In a pipe, however, the marker is the only sign that the writer has finished.

use std::io::{self, BufReader, Read, Write};
use std::thread;

use skep_common::archive::{Archive, Options};
use skep_common::compression::{Compression, is_plain_tar, read_prefix};
use skep_image::Draft;

use super::compressed::decompress_archive;
use crate::error::{Error, Result};

/// Stores the archive as it was received, and parses it meanwhile.
pub(super) fn add_complete_layer(draft: &mut Draft, archive: impl Read) -> Result<()> {
    let (reader, writer) = skep_runtime::archive_pipe().map_err(Error::pipe)?;
    thread::scope(|scope| {
        let store = thread::Builder::new().spawn_scoped(scope, || draft.add_layer(reader)).map_err(Error::pipe)?;
        let mut tee = Tee { source: archive, copy: writer, source_error: None };
        let parsed = read_to_end_marker(&mut tee);
        // After a parse error, the store needs the rest to report its own, more specific error.
        io::copy(&mut tee, &mut io::sink()).ok();
        drop(tee.copy);
        let stored =
            store.join().map_err(|_| Error::pipe(io::Error::other("the thread that stores the layer exited early")))?;
        tee.source_error.map_or(Ok(()), |error| Err(Error::pipe(error)))?;
        stored?;
        parsed.map_err(|error| Error::bad_argument(format!("nothing was imported: {error}")))
    })
}

/// Passes `input` through. If it is an archive that lacks its end marker, or is empty, the last read fails.
///
/// # Errors
/// The input cannot be read, or no thread can be started.
pub fn require_complete_archive<R: Read>(mut input: R) -> io::Result<impl Read + use<R>> {
    let prefix = read_prefix(&mut input)?;
    let is_archive = prefix.is_empty() || is_plain_tar(&prefix) || Compression::detect(&prefix).is_some();
    let (mut reader, copy) = skep_runtime::archive_pipe()?;
    let parser = thread::Builder::new().spawn(move || {
        let parsed = if is_archive { read_to_end_marker(&mut reader) } else { Ok(()) };
        io::copy(&mut reader, &mut io::sink()).and(parsed)
    })?;
    Ok(CheckedInput { source: io::Cursor::new(prefix).chain(input), check: Some((copy, parser)) })
}

struct CheckedInput<R, W> {
    source: R,
    /// The parser's pipe and thread, until the input has ended.
    check: Option<(W, thread::JoinHandle<io::Result<()>>)>,
}

impl<R: Read, W: Write> Read for CheckedInput<R, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        if let Some((copy, parser)) = self.check.take_if(|_| count == 0 && !buffer.is_empty()) {
            drop(copy);
            let parsed = parser.join().unwrap_or_else(|_| Err(io::ErrorKind::Other.into()));
            parsed.map_err(|error| io::Error::other(format!("{error}: check the program that writes it")))?;
        } else if let Some((copy, _)) = &mut self.check {
            copy.write_all(&buffer[..count])?;
        }
        Ok(count)
    }
}

fn read_to_end_marker(archive: impl Read) -> io::Result<()> {
    let mut archive = Archive::new(BufReader::new(decompress_archive(archive)?), Options::VOLUME);
    while archive.next_entry().map_err(io::Error::other)?.is_some() {}
    Ok(())
}

/// A reader that copies what it reads.
struct Tee<R, W> {
    source: R,
    copy: W,
    /// Kept apart, because both parsers would report it as a damaged archive.
    source_error: Option<io::Error>,
}

impl<R: Read, W: Write> Read for Tee<R, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = match self.source.read(buffer) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                return Err(self.source_error.get_or_insert(error).kind().into());
            }
            result => result?,
        };
        self.copy.write_all(&buffer[..count])?;
        Ok(count)
    }
}
