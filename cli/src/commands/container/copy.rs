//! `cp`: copies files between a container and the host, as a tar stream.

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::thread;

use anyhow::{Result, anyhow, bail};
use skep_common::human;
use skep_engine::host::images::{decompress_verified_archive, require_complete_archive};
use skep_runtime::{Error, Owner, Placement, archive_pipe, pack_host_path, unpack_to_host_path};

use crate::args::container::{Copy, CopyFlags};
use crate::context::Node;

/// Implements `skep cp`.
pub(crate) fn copy_container_files(node: &Node, args: &Copy) -> Result<i32> {
    let runtime = node.runtime()?;
    let (mut reader, mut writer) = archive_pipe()?;
    let direction = parse_copy_direction(&args.source, &args.destination)?;
    let (container_side, host_result) = match direction.clone() {
        Direction::Out { from, path, to } => thread::scope(|scope| {
            let container_side = thread::Builder::new().spawn_scoped(scope, move || {
                let mut writer = writer;
                runtime.copy_out(&from, &path, args.flags.follow_link, &mut writer)
            })?;
            let host_result = extract_archive_on_host(&to, &args.flags, reader);
            io::Result::Ok((container_side.join(), host_result))
        }),
        Direction::In { from, to, path } => thread::scope(|scope| {
            let extract_mode = if from == "-" { Placement::Within } else { Placement::Onto };
            let container_side = thread::Builder::new().spawn_scoped(scope, move || {
                let copy_result = runtime.copy_in(&to, &path, extract_mode, Owner::OfArchive, &mut reader);
                if copy_result.is_ok() {
                    // Drain what follows the archive, so that the writer gets no broken pipe.
                    io::copy(&mut reader, &mut io::sink()).ok();
                }
                copy_result
            })?;
            let host_result = archive_host_path(&from, &args.flags, &mut writer);
            drop(writer);
            io::Result::Ok((container_side.join(), host_result))
        }),
    }
    .map_err(|error| anyhow!("cannot start a thread for the copy: {error}"))?;
    // If the source on the host cannot be read, the container's side reports only that the archive is incomplete.
    if let (Direction::In { from, .. }, Err(error)) = (&direction, &host_result)
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        bail!("cannot copy {from}: {error}");
    }
    let size = match container_side.map_err(|_| anyhow!("the copy was interrupted"))? {
        // The host side of the copy failed first, so its error is reported instead of the broken pipe.
        Err(Error::Copy { source, .. }) if source.kind() == io::ErrorKind::BrokenPipe && host_result.is_err() => {
            host_result?
        }
        container_side => {
            container_side?;
            host_result?
        }
    };
    print_copy_summary(&direction, &args.flags, size);
    Ok(0)
}

/// The direction and endpoints of a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Direction {
    /// Copies to this host, or to standard output (`-`).
    Out {
        /// The container or task to copy from.
        from: String,
        /// The path in the container.
        path: String,
        /// The path on the host.
        to: String,
    },
    /// Copies from this host, or from standard input (`-`).
    In {
        /// The path on the host.
        from: String,
        /// The container or task to copy into.
        to: String,
        /// The path in the container.
        path: String,
    },
}

/// Determines from the colon which of the two paths is in a container.
///
/// # Errors
/// Both paths are in a container, or neither is.
pub(crate) fn parse_copy_direction(source: &str, destination: &str) -> Result<Direction> {
    match (split_container_path(source), split_container_path(destination)) {
        (Some((from, path)), None) => Ok(Direction::Out { from, path, to: destination.to_owned() }),
        (None, Some((to, path))) => Ok(Direction::In { from: source.to_owned(), to, path }),
        (Some(_), Some(_)) => bail!("copying between containers is not supported: copy to the host first"),
        (None, None) => {
            bail!("must specify at least one container source: write the source or the destination as CONTAINER:PATH")
        }
    }
}

fn split_container_path(arg: &str) -> Option<(String, String)> {
    let (name, path) = arg.split_once(':')?;
    // `./a:b` and `/a:b` are host paths.
    let is_container_name = !name.is_empty() && !name.starts_with('.') && !name.contains('/');
    is_container_name.then(|| (name.to_owned(), path.to_owned()))
}

/// Extracts an archive on the host, or writes it to stdout. Returns its size in bytes.
///
/// # Errors
/// The destination cannot be written.
pub(crate) fn extract_archive_on_host(destination: &str, flags: &CopyFlags, archive: impl Read) -> io::Result<u64> {
    let mut archive = ByteCounter { inner: archive, bytes: 0 };
    if destination == "-" {
        let mut out = io::stdout().lock();
        io::copy(&mut archive, &mut out)?;
        out.flush()?;
    } else {
        let devices = unpack_to_host_path(destination, flags.archive, &mut archive)?;
        if devices > 0 {
            eprintln!("WARNING: device files were skipped: {devices} (use --archive to create them)");
        }
        // Drain the tar archive's trailing padding, so that the writer does not get a broken pipe.
        io::copy(&mut archive, &mut io::sink())?;
    }
    Ok(archive.bytes)
}

/// Archives a host path, or copies and decompresses stdin. Returns the size in bytes.
///
/// # Errors
/// The source cannot be read, or the archive cannot be written.
pub(crate) fn archive_host_path(source_path: &str, flags: &CopyFlags, archive: impl Write) -> io::Result<u64> {
    let mut archive = ByteCounter { inner: archive, bytes: 0 };
    match source_path {
        "-" => {
            // Default to `/var/tmp`, because `/tmp` is often held in memory.
            let spool_dir = std::env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from);
            let input = decompress_verified_archive(io::stdin().lock(), &spool_dir)?;
            io::copy(&mut require_complete_archive(input)?, &mut archive)?;
        }
        path => pack_host_path(path, flags.follow_link, &mut archive)?,
    }
    archive.flush()?;
    Ok(archive.bytes)
}

/// Prints the size and destination of the copy, unless the archive used stdin or stdout.
pub(crate) fn print_copy_summary(direction: &Direction, flags: &CopyFlags, size: u64) {
    let destination = match direction {
        Direction::Out { to: destination, .. } if destination == "-" => return,
        Direction::In { from, .. } if from == "-" => return,
        Direction::Out { to: destination, .. } => {
            std::path::absolute(destination).map_or(destination.clone(), |path| path.display().to_string())
        }
        Direction::In { to: destination, path, .. } => format!("{destination}:{path}"),
    };
    if !flags.quiet {
        eprintln!("Successfully copied {} to {destination}", human::size(size as f64, 3));
    }
}

/// Counts the bytes read or written.
struct ByteCounter<T> {
    inner: T,
    bytes: u64,
}

impl<T: Read> Read for ByteCounter<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.bytes += count as u64;
        Ok(count)
    }
}

impl<T: Write> Write for ByteCounter<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(bytes)?;
        self.bytes += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn cp_direction_follows_the_container_colon_prefix() {
        let out =
            |from: &str, path: &str, to: &str| Direction::Out { from: from.into(), path: path.into(), to: to.into() };
        assert_eq!(parse_copy_direction("web:/a:b", ".").unwrap(), out("web", "/a:b", "."));
        assert_eq!(parse_copy_direction("web.1:x", "./a:b").unwrap(), out("web.1", "x", "./a:b"));
        assert_eq!(
            parse_copy_direction("-", "web:/").unwrap(),
            Direction::In { from: "-".into(), to: "web".into(), path: "/".into() }
        );
        parse_copy_direction("a:/", "b:/").unwrap_err();
        parse_copy_direction("a", "/b:c").unwrap_err();
    }
}
