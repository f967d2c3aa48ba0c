//! `pull`, and the pull that `run` makes when the image is missing.

use anyhow::{Result, bail};
use skep_engine::host::images::{PlatformChoice, words};
use skep_image::{NoProgress, Progress, Pulled, Reference};

use crate::args::image::Pull;
use crate::context::{self, Node};
use crate::format::output;
use crate::format::progress::PullProgress;

/// Implements `skep pull`.
pub(crate) fn run_pull_command(node: &Node, args: &Pull) -> Result<i32> {
    args.content_trust.warn_if_flag_set();
    node.runtime()?;
    let reference = parse_image_reference(&args.image)?;
    let platform = PlatformChoice::read(args.platform.as_deref())?;
    if args.all_tags {
        return pull_all_tags(node, args, &platform);
    }
    if !args.image.contains('@') && !args.quiet && !has_tag(&args.image) {
        output::print_line("Using default tag: latest")?;
    }
    let pulled_image = pull_with_progress(node, &reference, &platform, args.quiet)?;
    // A single-platform manifest is pulled whatever platform was requested.
    if let Some(Err(platform_error)) =
        args.platform.as_ref().map(|_| node.engine().inspect_image(&args.image, &platform))
    {
        eprintln!("WARNING: {platform_error}");
    }
    if !args.quiet {
        output::print_line(words::pull_finished_message(&reference.familiar_reference(), pulled_image.up_to_date))?;
    }
    output::print_line(canonical_image_name(&reference))?;
    Ok(0)
}

/// Pulls every tag of the repository.
fn pull_all_tags(node: &Node, args: &Pull, platform: &PlatformChoice) -> Result<i32> {
    let Some(repository) = Reference::repository(&args.image) else {
        bail!("tag can't be used with --all-tags/-a");
    };
    let options = context::registry_options()?;
    let remote_tags = context::block_on(async { Ok(node.engine().remote_tags(&repository, &options).await?) })?;
    let mut up_to_date = true;
    for reference in &remote_tags {
        match pull_with_progress(node, reference, platform, args.quiet) {
            Ok(pulled_image) => up_to_date &= pulled_image.up_to_date,
            Err(error) if !is_not_an_image(&error) => return Err(error),
            Err(_) if args.quiet => {}
            Err(_) => output::print_line(words::SKIPPED)?,
        }
    }
    if !args.quiet {
        output::print_line(words::pull_finished_message(&repository.familiar_name(), up_to_date))?;
    }
    output::print_line(repository.name())?;
    Ok(0)
}

/// Whether a pull failed because the tag is not an image. Signatures and similar artifacts have tags too.
fn is_not_an_image(error: &anyhow::Error) -> bool {
    error.downcast_ref::<skep_engine::Error>().is_some_and(skep_engine::host::images::is_no_image)
}

/// Pulls one image, showing progress on stdout.
fn pull_with_progress(node: &Node, reference: &Reference, platform: &PlatformChoice, quiet: bool) -> Result<Pulled> {
    if quiet {
        return pull_from_registry(node, reference, platform, &NoProgress);
    }
    let progress = PullProgress::new(std::io::IsTerminal::is_terminal(&std::io::stdout()), false);
    progress.print_heading(&format_pull_heading(reference));
    let pulled_image = pull_from_registry(node, reference, platform, &progress)?;
    progress.finish();
    output::print_line(format!("Digest: {}", pulled_image.digest))?;
    Ok(pulled_image)
}

/// Whether a tag was given; a colon before a slash is a registry's port.
fn has_tag(name: &str) -> bool {
    name.rsplit('/').next().is_some_and(|last_component| last_component.contains(':'))
}

fn parse_image_reference(name: &str) -> Result<Reference> {
    name.parse::<Reference>().map_err(anyhow::Error::from)
}

/// Formats the first line of a pull, such as `latest: Pulling from library/nginx`.
fn format_pull_heading(reference: &Reference) -> String {
    let (tag_or_digest, text) = words::pull_started_message(reference);
    format!("{tag_or_digest}: {text}")
}

fn canonical_image_name(reference: &Reference) -> String {
    reference.canonical()
}

/// Pulls the image for `run` and `create`. As in Docker, progress goes to stderr.
pub(crate) fn pull_image_for_container(node: &Node, image: &str, platform: &PlatformChoice, quiet: bool) -> Result<()> {
    let reference = parse_image_reference(image)?;
    if quiet {
        pull_from_registry(node, &reference, platform, &NoProgress)?;
        return Ok(());
    }
    let progress = PullProgress::new(std::io::IsTerminal::is_terminal(&std::io::stderr()), true);
    progress.print_heading(&format_pull_heading(&reference));
    let pulled_image = pull_from_registry(node, &reference, platform, &progress)?;
    progress.finish();
    eprintln!(
        "Digest: {}\n{}",
        pulled_image.digest,
        words::pull_finished_message(&reference.familiar_reference(), pulled_image.up_to_date)
    );
    Ok(())
}

fn pull_from_registry(
    node: &Node,
    reference: &Reference,
    platform: &PlatformChoice,
    progress: &dyn Progress,
) -> Result<Pulled> {
    let mut options = context::registry_options()?;
    platform.apply(&mut options);
    context::block_on_current_thread(async { Ok(node.engine().pull_image(reference, &options, progress).await?) })
}
