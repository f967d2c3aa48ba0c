//! `skep image …`, `build`, `pull`, `push`, `search`, `images`, `rmi`, `tag`, `save`, `load`, `history`, `login`, `logout`.

pub(super) mod build;
pub(super) mod distribution;
pub(super) mod history;
pub(super) mod import;
pub(super) mod inspect;
pub(super) mod list;
pub(super) mod login;
pub(super) mod pull;
pub(super) mod push;
pub(super) mod remove;
pub(super) mod save;
pub(super) mod search;

use anyhow::{Result, bail};

use crate::args::image::Command;
use crate::context::Node;

/// Runs an `image` subcommand.
pub(super) fn dispatch(node: &Node, command: Command) -> Result<i32> {
    match command {
        Command::Build(args) => build::build_image(node, &args),
        Command::Distribution(args) => distribution::print_image_distribution(node, &args),
        Command::History(args) => history::print_image_history(node, &args),
        Command::Import(args) => import::import_image(node, &args),
        Command::Inspect(args) => inspect::inspect_images(node, &args),
        Command::Load(args) => save::load_images(node, &args),
        Command::Ls(args) => list::list_images(node, &args),
        Command::Prune(args) => remove::prune_images(node, &args),
        Command::Pull(args) => pull::run_pull_command(node, &args),
        Command::Push(args) => push::push_images(node, &args),
        Command::Rm(args) => remove::remove_images(node, &args),
        Command::Save(args) => save::save_images(node, &args),
        Command::Tag(args) => remove::tag_image(node, &args),
    }
}

/// The single `--platform` value. Docker accepts several, but a local image in skep has only one platform.
fn require_single_platform(platforms: &[String]) -> Result<Option<&str>> {
    match platforms {
        [] => Ok(None),
        [platform] => Ok(Some(platform.as_str())),
        _ => bail!("local images have a single platform: give --platform once (got {})", platforms.join(", ")),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::args::{Command as Verb, usage};

    #[test]
    fn image_save_load_and_rmi_reject_multiple_platforms() {
        let parse_platform = |line: &str| {
            let argv: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let platforms = match usage::parse_command_line(&argv).unwrap().command {
                Some(Verb::Save(args)) => args.platform,
                Some(Verb::Load(args)) => args.platform,
                Some(Verb::Rmi(args)) => args.platform,
                _ => Vec::new(),
            };
            require_single_platform(&platforms)
                .map(|platform| platform.map(str::to_owned))
                .map_err(|error| error.to_string())
        };
        for line in ["save --platform a --platform b x", "load --platform a,b", "rmi --platform a --platform b x"] {
            let refused = parse_platform(&format!("skep {line}")).unwrap_err();
            assert!(refused.ends_with("give --platform once (got a, b)"), "{line}: {refused}");
        }
        assert_eq!(parse_platform("skep save --platform linux/amd64 x").unwrap().as_deref(), Some("linux/amd64"));
        assert_eq!(parse_platform("skep load").unwrap(), None);
    }
}
