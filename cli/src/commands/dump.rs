//! `system dump`.

use anyhow::{Context, Result};

use crate::args::system::Dump;
use crate::context::{self, Node};
use crate::format::output;

pub(super) fn dump_agent(node: &Node, args: &Dump) -> Result<i32> {
    let agent_dump = context::block_on_current_thread(async { Ok(node.engine().dump_agent().await?) })?;
    let text = format!("{agent_dump:#}\n");
    match &args.output {
        Some(path) => std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?,
        None => output::print(&text)?,
    }
    Ok(0)
}
