//! `diff`: lists the changes to a container's filesystem.

use std::io::{self, BufWriter, ErrorKind, Write};

use anyhow::Result;
use skep_engine::Error;
use skep_engine::error::PipeError;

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
    let result = result.and_then(|()| out.flush().map_err(Error::pipe));
    match result {
        Err(error) if is_closed_pipe(&error) => Ok(0),
        result => Ok(result.map(|()| 0)?),
    }
}

fn is_closed_pipe(error: &Error) -> bool {
    match (error.downcast_ref(), error.downcast_ref()) {
        (Some(PipeError(source)), _) | (_, Some(skep_runtime::Error::Copy { source, .. })) => {
            source.kind() == ErrorKind::BrokenPipe
        }
        _ => false,
    }
}
