//! `skep route …`: lists HTTP routes, replaces their keys, and shows their CA and the access log.

mod import_certs;

use anyhow::{Result, ensure};
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_common::human::duration;
use skep_engine::swarm::routes::{KeyOutcome, ListedRoute, RenewKeys};

use super::container::logs::parse_tail;
use crate::args::route::{Command, List as ListFlags, Logs, Renew, Retry};
use crate::context::{self, Node};
use crate::format::human;
use crate::format::output::{self, List};
use crate::parse::filter;

/// The width of a route's name and protection in the default table.
const NAME_WIDTH: usize = 60;

/// Runs a `route` subcommand.
pub(super) fn dispatch(node: &Node, command: Command) -> Result<i32> {
    match command {
        Command::Accept(args) => {
            return context::block_on(async {
                let swarm = node.engine().swarm().await?;
                let mut warnings = Vec::new();
                let accept =
                    async |name: &str| swarm.accept_route(name).await.map(|new_warnings| warnings.extend(new_warnings));
                let code = crate::failure::for_each_name_async(&args.routes, accept).await;
                warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
                code
            });
        }
        Command::Ca(args) => {
            let pem = context::block_on(async {
                let swarm = node.engine().swarm().await?;
                Ok(if args.rotate { swarm.rotate_route_ca().await? } else { swarm.route_ca().await? })
            })?;
            output::print_line(pem.trim_end())?;
        }
        Command::Check(args) => return super::route_check::check(node, &args),
        Command::Import(args) => super::route_check::import(node, &args)?,
        Command::ImportCerts(args) => return import_certs::run(node, &args.file),
        Command::Logs(args) => print_access_log(node, &args)?,
        Command::Ls(args) => list_routes(node, &args)?,
        Command::Renew(args) => return renew_keys(node, args),
        Command::Retry(args) => return retry_orders(node, args),
    }
    Ok(0)
}

fn retry_orders(node: &Node, args: Retry) -> Result<i32> {
    ensure!(args.all == args.hosts.is_empty(), "name the hosts to retry, or use --all, but not both");
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let hosts = if args.all { swarm.hosts_with_failed_orders().await? } else { args.hosts };
        let mut exit_code = 0;
        for host in hosts {
            match swarm.retry_certificate(&host).await {
                Ok(()) => output::print_line(&host)?,
                Err(error) if error.kind() == skep_engine::ErrorKind::NotFound => {
                    eprintln!("Error: {error}");
                    exit_code = 1;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(exit_code)
    })
}

fn renew_keys(node: &Node, args: Renew) -> Result<i32> {
    ensure!(args.all == args.hosts.is_empty(), "name the hosts to renew, or use --all, but not both");
    ensure!(
        args.all || !args.new_account,
        "--new-account requires --all: a new account cannot revoke older certificates"
    );
    let mut options = RenewKeys::default();
    (options.hosts, options.revoke, options.new_account) = (args.hosts, args.revoke, args.new_account);
    let mut exit_code = 0;
    let mut print_outcome = |name: &str, outcome| match (&outcome, args.all) {
        (KeyOutcome::NotRevocable, _) | (KeyOutcome::InSecret(_), true) => eprintln!("WARNING: {name}: {outcome}"),
        (KeyOutcome::Failed(_) | KeyOutcome::InSecret(_), _) => {
            eprintln!("Error: {name}: {outcome}");
            exit_code = 1;
        }
        // A failed write to stdout must not stop the command between revoking a certificate and renewing it.
        _ => exit_code |= i32::from(output::print_line(format!("{name}: {outcome}")).is_err()),
    };
    let route_list = context::block_on(async {
        let swarm = node.engine().swarm().await?;
        swarm.renew_route_keys(&options, &mut print_outcome).await?;
        Ok(swarm.list_routes(&filter::to_filters(&[]), false).await?)
    })?;
    // The warnings name the disconnected proxies, which still use the old certificate keys.
    for warning in &route_list.warnings {
        eprintln!("WARNING: {warning}");
    }
    Ok(exit_code)
}

fn print_access_log(node: &Node, args: &Logs) -> Result<()> {
    let tail_lines = parse_tail(&args.tail)?.map(|lines| usize::try_from(lines).unwrap_or(usize::MAX));
    Ok(node.engine().read_access_log(tail_lines, args.follow, &mut std::io::stdout().lock())?)
}

fn list_routes(node: &Node, args: &ListFlags) -> Result<()> {
    let filters = filter::to_filters(&args.list.filter);
    let route_list = context::block_on(async { Ok(node.engine().swarm().await?.list_routes(&filters, true).await?) })?;
    let format = output::non_empty_format(args.list.format.as_deref());
    // A truncated name is of no use to a script.
    let should_truncate = !args.no_trunc && !args.list.quiet && matches!(format, None | Some("table"));
    let now = Timestamp::now();
    let table = List {
        columns: &[
            ("ROUTE", "Route"),
            ("SERVICE", "Target"),
            ("TASKS", "Tasks"),
            ("TLS", "TLS"),
            ("PROTECTION", "Protection"),
            ("EXPIRES", "Expires"),
            ("ERROR", "Error"),
        ],
        extra_columns: &[("HOST", "Host"), ("SERVICE", "Service"), ("PORT", "Port"), ("EXPIRES AT", "ExpiresAt")],
        rows: route_list.routes.iter().map(|it| route_row(it, should_truncate, now)).collect(),
    };
    table.print(format, args.list.quiet.then_some("Route"))?;
    for warning in &route_list.warnings {
        eprintln!("WARNING: {warning}");
    }
    Ok(())
}

fn route_row(route: &ListedRoute, should_truncate: bool, now: Timestamp) -> Value {
    let width = if should_truncate { NAME_WIDTH } else { usize::MAX };
    json!({
        "Route": human::ellipsis(&route.name, width),
        "Protection": human::ellipsis(&route.protection, width),
        "Host": route.host,
        "Service": route.service,
        "Port": route.port.map(|port| port.to_string()).unwrap_or_default(),
        "Target": route.port.map_or_else(|| route.service.clone(), |port| format!("{}:{port}", route.service)),
        "Tasks": route.tasks.to_string(),
        "TLS": route.tls,
        "Expires": route.expires_at.map(|time| format_expiry(time, now)).unwrap_or_default(),
        "ExpiresAt": route.expires_at.map(|time| format!("{time:.0}")).unwrap_or_default(),
        "Error": route.error,
    })
}

fn format_expiry(time: Timestamp, now: Timestamp) -> String {
    match time > now {
        true => format!("in {}", duration(time.as_second() - now.as_second()).to_lowercase()),
        false => format!("expired {}", human::format_time_ago(time, now).to_lowercase()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn route_table_truncates_names_but_not_errors() {
        let long = "x".repeat(500);
        let route = ListedRoute { name: long.clone(), error: long.clone(), ..ListedRoute::default() };
        let row = |truncates| route_row(&route, truncates, Timestamp::UNIX_EPOCH);
        assert_eq!(row(true)["Error"], long);
        assert!(row(true)["Route"] != long && row(false)["Route"] == long);
    }

    #[test]
    fn route_certificate_expiry_is_formatted_as_relative_time() {
        let expiry = |hours: i64| format_expiry(Timestamp::from_second(hours * 3600).unwrap(), Timestamp::UNIX_EPOCH);
        assert_eq!([89 * 24, 1, -72].map(expiry), ["in 2 months", "in about an hour", "expired 3 days ago"]);
    }
}
