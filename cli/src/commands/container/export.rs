//! `export`: writes a container's filesystem as a tar archive.

use std::io::BufWriter;

use anyhow::Result;

use crate::args::container::Export;
use crate::context::Node;
use crate::format::archive;

/// Implements `skep export`.
pub(crate) fn export_container(node: &Node, args: &Export) -> Result<i32> {
    archive::write_to_file_or_stdout(args.output.as_deref(), "export container", |file| {
        Ok(node.engine().export_container(&args.container, &mut BufWriter::new(file))?)
    })?;
    Ok(0)
}
