//! Reads an agent's metrics.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use skep_tests::program::Running;
use skep_tests::{Node, wait_until};

const PORT: u16 = 9323;
/// Longer than an agent takes to start.
const LIMIT: Duration = Duration::from_secs(120);

/// Starts a node's agent with its metrics endpoint enabled.
pub(crate) fn agent(node: &Node) -> Result<Running> {
    let agent = node.spawn(&["agent", "--metrics", &node.at(PORT).to_string()])?;
    wait_until(LIMIT, "the agent", || scrape(node).map(drop).map_err(|error| error.to_string()));
    Ok(agent)
}

/// Scrapes the agent's metrics.
pub(crate) fn scrape(node: &Node) -> Result<String> {
    let response = node.get(node.at(PORT), "/metrics")?;
    ensure!(response.status == 200, "{}: {}", response.status, response.text());
    Ok(response.text())
}

/// The sum of all samples on a metrics page whose line starts with `name`.
pub(crate) fn sum<T>(page: &str, name: &str) -> Result<T>
where
    T: std::str::FromStr + std::iter::Sum,
{
    let lines = page.lines().filter(|line| line.starts_with(name));
    let numbers = lines.map(|line| line.rsplit(' ').next()?.parse::<T>().ok());
    numbers.sum::<Option<T>>().with_context(|| format!("{name} is no number"))
}
