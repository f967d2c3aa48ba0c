//! Tests that log lines name the task they concern.
#![allow(clippy::unwrap_used)]

use std::sync::{Arc, LazyLock, Mutex};

use skep_cluster_model::Task;
use skep_cluster_model::executor::Executor;
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Instrument};

use super::pull_tests::World;

/// With a single subscriber, `tracing` caches a callsite's interest from the first thread that reaches it, which may be another test's
/// thread without a subscriber.
static SECOND_DISPATCHER: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(NoSubscriber::new()));

/// Captured log output.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
fn executor_log_lines_carry_task_id_across_threads() {
    LazyLock::force(&SECOND_DISPATCHER);
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::DEBUG)
        .with_ansi(false)
        .with_writer(move || writer.clone())
        .finish();
    let dispatch = Dispatch::new(subscriber);
    let thread_dispatch = dispatch.clone();
    let mut builder = tokio::runtime::Builder::new_current_thread();
    // Install the subscriber on each blocking thread for its whole lifetime.
    builder.enable_all().on_thread_start(move || std::mem::forget(tracing::dispatcher::set_default(&thread_dispatch)));
    let runtime = builder.build().unwrap();
    let _guard = tracing::dispatcher::set_default(&dispatch);
    runtime.block_on(async {
        let world = World::new().await;
        let task: Arc<Task> = Arc::new(world.task(1, "app:1"));
        let span = tracing::info_span!("task", task.id = %task.id);
        world.executor.controller(&task).prepare("").instrument(span).await.unwrap();
    });
    let text = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
    let created = text.lines().find(|line| line.contains("executor::controller") && line.contains("created"));
    assert!(created.is_some_and(|line| line.contains("task{task.id=task1}")), "{text}");
}
