//! The in-memory registry of exec instances, which can be created, started, and inspected until long after they exit.
//!
//! An exec instance belongs to this server, not to the client that started it: that client may disconnect, and any
//! client can read the exit code later. The processes outlive the server, but their records do not.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::http::StatusCode;
use skep_common::names::random_id;
use skep_engine::docker::exec::{ExecInspect, ExecRequest, ProcessConfig};
use skep_engine::host::streams::{AsyncSession, SessionInput};
use skep_engine::{Engine, Error};
use skep_runtime::{ExecOptions, Input, Output};
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::sleep;
use tokio_util::task::TaskTracker;

use crate::failure::{Failure, Result};
use crate::transfer::ActivityGuard;

/// Maximum number of exec instances stored; beyond it, the oldest one that is not running is dropped.
const MAX_EXECS: usize = 1024;
/// How long an otherwise idle server stays up after the last exec exits, so that clients can read the exit code.
const LINGER_AFTER_EXIT: Duration = Duration::from_secs(180);
/// Number of output chunks queued for a client.
const OUTPUT_QUEUE_LEN: usize = 4;

/// All exec instances, oldest first.
#[derive(Clone, Default)]
pub(super) struct Execs(Arc<Shared>);

#[derive(Default)]
struct Shared {
    instances: Mutex<VecDeque<Arc<Exec>>>,
    minders: TaskTracker,
    /// The timer task that delays the server's idle shutdown after the most recent exec process exited.
    lingering: Mutex<Option<AbortHandle>>,
}

/// One exec instance.
pub(super) struct Exec {
    id: String,
    pub(super) request: ExecRequest,
    pub(super) container: String,
    options: ExecOptions,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    stage: ExecStage,
    /// The terminal size to apply as soon as the terminal exists.
    size: Option<(u16, u16)>,
}

#[derive(Default)]
enum ExecStage {
    #[default]
    Asked,
    Starting,
    Running {
        pid: i32,
        input: SessionInput,
    },
    Ended(i32),
}

/// The handle on an exec process, held by the client that started it.
pub(super) struct StartedExec {
    /// The exec process's input once it runs, or the error that prevented it from starting.
    pub(super) input: oneshot::Receiver<Result<SessionInput, Error>>,
    /// The exec process's output. Dropping the receiver detaches the client.
    pub(super) outputs: mpsc::Receiver<Output>,
}

impl Execs {
    /// Registers an exec instance and returns its ID.
    ///
    /// # Errors
    /// Too many exec processes are running.
    pub(super) fn register_exec(
        &self,
        container: String,
        request: ExecRequest,
        options: ExecOptions,
    ) -> Result<String> {
        let exec_id = random_id();
        let options = ExecOptions { id: Some(exec_id.clone()), ..options };
        let mut exec_instances = lock(&self.0.instances);
        if exec_instances.len() >= MAX_EXECS {
            let oldest_idle_index = exec_instances.iter().position(|exec| !exec.is_running());
            let exec_limit_error = || {
                Failure::new(
                    StatusCode::SERVICE_UNAVAILABLE,
                    "too many exec processes are running; stop some and try again",
                )
            };
            exec_instances.remove(oldest_idle_index.ok_or_else(exec_limit_error)?);
        }
        exec_instances.push_back(Arc::new(Exec {
            id: exec_id.clone(),
            request,
            container,
            options,
            state: Mutex::default(),
        }));
        Ok(exec_id)
    }

    /// The exec instance with this ID.
    ///
    /// # Errors
    /// No exec instance has this ID, or the instance has been removed from the registry.
    pub(super) fn find_exec(&self, id: &str) -> Result<Arc<Exec>> {
        let matching_exec = lock(&self.0.instances).iter().find(|exec| exec.id == id).cloned();
        matching_exec.ok_or_else(|| Failure::new(StatusCode::NOT_FOUND, format!("No such exec instance: {id}")))
    }

    /// The IDs of a container's exec instances that have not exited.
    pub(super) fn active_ids_for_container(&self, id: &str) -> Option<Vec<String>> {
        let exec_instances = lock(&self.0.instances);
        let active_execs = exec_instances.iter().filter(|exec| exec.container == id && exec.exit_code().is_none());
        let ids: Vec<String> = active_execs.map(|exec| exec.id.clone()).collect();
        (!ids.is_empty()).then_some(ids)
    }

    /// Starts an exec process and supervises it until it exits. The server stays up meanwhile.
    ///
    /// # Errors
    /// The exec instance was already started.
    pub(super) fn start_exec(
        &self,
        engine: Engine,
        exec: Arc<Exec>,
        size: Option<(u16, u16)>,
        activity_guard: ActivityGuard,
    ) -> Result<StartedExec> {
        let options = exec.mark_starting(size)?;
        let (started_tx, started_rx) = oneshot::channel();
        let (output_tx, output_rx) = mpsc::channel(OUTPUT_QUEUE_LEN);
        let exec_registry = self.clone();
        drop(self.0.minders.spawn(async move {
            supervise_exec(engine, exec, options, started_tx, output_tx).await;
            exec_registry.delay_idle_shutdown(activity_guard);
        }));
        Ok(StartedExec { input: started_rx, outputs: output_rx })
    }

    /// Delays the API server's idle shutdown for `LINGER_AFTER_EXIT` after an exec process exits. Cancels the delay that the previous exec
    /// process started.
    fn delay_idle_shutdown(&self, activity: ActivityGuard) {
        let linger_task = self.0.minders.spawn(async move {
            sleep(LINGER_AFTER_EXIT).await;
            drop(activity);
        });
        let previous_task = lock(&self.0.lingering).replace(linger_task.abort_handle());
        if let Some(previous_task) = previous_task {
            previous_task.abort();
        }
    }
}

impl Exec {
    /// Marks the exec instance as starting and returns its options. Fails if it was already started.
    fn mark_starting(&self, size: Option<(u16, u16)>) -> Result<ExecOptions> {
        let mut exec_state = lock(&self.state);
        let conflict_error =
            |reason| Err(Failure::new(StatusCode::CONFLICT, format!("exec command {} {reason}", self.id)));
        match exec_state.stage {
            ExecStage::Asked => exec_state.stage = ExecStage::Starting,
            ExecStage::Starting | ExecStage::Running { .. } => return conflict_error("is already running"),
            ExecStage::Ended(_) => return conflict_error("has already run"),
        }
        let terminal_size = exec_state.size.take().or(size).or(self.options.terminal_size);
        Ok(ExecOptions { terminal_size, ..self.options.clone() })
    }

    fn is_running(&self) -> bool {
        matches!(lock(&self.state).stage, ExecStage::Starting | ExecStage::Running { .. })
    }

    fn exit_code(&self) -> Option<i32> {
        match lock(&self.state).stage {
            ExecStage::Ended(exit_code) => Some(exit_code),
            ExecStage::Asked | ExecStage::Starting | ExecStage::Running { .. } => None,
        }
    }

    /// Sets the size of the exec's terminal, now or as soon as the terminal exists.
    pub(super) async fn resize_terminal(&self, rows: u16, columns: u16) {
        let session_input = {
            let mut exec_state = lock(&self.state);
            exec_state.size = Some((rows, columns));
            match &exec_state.stage {
                ExecStage::Running { input: session_input, .. } => session_input.clone(),
                ExecStage::Asked | ExecStage::Starting | ExecStage::Ended(_) => return,
            }
        };
        // A failed send is ignored: the terminal size is irrelevant if the process has exited meanwhile.
        session_input.send(Input::Window { rows, columns }).await.ok();
    }

    async fn mark_running(&self, session: &AsyncSession) {
        let (pid, input) = (session.pid().unwrap_or_default(), session.input());
        let terminal_size = {
            let mut exec_state = lock(&self.state);
            exec_state.stage = ExecStage::Running { pid, input: input.clone() };
            exec_state.size.take()
        };
        if let Some((rows, columns)) = terminal_size {
            input.send(Input::Window { rows, columns }).await.ok();
        }
    }

    fn mark_exited(&self, exit_code: i32) {
        lock(&self.state).stage = ExecStage::Ended(exit_code);
    }

    /// The response to `GET /exec/ID/json`.
    pub(super) fn to_inspect_response(&self) -> ExecInspect {
        let mut argv = self.options.args.iter().cloned();
        let pid = match lock(&self.state).stage {
            ExecStage::Running { pid, .. } => pid,
            ExecStage::Asked | ExecStage::Starting | ExecStage::Ended(_) => 0,
        };
        ExecInspect {
            id: self.id.clone(),
            running: self.is_running(),
            exit_code: self.exit_code(),
            process_config: ProcessConfig {
                tty: self.request.tty,
                entrypoint: argv.next().unwrap_or_default(),
                arguments: argv.collect(),
                privileged: self.request.privileged,
                user: self.request.user.clone(),
            },
            open_stdin: self.request.attach_stdin,
            open_stderr: self.request.attach_stderr,
            open_stdout: self.request.attach_stdout,
            can_remove: false,
            container_id: self.container.clone(),
            detach_keys: String::new(),
            pid,
        }
    }
}

/// Runs an exec process, forwards its output while the client is connected, and records the exit code.
async fn supervise_exec(
    engine: Engine,
    exec: Arc<Exec>,
    options: ExecOptions,
    started_tx: oneshot::Sender<Result<SessionInput, Error>>,
    output_tx: mpsc::Sender<Output>,
) {
    let session = match engine.exec(&exec.container, options).await {
        Ok(session) => session,
        Err(error) => {
            exec.mark_exited(error.exit_code());
            started_tx.send(Err(error)).ok();
            return;
        }
    };
    exec.mark_running(&session).await;
    started_tx.send(Ok(session.input())).ok();
    let exit_code = forward_output(session, &output_tx).await;
    // Record the exit code before closing the output: a client inspects the exec as soon as the output ends.
    exec.mark_exited(exit_code);
}

/// Forwards output until the process exits, and returns the exit code. Closes its stdin when the client disconnects.
async fn forward_output(mut session: AsyncSession, output_tx: &mpsc::Sender<Output>) -> i32 {
    let input = session.input();
    // This runs concurrently with reading the output, because a process may not accept input until its output is drained.
    let mut client_gone = pin!(async {
        output_tx.closed().await;
        input.send(Input::EndOfStdin).await.ok();
    });
    let mut is_client_connected = true;
    loop {
        // Cancel safe: cancelling `next` loses no output.
        let output = tokio::select! {
            output = session.next() => output,
            () = &mut client_gone, if is_client_connected => {
                is_client_connected = false;
                continue;
            }
        };
        match output {
            Ok(Some(Output::Ended(exit_code))) => return exit_code,
            // If the client has disconnected, the output is discarded.
            Ok(Some(output)) => _ = output_tx.send(output).await,
            Ok(None) => return 0,
            Err(error) => return error.exit_code(),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures::FutureExt;
    use tokio::io::AsyncWriteExt;
    use tokio::sync::watch;
    use tokio::time::Instant;

    use super::super::session::tests::connected;
    use super::*;
    use crate::serve::tests::node;
    use crate::transfer::{ActivityCounts, PRESENT};

    fn add(execs: &Execs, container: &str) -> String {
        let options = ExecOptions { args: vec!["sh".to_owned(), "-c".to_owned()], ..ExecOptions::default() };
        execs.register_exec(container.to_owned(), ExecRequest::default(), options).unwrap()
    }

    #[test]
    fn exec_starts_only_once_and_can_be_inspected_after_exit() {
        let execs = Execs::default();
        let id = add(&execs, "a");
        let exec = execs.find_exec(&id).unwrap();
        assert_eq!(execs.active_ids_for_container("a"), Some(vec![id.clone()]));
        assert_eq!(exec.mark_starting(Some((24, 80))).unwrap().terminal_size, Some((24, 80)));
        assert!(exec.mark_starting(None).unwrap_err().message().ends_with("is already running"));
        assert_eq!((exec.to_inspect_response().running, exec.to_inspect_response().exit_code), (true, None));
        exec.mark_exited(7);
        assert!(exec.mark_starting(None).unwrap_err().message().ends_with("has already run"));
        let inspected = exec.to_inspect_response();
        assert_eq!(
            (inspected.running, inspected.exit_code, inspected.process_config.arguments),
            (false, Some(7), vec!["-c".to_owned()])
        );
        assert_eq!(execs.active_ids_for_container("a"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn running_and_recently_exited_execs_delay_idle_shutdown() {
        let directory = tempfile::tempdir().unwrap();
        let (execs, present) = (Execs::default(), watch::Sender::new(ActivityCounts::default()));
        let start = || {
            let exec = execs.find_exec(&add(&execs, "nobody")).unwrap();
            let at_work = PRESENT.sync_scope(present.clone(), ActivityGuard::for_exec);
            execs.start_exec(node(directory.path()).engine, exec, None, at_work).unwrap()
        };
        let started = [start(), start()];
        assert_eq!(present.borrow().programs, 2);
        // Both execs fail immediately, because the container does not exist.
        for started in started {
            assert!(started.input.await.unwrap().is_err());
        }
        let ended = Instant::now();
        present.subscribe().wait_for(|present| present.programs == 1).await.unwrap();
        assert!(ended.elapsed() < LINGER_AFTER_EXIT);
        present.subscribe().wait_for(|present| present.programs == 0).await.unwrap();
        assert!(ended.elapsed() >= LINGER_AFTER_EXIT);
    }

    #[tokio::test]
    async fn exec_output_is_drained_after_client_disconnects_with_stdin_blocked() {
        let (session, mut peer) = connected();
        assert!(session.input().send(Input::Stdin(&vec![0; 4 << 20])).now_or_never().is_none());
        let (output_tx, outputs) = mpsc::channel(OUTPUT_QUEUE_LEN);
        drop(outputs);
        // More than fits in the socket buffer.
        let frames = [&b"1\0\0\x01\0"[..], &[0_u8; 256][..]].concat().repeat(16 << 10);
        let program = async move { peer.write_all(&frames).await.unwrap() };
        let (exit_code, ()) = tokio::join!(forward_output(session, &output_tx), program);
        assert_eq!(exit_code, 0);
    }

    #[test]
    fn full_exec_registry_evicts_oldest_exec_that_is_not_running() {
        let execs = Execs::default();
        let ids: Vec<String> = (0..MAX_EXECS).map(|_| add(&execs, "a")).collect();
        execs.find_exec(&ids[0]).unwrap().mark_starting(None).unwrap();
        let last = add(&execs, "a");
        assert!(
            execs.find_exec(&ids[0]).is_ok() && execs.find_exec(&ids[1]).is_err() && execs.find_exec(&last).is_ok()
        );
        for exec in lock(&execs.0.instances).iter() {
            exec.mark_starting(None).ok();
        }
        execs.register_exec("a".to_owned(), ExecRequest::default(), ExecOptions::default()).unwrap_err();
    }
}
