//! What a release prints about its objects, saved with them so that a later version's output can be compared with it.

use std::fs;
use std::time::Duration;

use anyhow::Result;

use super::routes_and_backups::{external_directory, run};
use crate::{Node, wait_until};

#[track_caller]
pub(super) fn wait_for_output(node: &Node, line: &str, is_expected: impl Fn(&str) -> bool) -> String {
    wait_until(Duration::from_secs(90), line, || {
        let finished = run(node, line);
        if finished.code == 0 && is_expected(&finished.stdout) {
            Ok(finished.stdout)
        } else {
            Err(finished.to_string())
        }
    })
}

fn path(node: &Node, name: &str) -> String {
    format!("{}/{name}.json", external_directory(node))
}

/// Runs each command until its output contains the text beside it, and saves the rows that do.
pub(super) fn save(node: &Node, name: &str, commands: &[(&str, &str)]) -> Result<()> {
    let mut listings = Vec::new();
    for (line, part) in commands {
        let output = wait_for_output(node, line, |output| output.contains(part));
        listings.push((line, output.lines().filter(|row| row.contains(part)).collect::<Vec<_>>().join("\n")));
    }
    Ok(fs::write(path(node, name), serde_json::to_vec(&listings)?)?)
}

/// Waits until each command of [`save`] prints the saved rows again.
pub(super) fn compare(node: &Node, name: &str) -> Result<()> {
    let listings: Vec<(String, String)> = serde_json::from_slice(&fs::read(path(node, name))?)?;
    for (line, before) in listings {
        wait_until(Duration::from_secs(90), &format!("the rows {before:?}"), || {
            let finished = run(node, &line);
            let has_rows = before.lines().all(|row| finished.stdout.lines().any(|it| it == row));
            (finished.code == 0 && has_rows).then_some(()).ok_or(finished.to_string())
        });
    }
    Ok(())
}
