//! Publishes the logs of this node's containers: listens for log subscriptions from the leader, and streams the output.
//! Tunnel requests arrive on the same stream.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, select_all};
use futures::{Stream, StreamExt};
use skep_cluster_api::log_broker_client::LogBrokerClient;
use skep_cluster_api::{ListenSubscriptionsRequest, LogSearch, PublishLogsMessage};
use skep_cluster_model::env::Clock;
use skep_cluster_model::executor::{Executor, ExecutorError};
use skep_cluster_model::{BrokerRequest, LogBatch, LogOptions, NodeId, TaskId, TaskLine};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;
use tracing::Instrument;

use super::{AgentConfig, LocalTasks, ManagerLink, tunnel};

const RETRY: Duration = Duration::from_secs(1);
/// The maximum number of log lines in one message to the leader.
const LINES_PER_MESSAGE: usize = 64;
/// Messages queued for the leader; when it is slow, the log readers wait.
const QUEUE_DEPTH: usize = 8;

struct Publisher {
    client: LogBrokerClient<Channel>,
    managers: Arc<dyn ManagerLink>,
    executor: Arc<dyn Executor>,
    tasks: LocalTasks,
    /// Counts the open tunnels: each holds a receiver of this channel.
    tunnels: watch::Sender<()>,
    node_id: NodeId,
    clock: Arc<dyn Clock>,
}

/// Serves subscriptions as long as it is polled; never returns. `open_tunnels` has a receiver for each tunnel that is open.
pub(super) async fn serve_log_subscriptions(
    config: &AgentConfig,
    channel: Channel,
    tasks: LocalTasks,
    open_tunnels: watch::Sender<()>,
) {
    let clock = &config.env.clock;
    let publisher = Arc::new(Publisher {
        client: LogBrokerClient::new(channel),
        managers: config.managers.clone(),
        executor: config.executor.clone(),
        tasks,
        tunnels: open_tunnels,
        node_id: config.node_id.clone(),
        clock: clock.clone(),
    });
    loop {
        if let Err(status) = listen_for_subscriptions(&publisher).await {
            tracing::debug!(error = %status.message(), "cannot listen for the leader's log subscriptions; retrying");
        }
        clock.sleep(RETRY).await;
    }
}

async fn listen_for_subscriptions(publisher: &Arc<Publisher>) -> Result<(), Status> {
    let mut client = publisher.client.clone();
    let mut subscriptions = client.listen_subscriptions(ListenSubscriptionsRequest {}).await?.into_inner();
    // Dropped on return, which aborts all transfers.
    let mut transfers = JoinSet::new();
    let mut cancel_tokens: BTreeMap<String, CancellationToken> = BTreeMap::new();
    while let Some(broker_message) = subscriptions.message().await? {
        while let Some(transfer) = transfers.try_join_next() {
            if let Ok(id) = transfer {
                cancel_tokens.remove(&id);
            }
        }
        match BrokerRequest::from(broker_message) {
            BrokerRequest::Close { id } => {
                if let Some(cancel_token) = cancel_tokens.remove(&id) {
                    cancel_token.cancel();
                }
            }
            BrokerRequest::Read { id, task_ids, options, search } => {
                let cancel_token = cancel_tokens.entry(id.clone()).or_default().clone();
                let publisher = publisher.clone();
                let span = tracing::info_span!("logs", subscription.id = id);
                let transfer = async move {
                    let batches = read_logs(&publisher, &task_ids, &options, search);
                    cancel_token.run_until_cancelled_owned(publish_task_logs(&publisher, &id, batches)).await;
                    id
                };
                transfers.spawn(transfer.instrument(span));
            }
            BrokerRequest::Tunnel { id, task_id, end: tunnel_end } => {
                let publisher = publisher.clone();
                let span = tracing::info_span!("tunnel", subscription.id = id, task.id = %task_id);
                let serve_tunnel = async move {
                    let _open_tunnel_guard = publisher.tunnels.subscribe();
                    let controller = publisher.tasks.get(&task_id).map(|task| publisher.executor.controller(&task));
                    let (managers, clock) = (&*publisher.managers, &*publisher.clock);
                    let open_result =
                        tunnel::open_tunnel_target(&*publisher.executor, controller, tunnel_end.as_ref()).await;
                    if let Err(status) = tunnel::relay_tunnel_to_leader(managers, clock, open_result, id.clone()).await
                    {
                        tracing::debug!(error = %status.message(), "cannot hand the tunnel to a manager");
                    }
                    id
                };
                transfers.spawn(serve_tunnel.instrument(span));
            }
        }
    }
    Ok(())
}

async fn publish_task_logs(publisher: &Publisher, id: &str, batches: Batches) {
    let (sender, receiver) = mpsc::channel(QUEUE_DEPTH);
    let mut client = publisher.client.clone();
    let mut publish_call = std::pin::pin!(client.publish_logs(ReceiverStream::new(receiver)));
    // Stop reading as soon as the leader ends the call, even if the containers print nothing more.
    let publish_result = tokio::select! {
        publish_result = &mut publish_call => publish_result,
        () = send_batches(id, batches, sender) => publish_call.await,
    };
    if let Err(status) = publish_result {
        tracing::debug!(error = %status.message(), "cannot send task logs to the leader");
    }
}

type Batches = BoxStream<'static, Vec<Result<TaskLine, ExecutorError>>>;
type Lines = BoxStream<'static, Result<TaskLine, ExecutorError>>;

/// Merges the lines of several tasks by timestamp. Every stream must be finite.
fn merge_by_time(streams: Vec<Lines>) -> impl Stream<Item = Result<TaskLine, ExecutorError>> + Send {
    let streams: Vec<_> = streams.into_iter().map(StreamExt::peekable).collect();
    stream::unfold(streams, async |mut streams| {
        let mut earliest_stream = None;
        for (index, stream) in streams.iter_mut().enumerate() {
            let time = match Pin::new(stream).peek().await {
                Some(Ok(line)) => line.line.timestamp_ns,
                // Report a read error first.
                Some(Err(_)) => i64::MIN,
                None => continue,
            };
            if earliest_stream.is_none_or(|(earliest_time, _)| time < earliest_time) {
                earliest_stream = Some((time, index));
            }
        }
        let next_line = streams.get_mut(earliest_stream?.1)?.next().await?;
        Some((next_line, streams))
    })
}

fn read_logs(publisher: &Publisher, task_ids: &[TaskId], options: &LogOptions, search: Option<LogSearch>) -> Batches {
    let tasks: Vec<_> = task_ids.iter().filter_map(|id| publisher.tasks.get(id)).collect();
    if let Some(search_results) = search.and_then(|search| publisher.executor.search_logs(&search, &tasks, options)) {
        let batches = search_results.map(|batch| match batch {
            Ok(messages) => messages.into_iter().map(|message| Ok(message.into())).collect(),
            Err(error) => vec![Err(error)],
        });
        return batches.boxed();
    }
    let mut streams = Vec::new();
    for task in tasks {
        let node_id = publisher.node_id.clone();
        let stream = publisher.executor.controller(&task).logs(options);
        let labelled_lines = stream.map(move |line| {
            let (service_id, task_id) = (task.service_id.clone(), task.id.clone());
            line.map(|line| TaskLine { service_id, task_id, node_id: node_id.clone(), line, origin: None })
        });
        streams.push(labelled_lines.boxed());
    }
    let lines = if options.follow { select_all(streams).boxed() } else { merge_by_time(streams).boxed() };
    lines.ready_chunks(LINES_PER_MESSAGE).boxed()
}

async fn send_batches(id: &str, mut batches: Batches, sender: mpsc::Sender<PublishLogsMessage>) {
    let to_message =
        |lines, end_of_stream| PublishLogsMessage::from(LogBatch { id: id.to_owned(), lines, end: end_of_stream });
    let mut error = String::new();
    while let Some(chunk) = batches.next().await {
        let mut lines = Vec::new();
        for line in chunk {
            match line {
                Ok(line) => lines.push(line),
                Err(reason) => error = reason.to_string(),
            }
        }
        if sender.send(to_message(lines, None)).await.is_err() {
            return;
        }
    }
    // A failed send means that the call has ended.
    let _ = sender.send(to_message(Vec::new(), Some(error))).await;
}
