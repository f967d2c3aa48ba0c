//! `service exec`.

use anyhow::Result;

use super::session;
use crate::args::service::Exec;
use crate::commands::container::exec;
use crate::context::{self, Node};
use crate::terminal::{Forward, Options};

/// Implements `skep service exec`.
pub(crate) fn exec_in_task(node: &Node, args: Exec) -> Result<i32> {
    let mut positional_args = args.words.into_iter();
    let task = positional_args.next().unwrap_or_default();
    let options = exec::build_exec_options(&args.flags, positional_args.collect())?;
    let exec_result = match args.flags.detach {
        true => context::block_on(async {
            node.engine().swarm().await?.exec_in_task_detached(&task, options).await?;
            Ok(0)
        }),
        false => {
            let terminal_options = Options { detach_keys: args.flags.detach_keys, forward: Forward::Always };
            session::relay_task_session(node, terminal_options, async |swarm| {
                Ok(match crate::remote::is_active() {
                    true => swarm.exec_in_task_until_disconnect(&task, options).await?,
                    false => swarm.exec_in_task(&task, options).await?,
                })
            })
            .map(exec::exec_exit_code)
        }
    };
    exec_result.map_err(|error| {
        let code = error.downcast_ref::<skep_engine::Error>().map(skep_engine::Error::exit_code);
        exec::to_exec_failure(&error, code)
    })
}
