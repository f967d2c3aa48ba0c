//! `swarm join` and `swarm check`.

use std::io::{IsTerminal, Read};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use skep_common::duration::positive_duration;
use skep_common::input;
use skep_engine::ErrorKind;
use skep_engine::docker::swarm::JoinRequest;
use skep_engine::swarm::membership::connectivity::JOIN_CHECK_TIMEOUT;
use skep_net::Finding;

use super::agent_launch_settings;
use crate::args::swarm::{Check, Join};
use crate::context::{self, Node};
use crate::format::output;
use crate::terminal;

const TOKEN_FILE_BYTES_MAX: usize = 4096;
/// After this delay, `swarm join` prints what it is waiting for.
const NOTICE_DELAY: Duration = Duration::from_secs(10);

pub(super) fn join_swarm(node: &Node, args: Join) -> Result<i32> {
    let request = JoinRequest {
        listen_addr: args.listen_addr,
        advertise_addr: args.advertise_addr.unwrap_or_default(),
        data_path_addr: args.data_path_addr.unwrap_or_default(),
        remote_addrs: Some(vec![args.remote]),
        join_token: args.token_file.as_deref().map(read_token_file).transpose()?.or(args.token).unwrap_or_default(),
        availability: args.availability,
        advertised: args.advertised.parse_labels_and_resources().map_err(|error| anyhow!(error))?,
        ..JoinRequest::default()
    };
    let timeout = args.check.check_timeout.and_then(positive_duration).unwrap_or(JOIN_CHECK_TIMEOUT);
    let timeout = (!args.check.no_check).then_some(timeout);
    let (engine, agent_settings) = (node.engine(), agent_launch_settings(node)?);
    let connectivity_report = context::block_on(async {
        let mut join_future = std::pin::pin!(engine.swarm_join(&request, &agent_settings, timeout));
        let result = match tokio::time::timeout(NOTICE_DELAY, &mut join_future).await {
            Ok(result) => result,
            Err(_) => {
                eprintln!("Waiting for the connections between this node and the swarm...");
                join_future.await
            }
        };
        match result {
            Err(error) if error.kind() == ErrorKind::Conflict && timeout.is_some() && engine.is_in_swarm() => {
                let membership_status =
                    check_membership(node, Duration::ZERO).await.unwrap_or_else(|error| format!("{error:#}"));
                bail!("{error}\n{membership_status}")
            }
            result => Ok(result?),
        }
    })?;
    print_warnings(&connectivity_report.warnings);
    print_warnings(&engine.diagnose_firewall());
    output::print_line(format!("This node joined a swarm as a {}.", connectivity_report.role.word()))?;
    Ok(0)
}

pub(super) fn check_swarm(node: &Node, args: &Check) -> Result<i32> {
    let timeout = positive_duration(args.timeout).unwrap_or_default();
    output::print_line(context::block_on(check_membership(node, timeout))?)?;
    Ok(0)
}

/// Describes this node's swarm membership. Fails unless the node is a working member.
async fn check_membership(node: &Node, timeout: Duration) -> Result<String> {
    let report = node.engine().check_connectivity(timeout).await.context("cannot check this node's connections")?;
    print_warnings(&report.warnings);
    let role = report.role.word();
    ensure!(report.problems.is_empty(), "This {role} does not work properly:\n{}", report.format_problems());
    Ok(format!("This {role} is ready and connected to its swarm."))
}

pub(super) fn print_warnings(warnings: &[Finding]) {
    for warning in warnings {
        eprintln!("WARNING: {}\n  remedy: {}", warning.problem, warning.remedy);
    }
}

fn read_token_file(path: &Path) -> Result<String> {
    if path != Path::new("-") {
        // Reject a token passed as the file name here, because the error for opening the file would print the token.
        ensure!(!path.to_string_lossy().starts_with("SWMTKN-"), "--token-file takes the name of a file, not the token");
        let token = std::fs::File::open(path).map_err(anyhow::Error::from).and_then(read_token);
        return token.with_context(|| format!("cannot read the join token from {}", path.display()));
    }
    let token = match std::io::stdin().is_terminal() {
        true => read_token(terminal::prompt_for_line("Enter join token: ", true)?.as_bytes()),
        false => read_token(std::io::stdin()),
    };
    token.context("cannot read the join token from standard input")
}

/// Reads a join token. Errors never quote the content, because it is secret.
fn read_token(source: impl Read) -> Result<String> {
    let bytes = input::read(source, TOKEN_FILE_BYTES_MAX)?;
    let text = input::decode(&bytes)?;
    let token = text.trim();
    ensure!(!token.is_empty(), "it is empty");
    ensure!(
        !token.contains(char::is_whitespace),
        "it must hold only the token, as `skep swarm join-token -q` prints it"
    );
    Ok(token.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_token_file_must_hold_single_token_of_limited_size() {
        let read = |bytes: &[u8]| read_token(bytes).unwrap_or_else(|error| error.to_string());
        assert_eq!(read("\u{feff}SWMTKN-1-a\r\n\r\n".as_bytes()), "SWMTKN-1-a");
        assert_eq!(read(b" \n"), "it is empty");
        assert_eq!(read(b"\xff\xfeS\0"), "S");
        assert_eq!(read(b"S\xfc"), "it is not UTF-8 text: save it as UTF-8");
        assert!(read(b"SWMTKN-1-a\nSWMTKN-1-b").starts_with("it must hold only the token"));
        assert!(read_token(std::io::repeat(b'a')).is_err_and(|error| error.to_string().contains("4 KiB")));
    }
}
