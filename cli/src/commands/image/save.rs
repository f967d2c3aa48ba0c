//! `save` and `load`.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::os::fd::AsFd;
use std::path::Path;

use anyhow::{Context, Result, bail};
use skep_engine::host::images::{LoadImages, SaveImages, words};
use skep_image::{LayoutDirectory, NoProgress, Progress};

use super::require_single_platform;
use crate::args::image::{Load, Save};
use crate::context::Node;
use crate::format::progress::PullProgress;
use crate::format::{archive, output};

/// Implements `skep save`.
pub(crate) fn save_images(node: &Node, args: &Save) -> Result<i32> {
    let platform = require_single_platform(&args.platform)?.map(str::to_owned);
    let request = SaveImages { names: args.images.clone(), platform };
    archive::write_to_file_or_stdout(args.output.as_deref(), "save image", |file| {
        Ok(node.engine().save_images_without_layers(&request, &args.omit_layer, file)?)
    })?;
    Ok(0)
}

/// Implements `skep load`.
pub(crate) fn load_images(node: &Node, args: &Load) -> Result<i32> {
    let platform = require_single_platform(&args.platform)?.map(str::to_owned);
    let archive: Box<dyn Read> = match &args.input {
        Some(path) if Path::new(path).is_dir() => Box::new(LayoutDirectory::open(Path::new(path))?),
        Some(path) => Box::new(File::open(path).with_context(|| format!("open {path}"))?),
        None if io::stdin().is_terminal() => bail!("requested load from stdin, but stdin is empty"),
        None => Box::new(File::from(io::stdin().as_fd().try_clone_to_owned()?)),
    };
    let progress = PullProgress::new(io::stdout().is_terminal(), false);
    let reporter: &dyn Progress = if args.quiet { &NoProgress } else { &progress };
    let request = LoadImages { platform, names: None };
    let loaded_images = node.engine().load_images(&request, archive, reporter)?;
    progress.finish();
    loaded_images.iter().flat_map(words::loaded).try_for_each(output::print_line)?;
    Ok(0)
}
