//! `swarm unlock` and `swarm unlock-key`.

use std::io::{BufRead, IsTerminal, Read};

use anyhow::{Context as _, Result};
use skep_common::input;

use super::agent_launch_settings;
use crate::args::swarm::UnlockKey;
use crate::context::{self, Node};
use crate::format::output;
use crate::terminal;

/// A longer line is cut off, and then refused as a wrong key.
const KEY_LINE_BYTES_MAX: u64 = 4096;

pub(super) fn unlock_swarm(node: &Node) -> Result<i32> {
    let agent_settings = agent_launch_settings(node)?;
    // Do not prompt for a key unless the swarm is locked.
    context::block_on(async { Ok(node.engine().require_locked_swarm(&agent_settings).await?) })?;
    let key = read_unlock_key()?;
    context::block_on(async { Ok(node.engine().unlock_swarm(&key, &agent_settings).await?) })?;
    Ok(0)
}

pub(super) fn read_unlock_key() -> Result<String> {
    let stdin = std::io::stdin();
    if stdin.is_terminal() {
        return terminal::prompt_for_line("Enter unlock key: ", true).context("cannot read the unlock key");
    }
    let mut line = Vec::new();
    stdin.lock().take(KEY_LINE_BYTES_MAX).read_until(b'\n', &mut line).context("cannot read the unlock key")?;
    // A key is ASCII. In UTF-16, the line ends in the middle of its newline.
    Ok(input::decode_lossy(&line).0.trim_matches(|it: char| !it.is_ascii_graphic()).to_owned())
}

pub(super) fn show_or_rotate_unlock_key(node: &Node, args: &UnlockKey) -> Result<i32> {
    let current_unlock_key = context::block_on(async {
        let swarm = node.engine().swarm().await?;
        Ok(if args.rotate { swarm.rotate_unlock_key().await? } else { swarm.unlock_key().await? })
    })?;
    if args.quiet {
        output::print_line(current_unlock_key)?;
        return Ok(0);
    }
    if args.rotate {
        output::print_line("Successfully rotated manager unlock key.")?;
    }
    output::print(&format_unlock_instructions(&current_unlock_key))?;
    Ok(0)
}

/// Docker's instructions for a new unlock key.
pub(super) fn format_unlock_instructions(key: &str) -> String {
    format!(
        "To unlock a swarm manager after it restarts, run the `skep swarm unlock`\ncommand and provide the following \
         key:\n\n    {key}\n\nRemember to store this key in a password manager, since without it you\nwill not be able \
         to restart the manager.\n"
    )
}
