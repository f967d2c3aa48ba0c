//! Lists object names (containers, images, services…) for shell completion, with a timeout.

use std::ffi::OsString;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use skep_engine::filters::Filters;
use skep_engine::host::containers::ListContainers;
use skep_engine::host::images::ListImages;
use skep_engine::host::networks::ListNetworks;
use skep_engine::swarm::Swarm;
use skep_engine::swarm::blobs::{BlobKind, ListBlobs};
use skep_engine::swarm::nodes::ListNodes;
use skep_engine::swarm::services::ListServices;
use skep_runtime::rootless::Presence;

use super::typed::Kind;
use crate::args::usage;
use crate::commands::network;
use crate::context::{self, Node};
use crate::rootless;

/// How long completion may keep the user waiting; a busy host takes a few seconds.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// The names of objects of these kinds on the node that `flags` select. Kinds that cannot be listed are skipped.
pub(super) fn list_names(object_kinds: &'static [Kind], flags: &[String]) -> Vec<String> {
    if object_kinds.is_empty() {
        return Vec::new();
    }
    let Some((node, _rootless_namespace_lock)) = open_node(flags) else { return Vec::new() };
    let deadline = Instant::now() + LIST_TIMEOUT;
    let (sender, receiver) = mpsc::channel();
    // The listing thread is not joined. After a timeout, it ends when the process exits.
    let send_names = move || {
        for kind in object_kinds {
            sender.send(list_names_of_kind(&node, *kind).unwrap_or_default()).ok();
        }
    };
    // If the listing thread cannot be started, completion offers no object names.
    thread::Builder::new().spawn(send_names).ok();
    let receive_names = || receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok();
    std::iter::from_fn(receive_names).flatten().collect()
}

/// Opens the node as `ps` would, and joins the user's rootless namespaces.
fn open_node(flags: &[String]) -> Option<(Node, Option<Presence>)> {
    let argv = ["skep"].into_iter().chain(flags.iter().map(String::as_str)).chain(["ps"]);
    let cli = usage::parse_command_line(&argv.map(OsString::from).collect::<Vec<_>>()).ok()?;
    let (command, mut global_flags) = (cli.command?, cli.global);
    rootless::apply_user_directories(&command, &mut global_flags).ok()?;
    let node = Node::new(&global_flags, "error".to_owned()).ok()?;
    let roots = node.engine().roots();
    // The first skep command on a host creates the state directories and, after a boot, starts containers. Completion must not trigger
    // that.
    if ![&roots.root, &roots.run_root].into_iter().all(|root| root.join("containers").exists()) {
        return None;
    }
    let namespace_guard = rootless::enter_rootless_namespaces(&command, roots).ok()?;
    Some((node, namespace_guard))
}

fn list_names_of_kind(node: &Node, object_kind: Kind) -> Result<Vec<String>> {
    let engine = node.engine();
    Ok(match object_kind {
        Kind::Container(states) => {
            let mut request = ListContainers { all: true, brief: true, ..ListContainers::default() };
            for state in states {
                request.filters.add("status", *state);
            }
            let names = engine.list_containers(&request)?.into_iter().flat_map(|container| container.names);
            names.map(|name| name.trim_start_matches('/').to_owned()).collect()
        }
        Kind::Image => {
            let images = engine.list_images(&ListImages::default())?;
            images.into_iter().flat_map(|image| image.repo_tags.unwrap_or_default()).collect()
        }
        Kind::Volume => {
            engine.list_volumes(&Filters::default())?.volumes.into_iter().map(|volume| volume.name).collect()
        }
        Kind::Network => {
            let network_list = network::list::fetch_networks(node, &ListNetworks::default())?;
            network_list.networks.into_iter().map(|network| network.name).collect()
        }
        Kind::Service | Kind::Node | Kind::Secret | Kind::Config | Kind::Route | Kind::AcmeHost
            if !engine.is_in_swarm() =>
        {
            Vec::new()
        }
        Kind::Service => context::block_on(async {
            let services = engine.swarm().await?.list_services(&ListServices::default()).await?;
            Ok(services.iter().map(|service| service.name().to_owned()).collect())
        })?,
        Kind::Node => context::block_on(async {
            let nodes = engine.swarm().await?.list_nodes(&ListNodes::default()).await?;
            Ok(nodes.iter().map(|node| node.hostname().to_owned()).collect())
        })?,
        Kind::Route | Kind::AcmeHost => context::block_on(async {
            let routes = engine.swarm().await?.list_routes(&Filters::default(), false).await?.routes.into_iter();
            let mut names: Vec<String> = match object_kind {
                Kind::Route => routes.filter(|route| !route.from_labels).map(|route| route.name).collect(),
                _ => routes.filter(|route| route.tls == "acme").map(|route| route.host).collect(),
            };
            names.dedup();
            Ok(names)
        })?,
        Kind::Secret => {
            context::block_on(async { list_secret_or_config_names(&engine.swarm().await?, BlobKind::Secret).await })?
        }
        Kind::Config => {
            context::block_on(async { list_secret_or_config_names(&engine.swarm().await?, BlobKind::Config).await })?
        }
    })
}

async fn list_secret_or_config_names(swarm: &Swarm, kind: BlobKind) -> Result<Vec<String>> {
    let objects = swarm.list_blobs(kind, &ListBlobs::default()).await?;
    Ok(objects.iter().map(|object| object.name().to_owned()).collect())
}
