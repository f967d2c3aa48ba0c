//! `skep service …`: creates, inspects and manages swarm services.

pub(crate) mod attach;
pub(crate) mod converge;
pub(crate) mod copy;
pub(crate) mod create;
pub(crate) mod edit;
pub(crate) mod exec;
pub(crate) mod image;
pub(crate) mod inspect;
pub(crate) mod list;
pub(crate) mod logs;
pub(crate) mod port_forward;
pub(crate) mod pretty;
pub(crate) mod rebalance;
pub(crate) mod remove;
pub(crate) mod run;
pub(crate) mod scale;
pub(crate) mod session;
pub(crate) mod spec;
pub(crate) mod tasks;
pub(crate) mod update;

use anyhow::{Result, anyhow};
use skep_engine::ErrorKind;
use skep_engine::docker::service::Service;
use skep_engine::swarm::Swarm;
use skep_engine::swarm::services::Step;
use skep_engine::swarm::services::image::Pinning;

use crate::args::service::{Command, Common};
use crate::commands::{events, top};
use crate::context::Node;

/// Runs a `service` subcommand.
pub(crate) fn dispatch(node: &Node, command: Command) -> Result<i32> {
    match command {
        Command::Abort(args) => update::apply_rollout_step(node, &args, Step::Abort),
        Command::Attach(args) => attach::attach_to_task(node, &args),
        Command::Cp(args) => copy::copy_task_files(node, &args),
        Command::Create(args) => create::create_service(node, *args),
        Command::Events(args) => events::run_service_events(node, &args),
        Command::Exec(args) => exec::exec_in_task(node, args),
        Command::Inspect(args) => inspect::inspect_services(node, &args),
        Command::Logs(args) => logs::print_service_logs(node, &args),
        Command::Ls(args) => list::list_services(node, &args),
        Command::Ps(args) => tasks::list_service_tasks(node, &args),
        Command::PortForward(args) => port_forward::forward_task_ports(node, &args),
        Command::Promote(args) => update::apply_rollout_step(node, &args, Step::Promote),
        Command::Rebalance(args) => rebalance::rebalance_service(node, &args),
        Command::Rm(args) => remove::remove_services(node, &args),
        Command::Rollback(args) => update::apply_rollout_step(node, &args, Step::RollBack),
        Command::Run(args) => run::run_one_off_task(node, &args),
        Command::Scale(args) => scale::scale_services(node, &args),
        Command::Top(args) => top::run_service_top(node, &args),
        Command::Update(args) => update::update_service(node, &args),
    }
}

/// Looks up a service; a missing one gives `no such service` instead of the usual message.
async fn find_service(swarm: &Swarm, name: &str) -> Result<Service> {
    swarm.service(name).await.map_err(|error| match error.kind() {
        ErrorKind::NotFound => anyhow!("no such service: {name}"),
        _ => error.into(),
    })
}

/// The flags that control image resolution and registry authentication.
fn image_pinning_options(flags: &Common) -> Pinning {
    Pinning {
        no_resolve: flags.no_resolve_image,
        with_auth: flags.with_registry_auth,
        is_strict: true,
        ..Pinning::default()
    }
}
