//! `skep backup verify`.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use skep_engine::host::images::{PlatformChoice, PullPolicy};
use skep_engine::host::volume_data::{RepositoryFiles, VerifyOptions};
use skep_engine::swarm::volumes::{RestoreItem, StartVerificationRequest};

use super::local_repository;
use super::snapshots::describe_snapshot;
use crate::args::backup::Verify;
use crate::args::volume::OperationFlags;
use crate::commands::image::pull::pull_image_for_container;
use crate::commands::volume::follow::{Follower, print_notes};
use crate::context::{self, Node};
use crate::format::output;

pub(super) fn verify_backup(node: &Node, args: Verify) -> Result<i32> {
    // Unlike other operations, a verification supports a time limit even without a swarm.
    let flags = OperationFlags { timeout: None, ..args.operation };
    if let Some(files) = local_repository(args.target.as_deref(), &args.repository, &flags)? {
        return verify_on_this_host(node, args, &files);
    }
    let request = StartVerificationRequest {
        volume: args.volume,
        target: args.target.unwrap_or_default(),
        snapshot: args.snapshot.at,
        origin: args.snapshot.origin.unwrap_or_default(),
        from: args.from.unwrap_or_default(),
        node: args.node.unwrap_or_default(),
        service: args.service.unwrap_or_default(),
        command: args.command,
        timeout_ns: args.operation.timeout.unwrap_or_default(),
    };
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let id = swarm.start_backup_verification(request).await?;
        let Some(outcome) = Follower::new(&flags).follow(&swarm, &id).await? else { return Ok(0) };
        print_result(&outcome.details.items, &outcome.details.output, outcome.is_complete)?;
        outcome.check()?;
        Ok(0)
    })
}

fn verify_on_this_host(node: &Node, args: Verify, files: &RepositoryFiles) -> Result<i32> {
    let mut options = VerifyOptions::default();
    let image = args.image.filter(|_| !args.mount.is_empty() && !args.command.is_empty());
    options.image = image.context("with --url, pass --image IMAGE, --mount PATH and a command after --")?;
    options.mounts = parse_mounts(&args.mount, &args.volume)?;
    options.volume = args.volume;
    options.at = args.snapshot.at;
    options.origin = args.snapshot.origin.unwrap_or_default();
    options.from_host = args.from.unwrap_or_default();
    options.command = args.command;
    options.timeout = args.operation.timeout.map(|nanoseconds| Duration::from_nanos(nanoseconds.unsigned_abs()));
    let platform = PlatformChoice::read(None)?;
    if !node.engine().has_image(&options.image, &platform, PullPolicy::Missing)? {
        pull_image_for_container(node, &options.image, &platform, args.operation.quiet)?;
    }
    let verification = node.engine().verify_backup(&options, files)?;
    print_notes(&verification.notes);
    print_result(&verification.items, &verification.output, verification.exit_code == 0)?;
    ensure!(
        verification.exit_code == 0,
        "the verification failed: the command ended with exit code {}",
        verification.exit_code
    );
    Ok(0)
}

/// Parses values of the form `[VOLUME:]PATH` into mount paths, keyed by volume name.
fn parse_mounts(values: &[String], default_volume: &str) -> Result<BTreeMap<String, String>> {
    let mut mounts = BTreeMap::new();
    for mount_spec in values {
        let (volume, path) = mount_spec.split_once(':').unwrap_or((default_volume, mount_spec));
        ensure!(
            skep_common::names::check_volume_name(volume).is_ok() && path.starts_with('/') && !path.contains(':'),
            "invalid --mount {mount_spec:?}: use an absolute path in the container, or VOLUME:PATH"
        );
        ensure!(mounts.insert(volume.to_owned(), path.to_owned()).is_none(), "--mount names volume {volume} twice");
    }
    Ok(mounts)
}

fn print_result(items: &[RestoreItem], command_output: &str, has_passed: bool) -> Result<()> {
    command_output.lines().try_for_each(output::print_line)?;
    for snapshot in items.iter().filter_map(|item| item.snapshot.as_ref()) {
        eprintln!("{} {}", if has_passed { "Verified" } else { "Could not verify" }, describe_snapshot(snapshot));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_verify_mount_parses_as_path_with_optional_volume() {
        let parse = |line: &str| parse_mounts(&Vec::from_iter(line.split(' ').map(str::to_owned)), "data").ok();
        assert_eq!(parse("/a wal:/b"), Some([("data".into(), "/a".into()), ("wal".into(), "/b".into())].into()));
        for line in ["", "wal", "/host:/a", "wal:/b:ro", "/a data:/b", "src=data,dst=/a"] {
            assert_eq!(parse(line), None, "{line}");
        }
    }
}
