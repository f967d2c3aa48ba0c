//! `service attach`.

use anyhow::Result;

use super::session;
use crate::args::service::Attach;
use crate::commands::container::attach;
use crate::context::Node;

/// `service attach`
pub(crate) fn run(node: &Node, args: &Attach) -> Result<i32> {
    let stdin = !args.flags.no_stdin;
    let options = attach::options(&args.flags);
    let end = session::run_attached(node, options, async |swarm| Ok(swarm.attach_to_task(&args.task, stdin).await?));
    end.map(attach::exit_code)
}
