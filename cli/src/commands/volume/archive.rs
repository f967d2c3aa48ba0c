//! `skep volume export` and `import`.

use std::fs::File;
use std::path::Path;

use anyhow::{Context, Result};

use crate::args::volume::{Export, Import};
use crate::context::Node;
use crate::format::{archive, output};

pub(super) fn export_volume(node: &Node, args: &Export) -> Result<i32> {
    let output = args.output.as_deref().filter(|path| *path != "-");
    archive::write_to_file_or_stdout(output, "export volume", |file| {
        Ok(node.engine().export_volume(&args.volume, file)?)
    })?;
    Ok(0)
}

pub(super) fn import_volume(node: &Node, args: &Import) -> Result<i32> {
    let import_note = if args.file == Path::new("-") {
        node.engine().import_volume(&args.volume, std::io::stdin().lock(), args.replace)?
    } else {
        let file = File::open(&args.file).with_context(|| format!("cannot open {}", args.file.display()))?;
        node.engine().import_volume(&args.volume, file, args.replace)?
    };
    if !import_note.is_empty() {
        eprintln!("{import_note}");
    }
    output::print_line(&args.volume)?;
    Ok(0)
}
