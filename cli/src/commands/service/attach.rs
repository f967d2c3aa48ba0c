//! `service attach`.

use anyhow::Result;

use super::session;
use crate::args::service::Attach;
use crate::commands::container::attach;
use crate::context::Node;

/// Implements `skep service attach`.
pub(crate) fn attach_to_task(node: &Node, args: &Attach) -> Result<i32> {
    let stdin = !args.flags.no_stdin;
    let options = attach::terminal_options(&args.flags);
    let session_end =
        session::relay_task_session(node, options, async |swarm| Ok(swarm.attach_to_task(&args.task, stdin).await?));
    session_end.map(attach::attach_exit_code)
}
