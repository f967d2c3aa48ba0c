//! What tasks use between two looks, for services that follow their load and for who looks at it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::worker::LocalTasks;
use crate::api::TaskUsage;
use crate::env::Clock;
use crate::executor::Executor;
use crate::model::TaskId;

/// Whoever is to be told waits no longer for it.
const PATIENCE: Duration = Duration::from_secs(1);
/// Tasks that are read at once: of a machine that has too much to do, those are told that could be read.
const PART: usize = 100;

/// Remembers what was read last: processors are told by the time that they were used.
pub(super) struct Meter {
    executor: Arc<dyn Executor>,
    local: LocalTasks,
    clock: Arc<dyn Clock>,
    last: BTreeMap<TaskId, (Instant, u64)>,
}

impl Meter {
    /// Nothing was read yet.
    pub(super) fn new(executor: Arc<dyn Executor>, local: LocalTasks, clock: Arc<dyn Clock>) -> Self {
        Self { executor, local, clock, last: BTreeMap::new() }
    }

    /// What these tasks have used since they were asked for last; nothing of those that are asked for the first time.
    pub(super) async fn read(&mut self, tasks: &[String]) -> Vec<TaskUsage> {
        let asked: BTreeSet<&str> = tasks.iter().map(String::as_str).collect();
        self.last.retain(|known, _| asked.contains(known.as_str()));
        let known: Vec<_> = tasks.iter().filter_map(|id| self.local.get(id)).collect();
        let (mut found, mut read) = (Vec::new(), Vec::new());
        let reading = async {
            for part in known.chunks(PART) {
                let used = self.executor.usage(part.to_vec()).await;
                let now = self.clock.instant();
                found.extend(used.into_iter().map(|(task, usage)| (task, usage, now)));
            }
        };
        if self.clock.limit(PATIENCE, reading).await.is_err() {
            tracing::debug!("not all tasks could be measured in time");
        }
        for (task, usage, now) in found {
            let Some((then, cpu_ns)) = self.last.insert(task.id.clone(), (now, usage.cpu_ns)) else { continue };
            let passed = now.saturating_duration_since(then).as_millis().max(1);
            let used = u128::from(usage.cpu_ns.saturating_sub(cpu_ns)) * 1000 / passed;
            read.push(TaskUsage {
                task_id: task.id.to_string(),
                nano_cpus: u64::try_from(used).unwrap_or(u64::MAX),
                memory_bytes: usage.memory_bytes,
                received_bytes: usage.received_bytes,
                sent_bytes: usage.sent_bytes,
                read_bytes: usage.read_bytes,
                written_bytes: usage.written_bytes,
            });
        }
        read
    }
}
