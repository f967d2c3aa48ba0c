//! Reconciles the swarm's attachment records with this host's containers: their names, whether they are running, and
//! their removal. Runs in the agent.
//!
//! Each reconciliation pass reads the current state from the container records and from the marker files that record IP address leases.
//! Events from the container journal only make the next pass start sooner.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::stream::{self, BoxStream, StreamExt};
use skep_cluster_api::{Attachment, CreateAttachmentRequest, UpdateAttachmentRequest};
use skep_common::blocking::try_blocking;
use skep_common::names::short_id;
use skep_net::NetworkId;
use skep_runtime::Runtime;
use skep_runtime::config::TASK_LABEL;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::{
    Lease, NETWORK_READY_TIMEOUT, collect_dns_aliases, find_swarm_endpoint, leases_directory, parse_leased_address,
    wait_for_overlay,
};
use crate::ErrorKind;
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};
use crate::host::streams;

/// How often all leases are scanned. A lease younger than this may belong to a container that is being created or about to start.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);

/// The delay before a scan after the agent starts or a container exits, and before a retry when no manager answered.
const RESCAN_DELAY: Duration = Duration::from_secs(2);

/// A container event that its network peers need to know about.
enum ContainerChange {
    /// A container has exited.
    Ended,
    /// The container with this ID was started, renamed or removed.
    Other(String),
}

/// The state of the container that holds an IP address lease. It determines whether the lease is released, updated or acquired again.
enum LeaseState {
    /// The container was removed or has left the network.
    Gone,
    /// The container exists, in this state.
    There(AttachmentUpdate),
    /// The swarm has forgotten the lease of the address that the container still has, because the swarm was restored or the node rejoined.
    /// If the address is `None`, the lease cannot be checked locally and is assumed to be forgotten.
    Forgotten(UpdateAttachmentRequest, Option<Ipv4Addr>),
}

/// A request that updates a container's network attachment in the swarm, paired with the time when its IP address was leased. Renewing the
/// lease changes the time, which causes an otherwise identical request to be sent again.
type AttachmentUpdate = (UpdateAttachmentRequest, SystemTime);

/// Reconciles address leases for as long as the agent runs. `containers_changed` is notified whenever containers may have been added or
/// removed.
pub(crate) async fn run_lease_reconciler(engine: Engine, runtime: Runtime, containers_changed: Arc<Notify>) {
    let (mut container_changes, mut reported_updates, mut next_scan) =
        (watch_container_changes(&runtime).await, BTreeMap::new(), Instant::now() + RESCAN_DELAY);
    loop {
        // Cancel safe: a change is either taken or still in the stream.
        let container_filter = tokio::select! {
            () = sleep_until(next_scan) => None,
            Some(change) = container_changes.next() => match change {
                ContainerChange::Other(container) => Some(container),
                // Wait briefly before scanning the IP address leases after a container exits. A container that restarts immediately is then
                // never reported to other nodes as stopped.
                ContainerChange::Ended => {
                    containers_changed.notify_one();
                    next_scan = next_scan.min(Instant::now() + RESCAN_DELAY);
                    continue;
                }
            },
        };
        containers_changed.notify_one();
        if container_filter.is_none() {
            next_scan = Instant::now() + SCAN_INTERVAL;
        }
        if let Err(error) = reconcile_leases(&engine, &runtime, container_filter, &mut reported_updates).await {
            tracing::debug!(error = chain_of(&error), "cannot report containers to the swarm; will retry");
            // During a join, the agent runs before the node is in the swarm.
            if error.kind().is_retryable() || error.kind() == ErrorKind::NotInSwarm {
                next_scan = next_scan.min(Instant::now() + RESCAN_DELAY);
            }
        }
    }
}

/// Streams future changes to all containers except those of swarm tasks.
async fn watch_container_changes(runtime: &Runtime) -> BoxStream<'static, ContainerChange> {
    let runtime = runtime.clone();
    let events = match try_blocking(move || Ok(runtime.journal().read(None, None)?)).await {
        Ok(reader) => streams::events(reader),
        Err(error) => {
            tracing::warn!(
                error = chain_of(&error),
                "cannot watch the journal; container names on overlays will be \
                         updated late"
            );
            return stream::empty().boxed();
        }
    };
    let events = events.take_while(|event| std::future::ready(event.is_ok())).filter_map(async |event| {
        let event = event.ok().filter(|event| !event.attributes.contains_key(TASK_LABEL))?;
        match event.action.as_str() {
            "die" | "stop" => Some(ContainerChange::Ended),
            "start" | "rename" | "destroy" => Some(ContainerChange::Other(event.id)),
            _ => None,
        }
    });
    events.fuse().boxed()
}

/// Reports changes to the swarm, for all containers or only the one in `container_filter`.
async fn reconcile_leases(
    engine: &Engine,
    runtime: &Runtime,
    container_filter: Option<String>,
    reported_updates: &mut BTreeMap<Lease, AttachmentUpdate>,
) -> Result<()> {
    let (marker_dir, scan_runtime, container) = (leases_directory(engine), runtime.clone(), container_filter.clone());
    let lease_states = try_blocking(move || Ok(scan_leases(&marker_dir, &scan_runtime, container.as_deref()))).await?;
    reported_updates.retain(|lease, _| {
        lease_states.contains_key(lease)
            || container_filter.as_ref().is_some_and(|container_filter| *container_filter != lease.container)
    });
    let mut overall_result = Ok(());
    for (lease, state) in lease_states {
        let lease_result = match state {
            LeaseState::Gone => engine.try_release_leases(&[lease]).await,
            LeaseState::Forgotten(attachment_update, address) => {
                reported_updates.remove(&lease);
                let reacquire_result = reacquire_lease(engine, runtime, attachment_update, address).await;
                release_if_detached(engine, runtime, lease).await.and(reacquire_result)
            }
            LeaseState::There(attachment_update) if reported_updates.get(&lease) == Some(&attachment_update) => {
                continue;
            }
            LeaseState::There(attachment_update) => {
                // Without a response, it is unknown whether the managers have the old or the new state of the network attachment.
                reported_updates.remove(&lease);
                let response =
                    engine.connect_to_local_agent().await?.update_attachment(attachment_update.0.clone()).await;
                response.map(|_| drop(reported_updates.insert(lease, attachment_update))).map_err(Into::into)
            }
        };
        match lease_result {
            Err(error) if error.kind().is_retryable() => return Err(error),
            lease_result => overall_result = overall_result.and(lease_result),
        }
    }
    overall_result
}

/// Leases a container's address again. If it has been taken meanwhile, the container gets a new one.
async fn reacquire_lease(
    engine: &Engine,
    runtime: &Runtime,
    update: UpdateAttachmentRequest,
    previous_address: Option<Ipv4Addr>,
) -> Result<()> {
    let (client, container, network) =
        (engine.connect_to_local_agent().await?, update.container_id.clone(), update.network_id.clone());
    let build_request = |address: String| CreateAttachmentRequest {
        network_ref: network.clone(),
        node_id: String::new(),
        container_id: container.clone(),
        container_name: update.container_name.clone(),
        aliases: update.aliases.clone(),
        address,
    };
    let Some(previous_address) = previous_address else {
        let existing_attachment = client.create_attachment(build_request(String::new())).await?.attachment;
        if existing_attachment.is_none_or(|existing_attachment| differs_from_attachment(&update, &existing_attachment))
        {
            client.update_attachment(update).await?;
        }
        return Ok(());
    };
    let response = match client.create_attachment(build_request(previous_address.to_string())).await {
        Err(error) if error.kind() == ErrorKind::Conflict => {
            tracing::warn!(container.id = container, address = %previous_address, "the container's address has been taken; allocating a new one");
            client.create_attachment(build_request(String::new())).await?
        }
        response => response?,
    };
    client.update_attachment(update).await?;
    let address = parse_leased_address(&response)?;
    if address != previous_address {
        wait_for_overlay(runtime.net(), &container, &network, address, None, NETWORK_READY_TIMEOUT).await?;
        let runtime = runtime.clone();
        try_blocking(move || Ok(runtime.change_address(&container, &network, address)?)).await?;
    }
    Ok(())
}

pub(super) fn differs_from_attachment(update: &UpdateAttachmentRequest, attachment: &Attachment) -> bool {
    update.container_name != attachment.container_name
        || update.aliases != attachment.aliases
        || update.resting != attachment.resting
}

/// Releases a reacquired IP address lease if its container has left the network in the meantime. The disconnect's release may have run
/// before the lease was reacquired, which would leak the address. A disconnect updates the container record before it releases leases, so
/// either the disconnect or this function always releases the new lease.
async fn release_if_detached(engine: &Engine, runtime: &Runtime, lease: Lease) -> Result<()> {
    let (runtime, Lease { container, network }) = (runtime.clone(), lease.clone());
    let is_attached = try_blocking(move || match runtime.record(&container) {
        Ok((record, _)) => Ok(find_swarm_endpoint(&record, &network).is_some()),
        Err(error) if error.is_not_found() => Ok(false),
        Err(error) => Err(error.into()),
    });
    if is_attached.await? {
        return Ok(());
    }
    let marker_path = lease.marker_path(engine);
    try_blocking(move || std::fs::write(&marker_path, "").map_err(Error::file("write", &marker_path))).await?;
    engine.try_release_leases(&[lease]).await
}

/// The age of a lease marker file. A modification time in the future is reset to now, because the address would otherwise stay leased until
/// the clock caught up.
fn marker_age(path: &Path, modified_at: SystemTime) -> Duration {
    modified_at.elapsed().unwrap_or_else(|_| {
        // The lease's marker file has an mtime in the future, so reset it to the current time. Errors are ignored, because the next scan of
        // the IP address leases retries.
        let _ =
            std::fs::File::open(path).and_then(|marker_file| marker_file.set_modified(jiff::Timestamp::now().into()));
        Duration::ZERO
    })
}

/// Reads the marker files in `marker_dir` and returns the state of each IP address lease. Skips leases whose container is still being
/// created.
fn scan_leases(marker_dir: &Path, runtime: &Runtime, container_filter: Option<&str>) -> BTreeMap<Lease, LeaseState> {
    let read_lease = |entry: std::fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let (container, network) = name
            .split_once('.')
            .filter(|(id, _)| container_filter.is_none_or(|container_filter| container_filter == *id))?;
        let leased_at = entry.metadata().and_then(|metadata| metadata.modified()).ok()?;
        let age = marker_age(&entry.path(), leased_at);
        let assume_creation_finished = container_filter.is_some() || age > SCAN_INTERVAL;
        let lease_state = match runtime.record(container) {
            Ok((record, state)) => match find_swarm_endpoint(&record, network) {
                Some(endpoint) if assume_creation_finished || state.started_at.is_some() => {
                    let update = UpdateAttachmentRequest {
                        container_id: record.id.clone(),
                        network_id: endpoint.network.clone(),
                        container_name: record.name.clone(),
                        aliases: collect_dns_aliases(
                            &record.id,
                            &record.name,
                            record.config.hostname.as_deref(),
                            endpoint,
                        ),
                        resting: !state.status.is_active(),
                    };
                    let is_leased = |address: &Ipv4Addr| {
                        NetworkId::new(&endpoint.network)
                            .and_then(|id| runtime.net().is_address_leased(&id, *address, short_id(container)))
                            .unwrap_or(true)
                    };
                    match endpoint.address.filter(|address| !is_leased(address)) {
                        _ if !endpoint.overlay => LeaseState::Forgotten(update, None),
                        Some(address) => LeaseState::Forgotten(update, Some(address)),
                        None => LeaseState::There((update, leased_at)),
                    }
                }
                None if age > SCAN_INTERVAL + NETWORK_READY_TIMEOUT => LeaseState::Gone,
                _ => return None,
            },
            Err(error) if error.is_not_found() && assume_creation_finished => LeaseState::Gone,
            Err(_) => return None,
        };
        Some((Lease { container: container.to_owned(), network: network.to_owned() }, lease_state))
    };
    std::fs::read_dir(marker_dir).into_iter().flatten().flatten().filter_map(read_lease).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_age_resets_future_file_mtime_and_returns_zero() -> std::io::Result<()> {
        let (marker, future) =
            (tempfile::NamedTempFile::new()?, SystemTime::from(jiff::Timestamp::now()) + Duration::from_hours(24));
        marker.as_file().set_modified(future)?;
        assert_eq!(marker_age(marker.path(), future), Duration::ZERO);
        assert!(marker.as_file().metadata()?.modified()?.elapsed().is_ok());
        Ok(())
    }

    #[test]
    fn network_attachment_comparison_detects_changed_container_name_aliases_or_run_state() {
        let update = UpdateAttachmentRequest { container_name: "a".into(), ..UpdateAttachmentRequest::default() };
        let existing = Attachment { container_name: "a".into(), ..Attachment::default() };
        assert!(!differs_from_attachment(&update, &existing));
        assert!(differs_from_attachment(&update, &Attachment { container_name: "b".into(), ..existing.clone() }));
        assert!(differs_from_attachment(&update, &Attachment { aliases: vec!["b".into()], ..existing.clone() }));
        assert!(differs_from_attachment(&update, &Attachment { resting: true, ..existing }));
    }
}
