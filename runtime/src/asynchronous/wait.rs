//! Waits asynchronously for a container to exit or be removed, without holding a thread.

use skep_common::ErrorKind;
use skep_common::blocking::try_blocking;
use skep_common::error::Result;

use super::session::await_session;
use crate::{Ahead, Output, Runtime};

/// The condition to wait for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum WaitCondition {
    /// The container is not running.
    #[default]
    NotRunning,
    /// Waits until the container next exits. If the container is not running, waits for it to start and then exit.
    NextExit,
    /// The container has been removed.
    Removed,
}

/// Starts waiting for a container; the future yields its exit code. No event after this function returns is missed.
///
/// # Errors
/// [`ErrorKind::NotFound`] if the container does not exist.
pub async fn wait(
    runtime: Runtime,
    container: String,
    condition: WaitCondition,
) -> Result<impl Future<Output = Result<i32>> + Send + use<>> {
    let mut wait_state = match observe_container_state(&runtime, container.clone(), condition).await {
        // The container may already have been removed on exit, because some clients call wait only after reading its last output. Look up
        // its exit code in the event journal.
        Err(error) if error.kind() == ErrorKind::NotFound && condition != WaitCondition::NextExit => {
            let (journal, id) = (runtime.journal(), container);
            try_blocking(move || {
                let exit_code = journal.late_exit_code(&id).ok_or(error)?;
                Ok(WaitState { id, exit_code, next_exit: None })
            })
            .await?
        }
        wait_state => wait_state?,
    };
    Ok(async move {
        loop {
            let exit_code = match wait_state.next_exit.take() {
                Some(next_exit) => await_exit_code(&runtime, &wait_state, next_exit).await?,
                None => wait_state.exit_code,
            };
            if condition != WaitCondition::Removed {
                return Ok(exit_code);
            }
            wait_state = match observe_container_state(&runtime, wait_state.id, condition).await {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(exit_code),
                wait_state => WaitState { exit_code, ..wait_state? },
            };
        }
    })
}

/// The observed state of a container.
struct WaitState {
    id: String,
    /// The exit code of the container's last run.
    exit_code: i32,
    /// A handle to the exit of the container's current or next run, if the caller waits for that exit.
    next_exit: Option<Ahead>,
}

async fn observe_container_state(runtime: &Runtime, container: String, condition: WaitCondition) -> Result<WaitState> {
    let runtime = runtime.clone();
    try_blocking(move || observe_container_state_blocking(&runtime, &container, condition)).await
}

fn observe_container_state_blocking(runtime: &Runtime, container: &str, condition: WaitCondition) -> Result<WaitState> {
    let (record, state) = runtime.record(container)?;
    let finished_state = |exit_code| WaitState { id: record.id.clone(), exit_code, next_exit: None };
    if condition == WaitCondition::NotRunning && !state.status.is_active() {
        return Ok(finished_state(state.exit_code));
    }
    match runtime.wait_for_next_exit(&record.id) {
        // The container has exited since its state was read.
        Ok(Ahead::Awaited(_)) if condition == WaitCondition::NotRunning => {
            Ok(finished_state(runtime.wait(&record.id)?))
        }
        Err(crate::Error::NotRunning(_)) => Ok(finished_state(runtime.wait(&record.id)?)),
        next_exit => Ok(WaitState { next_exit: Some(next_exit?), ..finished_state(state.exit_code) }),
    }
}

/// Waits for the run that `next_exit` refers to; returns its exit code.
async fn await_exit_code(runtime: &Runtime, wait_state: &WaitState, next_exit: Ahead) -> Result<i32> {
    let mut session = await_session(next_exit).await?;
    loop {
        match session.next().await {
            Ok(Some(Output::Ended(exit_code))) => return Ok(exit_code),
            Ok(Some(_)) => {}
            Err(error) if !matches!(error.downcast_ref(), Some(crate::Error::Refused(_))) => return Err(error),
            // The container never ran: it could not be started, or was removed.
            Ok(None) | Err(_) => {
                let (runtime, id) = (runtime.clone(), wait_state.id.clone());
                let recorded_exit_code = try_blocking(move || Ok(runtime.record(&id)?.1.exit_code)).await;
                return Ok(recorded_exit_code.unwrap_or(wait_state.exit_code));
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeMap;
    use std::pin::pin;

    use futures::FutureExt;
    use tokio::io::AsyncWriteExt;
    use tokio::net::UnixStream;

    use super::*;
    use crate::Subject;
    use crate::asynchronous::fixture::Container;

    const ENDED: &[u8] = b"x\0\0\0\x0f{\"exit_code\":7}";

    async fn waited(container: &Container, until: WaitCondition) -> impl Future<Output = Result<i32>> + Send + use<> {
        wait(container.runtime.clone(), container.id.clone(), until).await.unwrap()
    }

    /// Acts as the shim of a starting container: connects to the waiting client.
    async fn started(container: &Container) -> UnixStream {
        let entries = std::fs::read_dir(container.runtime.roots().run_root.join("ahead")).unwrap();
        let mut paths = entries.map(|entry| entry.unwrap().path());
        let socket = paths.find(|path| path.extension().is_some_and(|extension| extension == "sock")).unwrap();
        UnixStream::connect(socket).await.unwrap()
    }

    #[tokio::test]
    async fn container_wait_returns_exit_code_from_shim() {
        let container = Container::running();
        let listener = container.listen();
        let exit = waited(&container, WaitCondition::NotRunning).await;
        let (mut shim, _) = listener.accept().await.unwrap();
        shim.write_all(ENDED).await.unwrap();
        assert_eq!(exit.await.unwrap(), 7);
    }

    #[tokio::test]
    async fn wait_on_a_stopped_container_blocks_if_the_condition_is_next_exit() {
        let container = Container::running();
        container.end(3);
        assert_eq!(waited(&container, WaitCondition::NotRunning).await.now_or_never().unwrap().unwrap(), 3);
        let mut exit = pin!(waited(&container, WaitCondition::NextExit).await);
        assert!(exit.as_mut().now_or_never().is_none());
        started(&container).await.write_all(ENDED).await.unwrap();
        assert_eq!(exit.await.unwrap(), 7);
    }

    #[tokio::test]
    async fn wait_for_removal_returns_exit_code_of_last_run() {
        let container = Container::running();
        container.end(3);
        let exit = waited(&container, WaitCondition::Removed).await;
        let mut shim = started(&container).await;
        container.remove();
        shim.write_all(ENDED).await.unwrap();
        assert_eq!(exit.await.unwrap(), 7);
        let after_removal = wait(container.runtime.clone(), container.id.clone(), WaitCondition::Removed).await;
        assert_eq!(after_removal.err().map(|error| error.kind()), Some(ErrorKind::NotFound));
    }

    #[tokio::test]
    async fn wait_on_a_just_removed_container_returns_its_exit_code_unless_awaiting_next_exit() {
        let container = Container::running();
        container.remove();
        let ended = BTreeMap::from([("exitCode".to_owned(), "3".to_owned())]);
        container.runtime.journal().record(Subject::Container, "die", &container.id, ended);
        for until in [WaitCondition::NotRunning, WaitCondition::Removed] {
            assert_eq!(waited(&container, until).await.await.unwrap(), 3);
        }
        let next = wait(container.runtime.clone(), container.id.clone(), WaitCondition::NextExit).await;
        assert_eq!(next.err().map(|error| error.kind()), Some(ErrorKind::NotFound));
    }
}
