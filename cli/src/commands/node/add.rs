//! `node add`: installs skep on a host and joins it to the swarm, through the user's own `ssh`.
//!
//! The first connection only looks at the host. The second gets a single-use token and the binary on its standard input.

use std::io::Write;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use skep_engine::nodes::ListNodes;
use skep_engine::release::{Binary, Release};
use skep_engine::swarm::tokens::TokenLimits;
use skep_engine::swarm::{JoinInfo, Role};

use crate::args::node::Add;
use crate::context::{self, Node};
use crate::format::output;

const TOKEN_LIFETIME_NS: i64 = 15 * 60 * 1_000_000_000;
/// The exit code of `ssh` for its own failures.
const SSH_FAILED: i32 = 255;
/// Runs its arguments as root.
const AS_ROOT: &str = r#"if [ "$(id -u)" = 0 ]; then exec "$@"; else exec sudo -n "$@"; fi"#;

/// Each answer has a prefix, because login scripts may print anything.
const PROBE_SCRIPT: &[&str] = &[
    "PATH=/usr/local/bin:$PATH",
    r#"echo "skep-architecture=$(uname -m)""#,
    "if [ -e /usr/share/skep/packaged ]; then echo skep-packaged=yes; fi",
    r#"if command -v skep >/dev/null; then echo "skep-node=$(skep info --format "{{.Swarm.NodeID}}")"; fi"#,
];

/// `$1` is the binary's checksum, or empty where a package is installed. The other arguments are for `swarm join`.
const INSTALL_AND_JOIN: &[&str] = &[
    "set -eu",
    "read -r token",
    "skep=/usr/bin/skep",
    r#"if [ -n "$1" ]; then skep=/usr/local/bin/skep"#,
    "stage=$(mktemp -d /usr/local/.skep-install.XXXXXX)",
    r#"trap 'rm -rf "$stage"' EXIT"#,
    "trap 'exit 1' HUP INT TERM PIPE",
    r#"cat >"$stage/skep""#,
    r#"echo "$1  $stage/skep" | sha256sum -c --status || { echo "wrong checksum: the binary was damaged in transit" >&2; exit 1; }"#,
    r#"chmod 755 "$stage/skep""#,
    r#""$stage/skep" system install; fi"#,
    "shift",
    // Its findings are for the operator to read; none of them prevents a join.
    "$skep system check || true",
    r#"$skep swarm join --token "$token" "$@""#,
];

/// The host information that the first SSH connection collects.
struct ProbedHost {
    architecture: String,
    is_packaged: bool,
    /// Empty if it is in no swarm.
    node_id: String,
}

pub(super) fn add_node_over_ssh(node: &Node, args: &Add) -> Result<i32> {
    let (name, role) = (&args.destination.host, Role::of_word(&args.role)?);
    let members =
        context::block_on(async { Ok(node.engine().swarm().await?.list_nodes(&ListNodes::default()).await?) })?;
    let release = args.from.as_deref().map(Release::open).transpose()?;
    let host = probe_remote_host(args)?;
    if let Some(member) = members.iter().find(|member| member.id == host.node_id) {
        let actual = member.spec.role.as_deref().unwrap_or_default();
        ensure!(
            actual == role.word(),
            "{name} is already a {actual} of this swarm: change its role with `skep node update --role {} {}`",
            role.word(),
            member.hostname()
        );
        output::print_line(format!("{name} is already a {actual} of this swarm."))?;
        return Ok(0);
    }
    ensure!(
        host.node_id.is_empty(),
        "{name} is part of another swarm, or was removed from this one: run `skep swarm leave` there"
    );
    let binary = match release {
        _ if host.is_packaged => {
            eprintln!("A package of skep is installed on {name}: using that.");
            None
        }
        Some(release) => Some(release.binary(&host.architecture)?),
        None => Some(read_own_binary(name, &host.architecture)?),
    };
    let limits = TokenLimits { expires_ns: Some(TOKEN_LIFETIME_NS), uses: Some(1) };
    let invitation =
        context::block_on(async { Ok(node.engine().swarm().await?.create_limited_token(role, limits).await?) })?;
    let joined = install_and_join(args, &invitation, binary.as_ref());
    if joined.is_err() {
        // If this fails too, the token expires.
        context::block_on(revoke_join_token(node, &invitation.token)).ok();
    }
    joined.map(|()| 0)
}

fn probe_remote_host(args: &Add) -> Result<ProbedHost> {
    let output = build_ssh_command(args, PROBE_SCRIPT, &[])
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .context(NO_SSH)?;
    let name = &args.destination.host;
    match output.status.code() {
        Some(0) => {}
        Some(SSH_FAILED) => {
            bail!("ssh cannot connect to {name}; nothing was changed. Check that `ssh {name}` works for this user")
        }
        _ => bail!("cannot run commands as root on {name}: connect as root, or as a user with passwordless sudo"),
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let value = |key: &str| text.lines().find_map(|line| Some(line.split_once(key)?.1.trim().to_owned()));
    Ok(ProbedHost {
        architecture: value("skep-architecture=")
            .with_context(|| format!("{name} did not run the command that ssh sent"))?,
        is_packaged: value("skep-packaged=").is_some(),
        node_id: value("skep-node=").unwrap_or_default(),
    })
}

const NO_SSH: &str = "cannot run ssh: install the OpenSSH client";

fn read_own_binary(name: &str, architecture: &str) -> Result<Binary> {
    let own = std::env::consts::ARCH;
    ensure!(
        architecture == own,
        "wrong architecture: {name} is {architecture} and this binary is for {own}. Name a release directory with --from"
    );
    Ok(Binary::new(std::fs::read("/proc/self/exe").context("cannot read this binary")?))
}

fn install_and_join(args: &Add, invitation: &JoinInfo, binary: Option<&Binary>) -> Result<()> {
    let mut arguments = vec![binary.map_or("", |binary| &binary.sha256)];
    arguments.extend(args.advertise_addr.iter().flat_map(|address| ["--advertise-addr", address.as_str()]));
    arguments.push(&invitation.address);
    let mut child =
        build_ssh_command(args, INSTALL_AND_JOIN, &arguments).stdin(Stdio::piped()).spawn().context(NO_SSH)?;
    if let Some(mut input) = child.stdin.take() {
        let content = binary.map_or(&[][..], |binary| &binary.content);
        // A broken pipe means that the other side has failed, and has printed why.
        writeln!(input, "{}", invitation.token).and_then(|()| input.write_all(content)).ok();
    }
    let status = child.wait().context("cannot wait for ssh")?;
    ensure!(status.success(), "{} was not added (see above). Fix the cause and run this again", args.destination.host);
    Ok(())
}

async fn revoke_join_token(node: &Node, token: &str) -> Result<()> {
    let swarm = node.engine().swarm().await?;
    for unused in swarm.limited_tokens().await?.iter().filter(|known| known.token == token) {
        swarm.remove_limited_token(&unused.id).await?;
    }
    Ok(())
}

/// Runs a script as root on the host. It is sent as one line, which every login shell can quote.
fn build_ssh_command(args: &Add, script: &[&str], arguments: &[&str]) -> Command {
    let mut command = Command::new("ssh");
    command.arg("-T");
    command.args(args.ssh_option.iter().flat_map(|option| ["-o", option.as_str()]));
    // The first value of an option counts, so the user can override this one.
    command.args(["-o", "ConnectTimeout=20"]);
    command.args(args.destination.user.iter().flat_map(|user| ["-l", user.as_str()]));
    command.args(args.destination.port.iter().flat_map(|port| ["-p".to_owned(), port.to_string()]));
    let script = script.join("; ");
    let words = ["sh", "-c", AS_ROOT, "sh", "sh", "-c", script.as_str(), "sh"];
    let quoted: Vec<String> =
        words.iter().chain(arguments).map(|word| format!("'{}'", word.replace('\'', r"'\''"))).collect();
    command.arg("--").arg(&args.destination.host).arg(quoted.join(" "));
    command
}
