//! `push`: uploads images to a registry, or to a manager.

use std::io::IsTerminal;

use anyhow::{Result, bail};
use skep_engine::host::images::{PlatformChoice, words};
use skep_image::{NoProgress, Progress, PullOptions, Pushed, Reference};

use crate::args::image::Push;
use crate::context::{self, Node};
use crate::format::output;
use crate::format::progress::PullProgress;
use crate::remote;

/// Implements `skep push`.
pub(crate) fn push_images(node: &Node, args: &Push) -> Result<i32> {
    args.content_trust.warn_if_flag_set();
    let platform = PlatformChoice::read(args.platform.as_deref())?;
    let reference: Reference = args.image.parse()?;
    let repository = Reference::repository(&args.image);
    if args.all_tags && repository.is_none() {
        bail!("tag can't be used with --all-tags/-a");
    }
    if reference.digest().is_some() {
        bail!("cannot push a digest reference");
    }
    if args.to_host {
        return receive_from_client(node, args.quiet);
    }
    if !args.all_tags && repository.is_some() && !args.quiet {
        output::print_line("Using default tag: latest")?;
    }
    let references = if args.all_tags { node.engine().local_tags(&reference)? } else { vec![reference.clone()] };
    if !args.quiet {
        output::print_line(words::push_started_message(&reference))?;
    }
    let options = context::registry_options()?;
    for reference in &references {
        push_image_with_progress(node, reference, &platform, &options, args.quiet)?;
    }
    if args.quiet {
        output::print_line(if args.all_tags { reference.name() } else { reference.canonical() })?;
    }
    Ok(0)
}

/// `push --to-host`, which runs on the manager. Prints the name that selects exactly this image.
fn receive_from_client(node: &Node, quiet: bool) -> Result<i32> {
    if !remote::is_active() {
        bail!("--to-host needs a manager to send the image to: pass -H ssh://USER@HOST, or set SKEP_HOST");
    }
    for image in remote::images::receive_images(node, remote::open_image_stream()?, quiet)? {
        image
            .names
            .iter()
            .try_for_each(|(pinned_reference, _)| output::print_line(pinned_reference.familiar_reference()))?;
    }
    Ok(0)
}

/// Pushes one image, showing progress.
pub(super) fn push_image_with_progress(
    node: &Node,
    reference: &Reference,
    platform: &PlatformChoice,
    options: &PullOptions,
    quiet: bool,
) -> Result<Pushed> {
    let progress = PullProgress::new(std::io::stdout().is_terminal(), false);
    let reporter: &dyn Progress = if quiet { &NoProgress } else { &progress };
    let push_future = async { Ok(node.engine().push_image(reference, platform, options, reporter).await?) };
    let pushed_image = context::block_on(push_future)?;
    progress.finish();
    if !quiet {
        output::print_line(words::push_finished_message(reference.tag().unwrap_or_default(), &pushed_image))?;
    }
    Ok(pushed_image)
}
