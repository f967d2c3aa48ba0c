//! `network doctor` and `system check`.

use anyhow::Result;
use serde_json::{Value, json};
use skep_engine::host::networks::Examined;
use skep_net::Finding;

use crate::args::network::Doctor;
use crate::args::system::Check;
use crate::context::{self, Node};
use crate::format::output::{self, List};

/// `network doctor`: exits with 1 if a problem was found and not repaired.
pub(crate) fn diagnose_networks(node: &Node, args: &Doctor) -> Result<i32> {
    let reports = match args.all_nodes {
        false => vec![add_agent_findings(node, examine_local_network(node, args.repair))?],
        true => context::block_on(async { Ok(node.engine().swarm().await?.examine_networks(args.repair).await?) })?,
    };
    print_findings(&reports, args.format.as_deref())
}

fn examine_local_network(node: &Node, should_repair: bool) -> Result<Examined> {
    let mut report = node.engine().examine_network(should_repair)?;
    if report.findings.iter().any(|finding| finding.silent_node.is_some()) {
        context::block_on(async {
            node.engine().ignore_findings_for_down_nodes(&mut report).await;
            Ok(())
        })?;
    }
    Ok(report)
}

/// Adds the agent's problems at the start of the report. They are shown even if the host could not be examined, because a hung agent may
/// hold the locks that the examination needs.
fn add_agent_findings(node: &Node, report: Result<Examined>) -> Result<Examined> {
    let mut findings = context::block_on_current_thread(async { Ok(node.engine().diagnose_agent().await) })?;
    match report {
        Ok(report) => findings.extend(report.findings),
        Err(error) if findings.is_empty() => return Err(error),
        Err(error) => {
            findings.push(Finding::new(format!("cannot examine this host: {error:#}"), "fix the above first"))
        }
    }
    Ok(Examined { node: skep_engine::host::properties::hostname(), findings })
}

/// `system check`: exits with 1 if a problem was found.
pub(crate) fn check_host(node: &Node, args: &Check) -> Result<i32> {
    let report = add_agent_findings(node, node.engine().examine_machine().map_err(Into::into))?;
    print_findings(&[report], args.format.as_deref())
}

fn print_findings(reports: &[Examined], format: Option<&str>) -> Result<i32> {
    match output::non_empty_format(format) {
        None => output::print(&reports.iter().map(format_findings).collect::<String>())?,
        Some(format) => {
            let columns = &[("NODE", "Node"), ("PROBLEM", "Problem"), ("REMEDY", "Remedy"), ("REPAIRED", "Repaired")];
            List { columns, extra_columns: &[], rows: reports.iter().flat_map(finding_table_rows).collect() }
                .print(Some(format), None)?;
        }
    }
    let all_repaired = reports.iter().flat_map(|node| &node.findings).all(|finding| finding.repaired);
    Ok(i32::from(!all_repaired))
}

fn format_findings(report: &Examined) -> String {
    let Examined { node, findings } = report;
    if findings.is_empty() {
        return format!("{node}: nothing is wrong\n");
    }
    let lines = findings.iter().map(|finding| match finding.repaired {
        true => format!("  {}\n    repaired\n", finding.problem),
        false => format!("  {}\n    remedy: {}\n", finding.problem, finding.remedy),
    });
    format!("{node}:\n{}", lines.collect::<String>())
}

fn finding_table_rows(report: &Examined) -> impl Iterator<Item = Value> {
    report.findings.iter().map(|finding| {
        json!({
            "Node": report.node,
            "Problem": finding.problem,
            "Remedy": finding.remedy,
            "Repaired": finding.repaired.to_string(),
        })
    })
}
