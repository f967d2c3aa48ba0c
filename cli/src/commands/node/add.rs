//! `node add`: installs skep on a host and joins it to the swarm, through the user's own `ssh`.
//!
//! The first SSH connection only inspects the host. The second sends a single-use token, the release key and the binary over standard
//! input.

use std::io::Write;
use std::process::{Command, ExitStatus, Stdio};

use anyhow::{Context, Result, bail, ensure};
use skep_engine::docker::node::Node as Member;
use skep_engine::installation::release::{Binary, RELEASE_KEY_PATH, Release, ReleaseKey};
use skep_engine::swarm::nodes::ListNodes;
use skep_engine::swarm::tokens::TokenLimits;
use skep_engine::swarm::{JoinInfo, Role};

use crate::args::node::Add;
use crate::context::{self, Node};
use crate::format::output;

const TOKEN_LIFETIME_NS: i64 = 15 * 60 * 1_000_000_000;
/// The exit code of `ssh` for its own failures.
const SSH_FAILED: i32 = 255;
/// A shell script that runs its arguments as root.
const AS_ROOT: &str = r#"if [ "$(id -u)" = 0 ]; then exec "$@"; else exec sudo -n "$@"; fi"#;

/// The script that inspects the host. Each value that it prints has a prefix, because login scripts may print arbitrary text.
const PROBE_SCRIPT: &[&str] = &[
    "PATH=/usr/local/bin:$PATH",
    r#"echo "skep-architecture=$(uname -m)""#,
    "if [ -e /usr/share/skep/packaged ]; then echo skep-packaged=yes; fi",
    r#"if command -v skep >/dev/null; then echo "skep-node=$(skep info --format "{{.Swarm.NodeID}}")""#,
    r#"echo "skep-error=$(skep info --format "{{.Swarm.Error}}")"; fi"#,
];

/// The script that installs skep on a host and joins it to the swarm. `$1` is the binary's checksum, or empty if a package is installed.
/// `$2` is an optional flag for the installer, and `$3` one for the connectivity check. `$4` is the path of the release key. The remaining
/// arguments go to `swarm join`.
const INSTALL_AND_JOIN: &[&str] = &[
    "set -eu",
    "read -r token",
    "read -r key",
    "skep=/usr/bin/skep",
    r#"if [ -n "$1" ]; then skep=/usr/local/bin/skep"#,
    "stage=$(mktemp -d /usr/local/.skep-install.XXXXXX)",
    r#"trap 'rm -rf "$stage"' EXIT"#,
    "trap 'exit 1' HUP INT TERM PIPE",
    r#"cat >"$stage/skep""#,
    r#"echo "$1  $stage/skep" | sha256sum -c --status || { echo "wrong checksum: the binary was damaged in transit" >&2; exit 1; }"#,
    r#"chmod 755 "$stage/skep""#,
    r#"if ! error=$(export LC_ALL=C; "$stage/skep" --version 2>&1); then echo "the binary does not run: $error" >&2"#,
    r#"case $error in *"not permitted"*) echo "fapolicyd may allow only packaged programs here: install the rpm of skep first" >&2;; esac"#,
    "exit 1; fi",
    r#""$stage/skep" system install $2"#,
    r#"elif [ -n "$2" ]; then $skep system install $2; fi"#,
    "key_path=$4",
    SAVE_KEY,
    "check=$3",
    "shift 4",
    // The findings of `system check` are for the operator to read; none of them prevents a join.
    "$skep system check || true",
    // `echo` is built into the shell, so no process has the token as an argument.
    r#"echo "$token" | $skep swarm join --token-file - $check "$@""#,
];

/// Writes the Base64 text `$key`, unless it is empty, to `$key_path`.
const SAVE_KEY: &str = concat!(
    r#"if [ -n "$key" ]; then mkdir -p -m 755 "${key_path%/*}"; echo "$key" | base64 -d >"$key_path.new"; chmod 644 "$key_path.new"; "#,
    r#"if [ ! -e "$key_path" ]; then mv "$key_path.new" "$key_path"; "#,
    r#"elif [ "$(sha256sum <"$key_path")" != "$(sha256sum <"$key_path.new")" ]; then echo "WARNING: the host keeps its different key in $key_path" >&2; fi; "#,
    r#"rm -f "$key_path.new"; fi"#,
);

/// The script for a host that is already a swarm member. `$1` is an optional flag for the installer. `$2` is the timeout of the
/// connectivity check, or empty to skip it. `$3` is the path of the release key.
const CHECK_MEMBER: &[&str] = &[
    "set -eu",
    "read -r key",
    "key_path=$3",
    SAVE_KEY,
    "PATH=/usr/local/bin:$PATH",
    "skep=skep",
    r#"if [ -n "$1" ]; then $skep system install $1 >&2; fi"#,
    r#"if [ -z "$2" ]; then exit; fi"#,
    r#"$skep swarm check --timeout "$2" >/dev/null"#,
];

/// The host information that the first SSH connection collects.
struct ProbedHost {
    architecture: String,
    is_packaged: bool,
    /// Empty if the host is not in a swarm, or its agent is stopped or locked.
    node_id: String,
    swarm_error: String,
}

pub(super) fn add_node_over_ssh(node: &Node, args: &Add) -> Result<i32> {
    let (name, role) = (&args.destination.host, Role::from_name(&args.role)?);
    let members = list_members(node)?;
    let key = ReleaseKey::load(args.key.as_deref())?;
    let release = args.from.as_deref().map(|directory| Release::open(directory, key.as_ref())).transpose()?;
    let host = probe_remote_host(args)?;
    if let Some(member) = members.iter().find(|member| member.id == host.node_id) {
        let actual_role = member.spec.role.as_deref().unwrap_or_default();
        ensure!(
            actual_role == role.word(),
            "{name} is already a {actual_role} of this swarm: change its role with `skep node update --role {} {}`",
            role.word(),
            member.hostname()
        );
        check_member(node, args, &member.id, role, key.as_ref())?;
        output::print_line(format!("{name} is already a {actual_role} of this swarm."))?;
        return Ok(0);
    }
    ensure!(
        host.node_id.is_empty(),
        "{name} is part of another swarm, or was removed from this one: run `skep swarm leave` there"
    );
    ensure!(host.swarm_error.is_empty(), "{name} is already in a swarm, but reports: {}", host.swarm_error);
    let binary = choose_binary(name, &host, release.as_ref())?;
    let limits = TokenLimits { expires_ns: Some(TOKEN_LIFETIME_NS), uses: Some(1) };
    let join_token =
        context::block_on(async { Ok(node.engine().swarm().await?.create_limited_token(role, limits).await?) })?;
    let join_result = install_and_join(args, &join_token, binary.as_ref(), key.as_ref());
    if join_result.is_err() {
        // If the revocation fails too, the token still expires by itself.
        context::block_on(revoke_join_token(node, &join_token.token)).ok();
        ensure!(
            !has_joined(node, args),
            "{name} is in the swarm, but does not work properly (see above). Fix the cause and run this again"
        );
    }
    join_result.map(|()| 0)
}

fn list_members(node: &Node) -> Result<Vec<Member>> {
    context::block_on(async { Ok(node.engine().swarm().await?.list_nodes(&ListNodes::default()).await?) })
}

fn has_joined(node: &Node, args: &Add) -> bool {
    let Ok(host) = probe_remote_host(args) else { return false };
    list_members(node).is_ok_and(|members| members.iter().any(|member| member.id == host.node_id))
}

/// Fails unless both the added host and the managers report that the node is a working swarm member.
fn check_member(node: &Node, args: &Add, id: &str, role: Role, key: Option<&ReleaseKey>) -> Result<()> {
    let failure = format!("{} is in the swarm, but does not work properly", args.destination.host);
    let timeout = args.check.check_timeout.map_or("10s".to_owned(), |timeout| format!("{timeout}ns"));
    let arguments = [installer_flag(args), if args.check.no_check { "" } else { &timeout }, RELEASE_KEY_PATH];
    let key = key.map(ReleaseKey::to_base64).unwrap_or_default();
    let status = run_with_input(build_ssh_command(args, CHECK_MEMBER, &arguments), &key, &[])?;
    ensure!(status.code() != Some(SSH_FAILED), "ssh lost the connection to {}", args.destination.host);
    ensure!(status.success(), "{failure} (see above)");
    let swarm_node = list_members(node)?
        .into_iter()
        .find(|swarm_node| swarm_node.id == id)
        .context("the node was removed meanwhile")?;
    if let Some(reason) = swarm_node.unready_reason() {
        anyhow::bail!("{failure}: {reason}");
    }
    let state = swarm_node.status.state.unwrap_or_default();
    ensure!(state == "ready", "{failure}: its status is {state}. Run `skep info` there");
    let reachability = swarm_node.manager_status.and_then(|status| status.reachability);
    ensure!(
        role == Role::Worker || reachability.as_deref() == Some("reachable"),
        "{failure}: the other managers do not reach it. Open its manager port (2377/tcp by default), and run `skep info` there"
    );
    Ok(())
}

/// The skep binary to install on the remote host; `None` if skep is installed there from a package.
fn choose_binary(name: &str, host: &ProbedHost, release: Option<&Release>) -> Result<Option<Binary>> {
    if host.is_packaged {
        eprintln!("A package of skep is installed on {name}: using that.");
        return Ok(None);
    }
    let Some(release) = release else {
        let binary = read_own_binary(name, &host.architecture)?;
        eprintln!("Copying the running binary to {name}; no signature was verified.");
        return Ok(Some(binary));
    };
    if let Some(warning) = release.signature_warning() {
        eprintln!("WARNING: {warning}");
    }
    Ok(Some(release.binary(&host.architecture)?))
}

fn installer_flag(args: &Add) -> &'static str {
    if args.no_firewall { "--no-firewall" } else { "" }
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
    let value_of = |key: &str| text.lines().find_map(|line| Some(line.split_once(key)?.1.trim().to_owned()));
    Ok(ProbedHost {
        architecture: value_of("skep-architecture=")
            .with_context(|| format!("{name} did not run the command that ssh sent"))?,
        is_packaged: value_of("skep-packaged=").is_some(),
        node_id: value_of("skep-node=").unwrap_or_default(),
        swarm_error: value_of("skep-error=").unwrap_or_default(),
    })
}

const NO_SSH: &str = "cannot run ssh: install the OpenSSH client";

fn read_own_binary(name: &str, architecture: &str) -> Result<Binary> {
    let local_arch = std::env::consts::ARCH;
    ensure!(
        architecture == local_arch,
        "wrong architecture: {name} is {architecture} and this binary is for {local_arch}. Name a release directory with --from"
    );
    Ok(Binary::new(std::fs::read("/proc/self/exe").context("cannot read this binary")?))
}

fn install_and_join(
    args: &Add,
    join_token: &JoinInfo,
    binary: Option<&Binary>,
    key: Option<&ReleaseKey>,
) -> Result<()> {
    let timeout = args.check.check_timeout.map(|timeout| format!("--check-timeout={timeout}ns")).unwrap_or_default();
    let check_flag = if args.check.no_check { "--no-check" } else { &timeout };
    let mut arguments =
        vec![binary.map_or("", |binary| &binary.sha256), installer_flag(args), check_flag, RELEASE_KEY_PATH];
    arguments.extend(args.advertise_addr.iter().flat_map(|address| ["--advertise-addr", address.as_str()]));
    arguments.push(&join_token.address);
    let lines = format!("{}\n{}", join_token.token, key.map(ReleaseKey::to_base64).unwrap_or_default());
    let content = binary.map_or(&[][..], |binary| &binary.content);
    let status = run_with_input(build_ssh_command(args, INSTALL_AND_JOIN, &arguments), &lines, content)?;
    ensure!(status.success(), "{} was not added (see above). Fix the cause and run this again", args.destination.host);
    Ok(())
}

fn run_with_input(mut ssh: Command, lines: &str, content: &[u8]) -> Result<ExitStatus> {
    let mut child = ssh.stdin(Stdio::piped()).spawn().context(NO_SSH)?;
    if let Some(mut input) = child.stdin.take() {
        // A broken pipe means that the remote script has failed and has already printed the reason.
        writeln!(input, "{lines}").and_then(|()| input.write_all(content)).ok();
    }
    child.wait().context("cannot wait for ssh")
}

async fn revoke_join_token(node: &Node, token: &str) -> Result<()> {
    let swarm = node.engine().swarm().await?;
    for unused_token in swarm.limited_tokens().await?.iter().filter(|limited_token| limited_token.token == token) {
        swarm.remove_limited_token(&unused_token.id).await?;
    }
    Ok(())
}

/// Runs a script as root on the host. It is sent as one line, which every login shell can quote.
fn build_ssh_command(args: &Add, script: &[&str], arguments: &[&str]) -> Command {
    let mut command = Command::new("ssh");
    command.arg("-T");
    command.args(args.ssh_option.iter().flat_map(|option| ["-o", option.as_str()]));
    // `ssh` uses the first value of an option, so the user's options override this one.
    command.args(["-o", "ConnectTimeout=20"]);
    command.args(args.destination.user.iter().flat_map(|user| ["-l", user.as_str()]));
    command.args(args.destination.port.iter().flat_map(|port| ["-p".to_owned(), port.to_string()]));
    let script = script.join("; ");
    let shell_args = ["sh", "-c", AS_ROOT, "sh", "sh", "-c", script.as_str(), "sh"];
    let quoted_args: Vec<String> =
        shell_args.iter().chain(arguments).map(|arg| format!("'{}'", arg.replace('\'', r"'\''"))).collect();
    command.arg("--").arg(&args.destination.host).arg(quoted_args.join(" "));
    command
}
