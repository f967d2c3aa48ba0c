//! The agent keeps what the swarm knows of this machine's containers as they are: their names, whether they run, that they are gone.
//!
//! It follows from the markers and the containers' records alone. The journal only says where to look sooner.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::stream::{self, BoxStream, StreamExt};
use skep_cluster::api::{Attachment, CreateAttachmentRequest, UpdateAttachmentRequest};
use skep_common::names::short_id;
use skep_net::NetworkId;
use skep_runtime::Runtime;
use skep_runtime::config::TASK_LABEL;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::{ARRIVAL_PATIENCE, Lease, aliases, arrival, directory, endpoint, lent_address};
use crate::ErrorKind;
use crate::blocking::aside;
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};
use crate::streams;

/// How often all leases are looked at. One that is younger may be of a container that is being made, or about to start.
const PERIOD: Duration = Duration::from_secs(30);

/// How soon they are looked at once the agent is there or a container has ended, and again where no manager has answered.
const SOON: Duration = Duration::from_secs(2);

/// What has happened to a container that others on its networks have to know.
enum Change {
    /// One runs no more.
    Ended,
    /// The one with this id runs, has another name, or is gone.
    Other(String),
}

/// What has become of the container of a lease.
enum Fate {
    /// It is gone, or has left the network.
    Gone,
    /// It is so.
    There(News),
    /// It has this address, of which its node is told no more: the swarm was restored, or the node has joined anew.
    /// Without an address, nothing here shows whether the swarm knows of it: it is taken not to.
    Forgotten(UpdateAttachmentRequest, Option<Ipv4Addr>),
}

/// What the swarm has to know, and when the address was lent: of one that is lent anew it knows nothing.
type News = (UpdateAttachmentRequest, SystemTime);

/// Does so for as long as the agent is there. `stirred` is notified whenever containers may have come or gone.
pub(crate) async fn janitor(engine: Engine, runtime: Runtime, stirred: Arc<Notify>) {
    let (mut changes, mut told, mut next) = (changes(&runtime).await, BTreeMap::new(), Instant::now() + SOON);
    loop {
        // Cancel safe: a change is either taken or still in the stream.
        let only = tokio::select! {
            () = sleep_until(next) => None,
            Some(change) = changes.next() => match change {
                Change::Other(container) => Some(container),
                // One that is started again at once is never missing on other nodes.
                Change::Ended => {
                    stirred.notify_one();
                    next = next.min(Instant::now() + SOON);
                    continue;
                }
            },
        };
        stirred.notify_one();
        if only.is_none() {
            next = Instant::now() + PERIOD;
        }
        if let Err(error) = look(&engine, &runtime, only, &mut told).await {
            tracing::debug!(error = chain_of(&error), "the swarm is told of containers later");
            // An agent that joins is there before the swarm.
            if error.kind().is_retryable() || error.kind() == ErrorKind::NotInSwarm {
                next = next.min(Instant::now() + SOON);
            }
        }
    }
}

/// From now on, of all containers but the swarm's own.
async fn changes(runtime: &Runtime) -> BoxStream<'static, Change> {
    let runtime = runtime.clone();
    let events = match aside(move || Ok(runtime.journal().read(None, None)?)).await {
        Ok(reader) => streams::events(reader),
        Err(error) => {
            tracing::warn!(error = chain_of(&error), "names on overlays follow their containers late");
            return stream::empty().boxed();
        }
    };
    let events = events.take_while(|event| std::future::ready(event.is_ok())).filter_map(async |event| {
        let event = event.ok().filter(|event| !event.attributes.contains_key(TASK_LABEL))?;
        match event.action.as_str() {
            "die" | "stop" => Some(Change::Ended),
            "start" | "rename" | "destroy" => Some(Change::Other(event.id)),
            _ => None,
        }
    });
    events.fuse().boxed()
}

/// Tells the swarm what is new of all containers, or of the `only` one with which something has happened.
async fn look(
    engine: &Engine,
    runtime: &Runtime,
    only: Option<String>,
    told: &mut BTreeMap<Lease, News>,
) -> Result<()> {
    let (markers, records, container) = (directory(engine), runtime.clone(), only.clone());
    let fates = aside(move || Ok(fates(&markers, &records, container.as_deref()))).await?;
    told.retain(|lease, _| fates.contains_key(lease) || only.as_ref().is_some_and(|only| *only != lease.container));
    let mut outcome = Ok(());
    for (lease, fate) in fates {
        let done = match fate {
            Fate::Gone => engine.give_back(&[lease]).await,
            Fate::Forgotten(news, address) => {
                told.remove(&lease);
                let lent = lend_again(engine, runtime, news, address).await;
                take_back_if_left(engine, runtime, lease).await.and(lent)
            }
            Fate::There(news) if told.get(&lease) == Some(&news) => continue,
            Fate::There(news) => {
                // Without an answer it is not known which of the two they have.
                told.remove(&lease);
                let answer = engine.agent().await?.update_attachment(news.0.clone()).await;
                answer.map(|_| drop(told.insert(lease, news))).map_err(Into::into)
            }
        };
        match done {
            Err(error) if error.kind().is_retryable() => return Err(error),
            done => outcome = outcome.and(done),
        }
    }
    outcome
}

/// Asks for a container's address again. Where somebody else has it by now, the container gets another.
async fn lend_again(
    engine: &Engine,
    runtime: &Runtime,
    news: UpdateAttachmentRequest,
    had: Option<Ipv4Addr>,
) -> Result<()> {
    let (client, container, network) = (engine.agent().await?, news.container_id.clone(), news.network_id.clone());
    let request = |address: String| CreateAttachmentRequest {
        network_ref: network.clone(),
        node_id: String::new(),
        container_id: container.clone(),
        container_name: news.container_name.clone(),
        aliases: news.aliases.clone(),
        address,
    };
    let Some(had) = had else {
        let known = client.create_attachment(request(String::new())).await?.attachment;
        if known.is_none_or(|known| is_news(&news, &known)) {
            client.update_attachment(news).await?;
        }
        return Ok(());
    };
    let answer = match client.create_attachment(request(had.to_string())).await {
        Err(error) if error.kind() == ErrorKind::Conflict => {
            tracing::warn!(container.id = container, address = %had, "another has its address: it needs a new one");
            client.create_attachment(request(String::new())).await?
        }
        answer => answer?,
    };
    client.update_attachment(news).await?;
    let address = lent_address(&answer)?;
    if address != had {
        arrival(runtime.net(), &container, &network, address, None).await?;
        let runtime = runtime.clone();
        aside(move || Ok(runtime.change_address(&container, &network, address)?)).await?;
    }
    Ok(())
}

fn is_news(news: &UpdateAttachmentRequest, known: &Attachment) -> bool {
    news.container_name != known.container_name || news.aliases != known.aliases || news.resting != known.resting
}

/// A container that has gone while its address was asked for again may have given it back before it was lent. Its record changes
/// before it gives anything back, so one of the two is sure to come last.
async fn take_back_if_left(engine: &Engine, runtime: &Runtime, lease: Lease) -> Result<()> {
    let (runtime, Lease { container, network }) = (runtime.clone(), lease.clone());
    let is_on_it = aside(move || match runtime.record(&container) {
        Ok((record, _)) => Ok(endpoint(&record, &network).is_some()),
        Err(error) if error.is_not_found() => Ok(false),
        Err(error) => Err(error.into()),
    });
    if is_on_it.await? {
        return Ok(());
    }
    let marker = lease.marker(engine);
    aside(move || std::fs::write(&marker, "").map_err(Error::file("write", &marker))).await?;
    engine.give_back(&[lease]).await
}

/// Of the leases of which that can be said: what is being made right now is left alone.
fn fates(markers: &Path, runtime: &Runtime, only: Option<&str>) -> BTreeMap<Lease, Fate> {
    let fate = |entry: std::fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let (container, network) = name.split_once('.').filter(|(id, _)| only.is_none_or(|only| only == *id))?;
        let lent = entry.metadata().and_then(|metadata| metadata.modified()).ok()?;
        let age = lent.elapsed().unwrap_or_default();
        let is_begun = only.is_some() || age > PERIOD;
        let fate = match runtime.record(container) {
            Ok((record, state)) => match endpoint(&record, network) {
                Some(endpoint) if is_begun || state.started_at.is_some() => {
                    let news = UpdateAttachmentRequest {
                        container_id: record.id.clone(),
                        network_id: endpoint.network.clone(),
                        container_name: record.name.clone(),
                        aliases: aliases(&record.id, &record.name, record.config.hostname.as_deref(), endpoint),
                        resting: !state.status.is_active(),
                    };
                    let is_lent = |address: &Ipv4Addr| {
                        NetworkId::new(&endpoint.network)
                            .and_then(|id| runtime.net().is_lent(&id, *address, short_id(container)))
                            .unwrap_or(true)
                    };
                    match endpoint.address.filter(|address| !is_lent(address)) {
                        _ if !endpoint.overlay => Fate::Forgotten(news, None),
                        Some(address) => Fate::Forgotten(news, Some(address)),
                        None => Fate::There((news, lent)),
                    }
                }
                None if age > PERIOD + ARRIVAL_PATIENCE => Fate::Gone,
                _ => return None,
            },
            Err(error) if error.is_not_found() && is_begun => Fate::Gone,
            Err(_) => return None,
        };
        Some((Lease { container: container.to_owned(), network: network.to_owned() }, fate))
    };
    std::fs::read_dir(markers).into_iter().flatten().flatten().filter_map(fate).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_swarm_has_answered_is_no_news_to_it() {
        let news = UpdateAttachmentRequest { container_name: "a".into(), ..UpdateAttachmentRequest::default() };
        let known = Attachment { container_name: "a".into(), ..Attachment::default() };
        assert!(!is_news(&news, &known));
        assert!(is_news(&news, &Attachment { container_name: "b".into(), ..known.clone() }));
        assert!(is_news(&news, &Attachment { aliases: vec!["b".into()], ..known.clone() }));
        assert!(is_news(&news, &Attachment { resting: true, ..known }));
    }
}
