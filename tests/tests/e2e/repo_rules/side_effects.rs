//! Which code may read the environment, print, start programs and use the kernel, as ARCHITECTURE.md states it.

use regex::Regex;

use super::{PRODUCT, assert_only_in, code};

const COMMAND_LINE: &str = "cli/{src,client}/";
/// The `main` functions of helper processes.
const HELPER_DISPATCH: &str = "{runtime,cli/engine}/src/reexec.rs";

#[test]
fn only_allowlisted_source_files_read_environment_variables() {
    assert_only_in(
        "",
        r"env::(\{[^}]*)?(var|args|home_dir)|of_current_process",
        &[
            COMMAND_LINE,
            HELPER_DISPATCH,
            // Re-execution passes the environment on, and searches `PATH` for the installed skep.
            "runtime/src/{kernel/harden,docker_paths/installed_api}.rs",
            // The proxy variables and `SSL_CERT_DIR`.
            "net/http/src/{proxy,tls}.rs",
            // Only when the application requests it.
            "image/src/environment.rs",
        ],
    );
}

#[test]
fn libraries_do_not_print_or_parse_flags() {
    assert_only_in(
        "",
        r"print(ln)?!|\Wstd(out|err)\(\)",
        &[
            COMMAND_LINE,
            // Helper processes report to their parent.
            "runtime/src/{reexec,rootless/keeper,shim/ports}.rs",
            // Locks stderr while it rotates the agent's log.
            "cli/engine/src/swarm/membership/log.rs",
        ],
    );
    assert_only_in("", r"clap::", &["cli/src/"]);
}

#[test]
fn every_internal_subcommand_except_completion_is_handled_in_reexec_rs() {
    let (dispatcher, command) = (code("runtime/src/reexec.rs"), Regex::new(r#""__[a-z]+""#).unwrap());
    let commands = PRODUCT.iter().flat_map(|(_, code)| command.find_iter(code)).map(|name| name.as_str());
    let mut others: Vec<&str> = commands.filter(|name| !dispatcher.contains(&format!("{name} =>"))).collect();
    others.dedup();
    // The user's shell runs this command for completion.
    assert_eq!(others, ["\"__complete\""]);
}

#[test]
fn subprocesses_are_spawned_only_in_listed_source_files() {
    assert_only_in(
        "",
        r"\WCommand::new\(",
        &[
            // skep itself.
            "cli/src/commands/{agent,dial_stdio.rs,ui/}",
            "cli/engine/src/swarm/membership/start.rs",
            "cluster/worker/src/{executor/upgrade/,proxy/process.rs,volume_data/repository.rs}",
            "runtime/src/docker_paths/",
            // git, ssh-agent, ssh-add, gpgv, and the commands of firewalld, ufw and iptables.
            "cli/engine/src/{host/images/build/,installation/release/signature.rs,host/firewall/tool.rs}",
            // Credential helpers.
            "{image/src/auth/helper,cli/client/src/credentials}.rs",
            // OCI and CDI hooks.
            "runtime/src/kernel/bundle/hooks.rs",
            // newuidmap, newgidmap, pasta and slirp4netns.
            "{runtime/src/rootless/ids,net/src/host/rootless}.rs",
            // The installer's system tools.
            "cli/src/install/tool.rs",
            // sh, ssh and sudo.
            "cli/{client/src/ssh,src/commands/node/add,src/remote/server}.rs",
            // docker and ps, for `--build`.
            "cli/client/src/images/",
            // This `Command` is clap's.
            "cli/src/args/usage.rs",
        ],
    );
}

#[test]
fn only_the_worker_of_the_swarms_crates_uses_the_kernel() {
    let kernel = r#"\W(nix|libc|rustix|skep_net|skep_runtime)::|unsafe_code|"/(proc|sys)/""#;
    assert_only_in("cluster/", kernel, &["cluster/worker/"]);
    assert_only_in(
        "cluster/",
        r"skep_common::(\{[^}]*)?(dbus|id_map|overlay|procfs|sockets|subprocess)",
        &["cluster/worker/"],
    );
}

#[test]
fn reconcilers_and_route_parsing_do_no_io() {
    let io = r"\.await\W|\W(fs|tokio|thread)::|Tcp(Stream|Listener)|UdpSocket|::now\(\)";
    // These answer calls, send steps and requests to the nodes, or wait for them.
    assert_only_in(
        "cluster/manager/src/{orchestrator,allocator,scheduler,volumes}/",
        io,
        &["cluster/manager/src/volumes/{calls/,driver.rs,exchange.rs,followers.rs,inventory/mod.rs}"],
    );
    assert_only_in("net/routes/", io, &[]);
}
