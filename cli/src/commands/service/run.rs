//! `service run`.

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use skep_common::duration::positive_duration;
use skep_engine::swarm::services::one_off::{OneOffOptions, VolumeAccess};

use super::session;
use crate::args::service_run::{Run, Volumes};
use crate::commands::container::exec;
use crate::context::{self, Node};
use crate::failure::{self, Failure};
use crate::parse::env;
use crate::terminal::{Forward, Options};

/// How long the CLI tries to remove the job. If that fails, the leader removes it.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The exit code for a failure of skep rather than of the command, as in `run`.
const OWN_FAILURE: i32 = 125;

/// Implements `skep service run`.
pub(crate) fn run_one_off_task(node: &Node, args: &Run) -> Result<i32> {
    let mut job_id = None;
    // The task must not outlive the client, so there is no detaching, and a signal ends both.
    let terminal_options = Options { detach_keys: Some(Vec::new()), forward: Forward::Never };
    let session_result = build_options(args).and_then(|options| {
        session::relay_task_session(node, terminal_options, async |swarm| {
            let job = swarm.create_one_off_job(&options).await?;
            job_id = Some(job.id.clone());
            if args.volumes.is_none() && !job.read_only_targets.is_empty() {
                eprintln!("Mounted read-only: {}. Use --volumes rw to write.", job.read_only_targets.join(", "));
            }
            Ok(swarm.start_one_off_task(&job, &options, &mut |reason| eprintln!("Waiting: {reason}")).await?)
        })
    });
    if let Some(Err(error)) = job_id.map(|id| remove_job(node, &id)) {
        eprintln!("WARNING: the swarm will remove the task later: {}", failure::format_error_chain(&error));
    }
    session_result.map(exec::exec_exit_code).map_err(|error| {
        let code = match error.downcast_ref().map(skep_engine::Error::exit_code) {
            Some(code @ (126 | 127)) => code,
            _ => OWN_FAILURE,
        };
        Failure { message: format!("Error: {}", failure::format_error_chain(&error)), code }.into()
    })
}

fn build_options(args: &Run) -> Result<OneOffOptions> {
    ensure!(!(args.tty && args.interactive) || std::io::stdin().is_terminal(), "the input device is not a TTY");
    let mut arguments = args.arguments.iter().cloned();
    let service = arguments.next().unwrap_or_default();
    let mut options = OneOffOptions { service, args: arguments.collect(), ..OneOffOptions::default() };
    if options.args.first().is_some_and(|first| first == "--") {
        options.args.remove(0);
    }
    options.entrypoint.clone_from(&args.entrypoint);
    options.env = env::merge_env_files_and_flags(&args.environment.env_file, &args.environment.env)
        .map_err(anyhow::Error::msg)?;
    (options.user, options.working_dir) = (args.user.clone(), args.workdir.clone());
    (options.tty, options.stdin) = (args.tty, args.interactive);
    options.start_timeout = args.timeout.and_then(positive_duration);
    options.volumes = match args.volumes {
        None | Some(Volumes::Ro) => VolumeAccess::ReadOnly,
        Some(Volumes::Rw) => VolumeAccess::ReadWrite,
        Some(Volumes::None) => VolumeAccess::None,
    };
    Ok(options)
}

fn remove_job(node: &Node, id: &str) -> Result<()> {
    context::block_on_current_thread(async {
        let remove_future = async { node.engine().swarm().await?.remove_one_off_job(id).await };
        Ok(tokio::time::timeout(REMOVAL_TIMEOUT, remove_future)
            .await
            .map_err(|_| anyhow!("the managers do not answer"))??)
    })
}
