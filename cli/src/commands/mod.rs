//! The commands, a directory for each noun, a file for each verb (or for a few small ones).
//!
//! A command returns its exit code, or an error which `main` prints.

mod agent;
mod alert;
mod all_nodes;
mod api;
mod backup;
mod blob;
mod builder;
pub(crate) mod completion;
pub(crate) mod compose;
pub(crate) mod container;
mod dashboard;
mod df;
mod dial_stdio;
mod dump;
mod events;
mod halt;
mod image;
mod info;
mod inspect;
mod install;
mod log_archive;
pub(crate) mod man;
mod migrate;
mod network;
pub(crate) mod node;
pub(crate) mod oci;
mod prune;
mod route;
mod route_check;
pub(crate) mod service;
mod stack;
mod status;
mod swarm;
mod top;
mod ui;
pub(crate) mod version;
mod volume;

use anyhow::{Result, bail, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::args::container::Command as OfContainer;
use crate::args::image::Command as OfImage;
use crate::args::{Cli, Command, system, usage};
use crate::context::Node;
use crate::{defaults, docker_host, failure, logging, remote, rootless};

/// Sets up logging and the node, and runs the parsed command.
pub(crate) fn dispatch(mut cli: Cli) -> Result<i32> {
    // `main` has already handled every other spelling of the `-H` flag.
    ensure!(cli.host.is_none(), "write -H as a separate argument, not combined with other flags");
    if cli.version {
        return version::print_short_version();
    }
    let Some(mut command) = cli.command else {
        crate::format::output::print(&usage::full_command_tree().render_help().to_string())?;
        return Ok(0);
    };
    let is_server = matches!(command, Command::Agent(_) | Command::Api(_));
    if is_server || matches!(command, Command::Remote(_)) {
        disable_core_dumps();
    }
    let effective_log_level =
        logging::resolve_log_level(cli.log_level.as_deref(), cli.debug, if is_server { "info" } else { "error" });
    if let Command::Remote(args) = &command {
        return match &args.socket {
            Some(socket) => remote::run_client_command(socket, cli.global),
            None => remote::serve(&Node::new(&cli.global, effective_log_level)?),
        };
    }
    rootless::apply_user_directories(&command, &mut cli.global)?;
    docker_host::reject_remote_target(&command, &cli.global.run_root)?;
    let node = Node::new(&cli.global, effective_log_level.clone())?;
    rootless::check_run_root(&command, node.engine().roots())?;
    let _rootless_namespace_lock = rootless::enter_rootless_namespaces(&command, node.engine().roots())?;
    skep_common::waiting::set_time_scale(agent::time_scale_from_env().unwrap_or(1.0));
    if !is_server && !matches!(command, Command::Dashboard(_) | Command::Ui(_)) {
        skep_common::waiting::set_printer(|subject| eprintln!("Waiting for {subject}..."));
    }
    if let Command::Agent(agent) = &command {
        let log = logging::init_agent_logging(&effective_log_level, agent.log_file.as_deref())?;
        return agent::run_agent(&node, agent, log);
    }
    logging::init_stderr_logging(&effective_log_level)?;
    // The preferences of the manager's root account are not those of a remote user.
    if !remote::is_active() {
        defaults::fill_unset_flags(&mut command)?;
    }
    run_command(&node, command).map_err(|error| failure::add_service_hint(&node, error))
}

/// Disables core dumps of this process: a panic aborts, and the dump would write in-memory secrets and keys to disk. Containers have
/// separate limits.
fn disable_core_dumps() {
    // The limit is 1 because the kernel ignores 0 when it pipes dumps to a program (see fs/coredump.c).
    const NONE: u64 = 1;
    if let Ok((_, hard_limit)) = getrlimit(Resource::RLIMIT_CORE) {
        setrlimit(Resource::RLIMIT_CORE, NONE.min(hard_limit), hard_limit).ok();
    }
}

fn run_command(node: &Node, command: Command) -> Result<i32> {
    match command {
        Command::Backup(command) => backup::dispatch(node, command),
        Command::Builder(command) => builder::dispatch(node, command),
        Command::Container(command) => container::dispatch(node, command),
        Command::Image(command) => image::dispatch(node, command),
        Command::Network(command) => network::dispatch(node, command),
        Command::Volume(command) => volume::dispatch(node, command),
        Command::Swarm(command) => swarm::dispatch(node, command),
        Command::Node(command) => node::dispatch(node, command),
        Command::Config(command) => blob::run_config_command(node, command),
        Command::Secret(command) => blob::run_secret_command(node, command),
        Command::Service(command) => service::dispatch(node, command),
        Command::Alert(command) => alert::dispatch(node, command),
        Command::Route(command) => route::dispatch(node, command),
        Command::Stack(command) => stack::dispatch(node, command),
        Command::Compose(args) => compose::dispatch(node, *args),
        Command::System(command) => dispatch_system(node, command),
        Command::Info(args) => info::print_system_info(node, &args),
        Command::Events(args) => events::stream_events(node, &args),
        Command::Version(args) => version::print_version_details(&args),
        Command::Completion(args) => completion::print_completion_script(&args),
        Command::Man(args) => man::write_man_pages(&args),
        Command::Agent(args) => agent::run_agent(node, &args, ()),
        Command::Api(args) => api::run_api_server(node, &args),
        Command::Remote(_) => remote::serve(node),
        Command::Status(args) => status::print_status(node, args),
        Command::Ui(args) => ui::run_terminal_ui(node, &args),
        Command::Dashboard(args) => dashboard::serve_dashboard(node, &args),
        Command::Migrate(command) => migrate::dispatch(node, command),
        // As the first argument, `oci` is handled by its own parser.
        Command::Oci(_) => bail!("'oci' has its own flags and must be the first argument"),
        Command::Inspect(args) => inspect::inspect_objects(node, &args),

        Command::Attach(args) => container::dispatch(node, OfContainer::Attach(args)),
        Command::Commit(args) => container::dispatch(node, OfContainer::Commit(args)),
        Command::Cp(args) => container::dispatch(node, OfContainer::Cp(args)),
        Command::Create(args) => container::dispatch(node, OfContainer::Create(args)),
        Command::Diff(args) => container::dispatch(node, OfContainer::Diff(args)),
        Command::Exec(args) => container::dispatch(node, OfContainer::Exec(args)),
        Command::Export(args) => container::dispatch(node, OfContainer::Export(args)),
        Command::Kill(args) => container::dispatch(node, OfContainer::Kill(args)),
        Command::Logs(args) => container::dispatch(node, OfContainer::Logs(args)),
        Command::Pause(args) => container::dispatch(node, OfContainer::Pause(args)),
        Command::Port(args) => container::dispatch(node, OfContainer::Port(args)),
        Command::Rename(args) => container::dispatch(node, OfContainer::Rename(args)),
        Command::Restart(args) => container::dispatch(node, OfContainer::Restart(args)),
        Command::Rm(args) => container::dispatch(node, OfContainer::Rm(args)),
        Command::Run(args) => container::dispatch(node, OfContainer::Run(args)),
        Command::Start(args) => container::dispatch(node, OfContainer::Start(args)),
        Command::Stats(args) => container::dispatch(node, OfContainer::Stats(args)),
        Command::Stop(args) => container::dispatch(node, OfContainer::Stop(args)),
        Command::Top(args) => container::dispatch(node, OfContainer::Top(args)),
        Command::Unpause(args) => container::dispatch(node, OfContainer::Unpause(args)),
        Command::Update(args) => container::dispatch(node, OfContainer::Update(args)),
        Command::Wait(args) => container::dispatch(node, OfContainer::Wait(args)),
        Command::Ps(args) => container::dispatch(node, OfContainer::Ls(args)),

        Command::Build(args) => image::dispatch(node, OfImage::Build(args)),
        Command::History(args) => image::dispatch(node, OfImage::History(args)),
        Command::Images(args) => image::dispatch(node, OfImage::Ls(args)),
        Command::Import(args) => image::dispatch(node, OfImage::Import(args)),
        Command::Load(args) => image::dispatch(node, OfImage::Load(args)),
        Command::Pull(args) => image::dispatch(node, OfImage::Pull(args)),
        Command::Push(args) => image::dispatch(node, OfImage::Push(args)),
        Command::Rmi(args) => image::dispatch(node, OfImage::Rm(args)),
        Command::Save(args) => image::dispatch(node, OfImage::Save(args)),
        Command::Tag(args) => image::dispatch(node, OfImage::Tag(args)),
        Command::Search(args) => image::search::search_registry(node, &args),
        Command::Login(args) => image::login::login(node, &args),
        Command::Logout(args) => image::login::logout(&args),
    }
}

fn dispatch_system(node: &Node, command: system::Command) -> Result<i32> {
    match command {
        system::Command::Check(args) => network::doctor::check_host(node, &args),
        system::Command::Df(args) => df::print_disk_usage(node, &args),
        system::Command::DialStdio => dial_stdio::relay_stdio_to_api(node),
        system::Command::Dump(args) => dump::dump_agent(node, &args),
        system::Command::Events(args) => events::stream_events(node, &args),
        system::Command::Halt(args) => halt::halt_host(node, &args),
        system::Command::Info(args) => info::print_system_info(node, &args),
        system::Command::Install(args) => install::install_on_host(node, &args),
        system::Command::LogArchive(command) => log_archive::dispatch(node, &command),
        system::Command::Prune(args) => prune::prune_system(node, &args),
        system::Command::Uninstall(args) => install::uninstall_from_host(node, &args),
    }
}
