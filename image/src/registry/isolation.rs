//! The thread on which oci-client runs. It has a network namespace of its own, so that no container and no other process can capture or
//! reach the relay's loopback traffic. A user who may not create one keeps the host's.

use std::io;
use std::sync::{Arc, Mutex, PoisonError, Weak, mpsc};
use std::thread::JoinHandle;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// The thread ends when this is dropped, because a process must have only one to start a container's shim.
pub(super) struct IsolatedRuntime {
    pub(super) handle: Handle,
    thread: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl IsolatedRuntime {
    /// The runtime that all current operations share.
    pub(super) fn shared() -> io::Result<Arc<Self>> {
        static SHARED: Mutex<Weak<IsolatedRuntime>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        let runtime = shared.upgrade().map_or_else(|| Self::start().map(Arc::new), Ok)?;
        *shared = Arc::downgrade(&runtime);
        Ok(runtime)
    }

    fn start() -> io::Result<Self> {
        let ((stop, stopped), (started, start_result)) = (oneshot::channel(), mpsc::channel());
        let thread = std::thread::Builder::new().name("oci-client".to_owned()).spawn(move || {
            let isolation = skep_common::sockets::isolate_thread();
            match isolation.and_then(|()| Builder::new_current_thread().enable_all().build()) {
                Ok(runtime) => {
                    started.send(Ok(runtime.handle().clone())).ok();
                    runtime.block_on(stopped).ok();
                }
                Err(error) => drop(started.send(Err(error))),
            }
        })?;
        Ok(Self { handle: start_result.recv().map_err(io::Error::other)??, thread: Some((stop, thread)) })
    }
}

impl Drop for IsolatedRuntime {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            thread.join().ok();
        }
    }
}
