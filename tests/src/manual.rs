//! Runs the console blocks of a manual page, and compares their output.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};

use crate::Finished;
use crate::wait::try_until;

const TOKEN_PLACEHOLDER: &str = "SWMTKN-1-…";

/// A command of the manual, and the lines that it is shown to print. In those, `…` matches any text.
struct Step {
    node: usize,
    script: String,
    expected: Vec<String>,
}

fn parse_steps(page: &str) -> Result<Vec<Step>> {
    let mut steps: Vec<Step> = Vec::new();
    for block in page.split("```console\n").skip(1) {
        let mut lines = block.split("```").next().unwrap_or_default().lines();
        while let Some(line) = lines.next() {
            let Some((node, command)) = line.strip_prefix("node").and_then(|rest| rest.split_once("# ")) else {
                steps
                    .last_mut()
                    .with_context(|| format!("output without a command: {line}"))?
                    .expected
                    .push(line.to_owned());
                continue;
            };
            let mut script = format!("{command}\n");
            if command.ends_with("<<'END'") {
                script.extend(lines.by_ref().take_while(|line| *line != "END").map(|line| format!("{line}\n")));
                script.push_str("END\n");
            }
            steps.push(Step { node: node.parse()?, script, expected: Vec::new() });
        }
    }
    Ok(steps)
}

fn matches_line(pattern: &str, line: &str) -> bool {
    match pattern.split_once('…') {
        None => pattern == line,
        Some((start, rest)) => line.strip_prefix(start).is_some_and(|line| {
            (0..=line.len()).filter_map(|offset| line.get(offset..)).any(|tail| matches_line(rest, tail))
        }),
    }
}

/// The number of commands in the console blocks of `page`.
///
/// # Errors
/// A block is malformed.
pub fn count_commands(page: &str) -> Result<usize> {
    Ok(parse_steps(page)?.len())
}

/// Passes each command of `page` to `shell`, with the number of its node. Like a reader, it repeats a command until the output
/// that the page shows appears, for at most `limit`. A command without such output runs once.
///
/// # Errors
/// A command fails, or never prints its output.
pub fn run(page: &str, limit: Duration, shell: impl Fn(usize, &str) -> Result<Finished>) -> Result<()> {
    let mut token = String::new();
    for step in parse_steps(page)? {
        let script = step.script.replace(TOKEN_PLACEHOLDER, &token);
        if step.expected.is_empty() {
            shell(step.node, &script)?.success()?;
            continue;
        }
        let mut attempt = || {
            let finished = shell(step.node, &script).map_err(|error| format!("{error:#}"))?;
            let is_shown = |pattern: &String| finished.stdout.lines().any(|line| matches_line(pattern, line));
            let is_complete = finished.code == 0 && step.expected.iter().all(is_shown);
            if is_complete { Ok(finished.stdout) } else { Err(finished.to_string()) }
        };
        let output = try_until(limit, &mut attempt).map_err(|last| anyhow!("expected {:?}:\n{last}", step.expected))?;
        if step.expected == [TOKEN_PLACEHOLDER] {
            output.trim().clone_into(&mut token);
        }
    }
    Ok(())
}
