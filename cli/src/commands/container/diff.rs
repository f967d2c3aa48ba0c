//! `diff`: lists the changes to a container's filesystem.

use std::io::{self, BufWriter, ErrorKind, Write};

use anyhow::Result;
use skep_engine::Error;

use crate::args::container::Diff;
use crate::context::Node;
use crate::format::printable;

/// Implements `skep diff`.
pub(crate) fn print_filesystem_changes(node: &Node, args: &Diff) -> Result<i32> {
    let mut out = BufWriter::new(io::stdout());
    let result = node.engine().container_changes(&args.container, &mut |change| {
        let change_letter = match change.kind {
            0 => 'C',
            1 => 'A',
            _ => 'D',
        };
        writeln!(out, "{change_letter} {}", printable::line(&change.path))
    });
    let result = result.and_then(|()| out.flush().map_err(Error::Pipe));
    match result {
        // A closed pipe is not an error.
        Err(Error::Pipe(source) | Error::Runtime(skep_runtime::Error::Copy { source, .. }))
            if source.kind() == ErrorKind::BrokenPipe =>
        {
            Ok(0)
        }
        result => Ok(result.map(|()| 0)?),
    }
}
