//! The commands, a directory for each noun, a file for each verb (or for a few small ones).
//!
//! A command returns its exit code, or an error which `main` prints.

mod agent;
mod api;
mod blob;
mod builder;
pub(crate) mod completion;
mod compose;
pub(crate) mod container;
mod dashboard;
mod df;
mod dial_stdio;
mod events;
mod image;
mod info;
mod inspect;
mod install;
pub(crate) mod man;
mod migrate;
mod network;
pub(crate) mod node;
pub(crate) mod oci;
mod prune;
pub(crate) mod service;
mod stack;
mod swarm;
mod top;
mod ui;
pub(crate) mod version;
mod volume;

use anyhow::{Result, bail};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::args::container::Command as OfContainer;
use crate::args::image::Command as OfImage;
use crate::args::{Cli, Command, system, usage};
use crate::context::Node;
use crate::{defaults, docker_host, logging, rootless, traces};

/// Sets up logging and the node, and runs the parsed command.
pub(crate) fn dispatch(mut cli: Cli) -> Result<i32> {
    if cli.version {
        return version::short();
    }
    let Some(mut command) = cli.command else {
        crate::format::output::print(&usage::command().render_help().to_string())?;
        return Ok(0);
    };
    let is_server = matches!(command, Command::Agent(_) | Command::Api(_));
    if is_server {
        disable_core_dumps();
    }
    let level = logging::level(cli.log_level.as_deref(), cli.debug, if is_server { "info" } else { "error" });
    rootless::apply_user_directories(&command, &mut cli.global)?;
    docker_host::reject_remote_target(&command, &cli.global.run_root)?;
    let node = Node::new(&cli.global, level.clone())?;
    let _presence = rootless::enter(&command, node.engine().roots())?;
    if let Command::Agent(agent) = &command {
        let log = logging::start_non_blocking(&level, agent.log_file.as_deref(), traces::from_environment()?)?;
        return agent::run(&node, agent, log);
    }
    logging::start(&level)?;
    defaults::fill_unset_flags(&mut command)?;
    run_command(&node, command)
}

/// A panic aborts, and a core dump would put the secrets and keys in memory on the disk. Containers have limits of their own.
fn disable_core_dumps() {
    // Not 0, which the kernel ignores when it pipes dumps to a program (see fs/coredump.c).
    const NONE: u64 = 1;
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_CORE) {
        setrlimit(Resource::RLIMIT_CORE, NONE.min(hard), hard).ok();
    }
}

fn run_command(node: &Node, command: Command) -> Result<i32> {
    match command {
        Command::Builder(command) => builder::dispatch(node, command),
        Command::Container(command) => container::dispatch(node, command),
        Command::Image(command) => image::dispatch(node, command),
        Command::Network(command) => network::dispatch(node, command),
        Command::Volume(command) => volume::dispatch(node, command),
        Command::Swarm(command) => swarm::dispatch(node, command),
        Command::Node(command) => node::dispatch(node, command),
        Command::Config(command) => blob::config(node, command),
        Command::Secret(command) => blob::secret(node, command),
        Command::Service(command) => service::dispatch(node, command),
        Command::Stack(command) => stack::dispatch(node, command),
        Command::Compose(args) => compose::dispatch(node, *args),
        Command::System(command) => dispatch_system(node, command),
        Command::Info(args) => info::run(node, &args),
        Command::Events(args) => events::run(node, &args),
        Command::Version(args) => version::run(&args),
        Command::Completion(args) => completion::run(&args),
        Command::Man(args) => man::run(&args),
        Command::Agent(args) => agent::run(node, &args, ()),
        Command::Api(args) => api::run(node, &args),
        Command::Ui(args) => ui::run(node, &args),
        Command::Dashboard(args) => dashboard::run(node, &args),
        Command::Migrate(command) => migrate::dispatch(node, command),
        // As the first argument, `oci` is handled by its own parser.
        Command::Oci(_) => bail!("'oci' has its own flags and must be the first argument"),
        Command::Inspect(args) => inspect::run(node, &args),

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
        Command::Search(args) => image::search::run(node, &args),
        Command::Login(args) => image::login::login(node, &args),
        Command::Logout(args) => image::login::logout(&args),
    }
}

fn dispatch_system(node: &Node, command: system::Command) -> Result<i32> {
    match command {
        system::Command::Check(args) => network::doctor::check(node, &args),
        system::Command::Df(args) => df::run(node, &args),
        system::Command::DialStdio => dial_stdio::run(node),
        system::Command::Events(args) => events::run(node, &args),
        system::Command::Halt => Ok(node.engine().halt_containers().map(|()| 0)?),
        system::Command::Info(args) => info::run(node, &args),
        system::Command::Install(args) => install::install(node, &args),
        system::Command::Prune(args) => prune::run(node, &args),
        system::Command::Uninstall(args) => install::uninstall(node, &args),
    }
}
