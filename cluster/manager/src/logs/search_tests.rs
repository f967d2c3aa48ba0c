//! Tests of a search on a node that is too old or silent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use skep_cluster_api::{LogMessage, LogSearch};
use skep_cluster_model::env::{AgentEnv, ManualClock, SeededRng};
use skep_cluster_model::{LogOptions, Node, Service, Task, TaskState, TaskStatus};
use skep_cluster_store::testing::MemoryStore;
use skep_cluster_store::{Store, create};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::broker::Listener;
use super::reader::SubscriptionEvent;
use super::{LogBroker, LogOutput, LogTarget, NODE_DEPTH};

/// The output of a search whose only node ignores it and sends lines of these times, or nothing at all.
async fn search(search: LogSearch, tail: Option<u64>, times: Option<[i64; 2]>) -> String {
    let store = Arc::new(MemoryStore::new());
    let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
    let objects = vec![
        create(Node { id: "n".into(), ..Node::default() }),
        create(Service { id: "s".into(), ..Service::default() }),
        create(Task { id: "t".into(), service_id: "s".into(), node_id: "n".into(), status, ..Task::default() }),
    ];
    store.propose(objects).await.unwrap();
    let clock = Arc::new(ManualClock::starting_at(0));
    let broker = LogBroker::new(
        store,
        AgentEnv::simulated(clock.clone(), Arc::new(SeededRng::new(1))),
        CancellationToken::new(),
    );
    let (sender, mut requests) = mpsc::channel(NODE_DEPTH);
    broker
        .shared
        .lock_node_listeners()
        .insert("n".into(), Listener { sender, cut: CancellationToken::new(), number: 0 });
    let options = LogOptions { tail, ..LogOptions::default() };
    let output = broker.search_logs(LogTarget::Id("s".into()), options, BTreeMap::new(), search);
    let request = requests.recv().await.unwrap().unwrap();
    assert_eq!(request.task_ids, ["t"]);
    if let Some(times) = times {
        let line = |timestamp_ns| {
            LogMessage { task_id: "t".into(), timestamp_ns, data: b"x\n".to_vec(), ..LogMessage::default() }.into()
        };
        for event in [SubscriptionEvent::Lines(times.map(line).into()), SubscriptionEvent::Done(String::new())] {
            assert!(broker.shared.lock_subscription_readers()[&request.id].try_send(event).is_ok());
        }
    }
    for _ in 0..100 {
        tokio::task::yield_now().await;
        clock.advance(Duration::from_secs(1));
    }
    let describe = |item: Result<LogOutput, skep_cluster_model::error::Error>| match item {
        Ok(LogOutput::Lines(lines)) => lines.iter().map(|it| it.line.timestamp_ns.to_string()).collect(),
        Ok(LogOutput::Notice(notice)) => notice,
        Err(error) => error.to_string(),
    };
    output.map(describe).collect::<Vec<String>>().await.concat()
}

#[tokio::test]
async fn log_search_returns_the_lines_of_a_node_up_to_the_requested_time() {
    let until = LogSearch { until_ns: Some(1), ..LogSearch::default() };
    assert_eq!(search(LogSearch::default(), Some(2), Some([1, 2])).await, "12");
    assert_eq!(search(until, None, Some([1, 2])).await, "1");
}

#[tokio::test]
async fn log_search_reports_unresponsive_node() {
    assert_eq!(search(LogSearch::default(), None, None).await, "incomplete log stream: node n does not answer");
}
