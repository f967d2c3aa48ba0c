//! `service cp`.

use anyhow::Result;

use crate::args::service::Copy;
use crate::commands::container::copy::{
    Direction, archive_host_path, extract_archive_on_host, parse_copy_direction, print_copy_summary,
};
use crate::context::{self, Node};

/// Implements `skep service cp`.
pub(crate) fn copy_task_files(node: &Node, args: &Copy) -> Result<i32> {
    let direction = parse_copy_direction(&args.source, &args.destination)?;
    let flags = args.flags.clone();
    let copied_bytes = context::block_on(async {
        let swarm = node.engine().swarm().await?;
        Ok(match direction.clone() {
            Direction::Out { from, path, to } => {
                let follow_link = flags.follow_link;
                swarm
                    .copy_from_task(&from, &path, follow_link, move |archive| {
                        extract_archive_on_host(&to, &flags, archive)
                    })
                    .await?
            }
            Direction::In { from, to, path } => {
                let is_stdin_archive = from == "-";
                swarm
                    .copy_to_task(&to, &path, is_stdin_archive, move |archive| {
                        archive_host_path(&from, &flags, archive)
                    })
                    .await?
            }
        })
    })?;
    print_copy_summary(&direction, &args.flags, copied_bytes);
    Ok(0)
}
