//! Resets an HTTP/2 stream whose client stops reading. hyper then no longer polls the body, so its own timer cannot fire, and other
//! streams may keep the connection open.

use std::cell::Cell;
use std::sync::Arc;

use hyper::rt::Executor;
use hyper_util::rt::TokioExecutor;
use tokio::sync::oneshot;

use crate::exchange::Exchange;

tokio::task_local! {
    static WATCHER: Cell<Option<oneshot::Sender<Arc<Exchange>>>>;
}

/// Runs each stream in a tokio task, until it ends or its exchange is idle.
#[derive(Clone)]
pub(crate) struct StreamExecutor;

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let (watcher, exchange) = oneshot::channel::<Arc<Exchange>>();
        let idle = async {
            exchange.await.ok()?.idle().await;
            Some(())
        };
        TokioExecutor::new().execute(async {
            tokio::select! {
                biased;
                () = WATCHER.scope(Cell::new(Some(watcher)), stream) => {}
                Some(()) = idle => {}
            }
        });
    }
}

/// Ends the current stream when the exchange is idle.
pub(crate) fn watch(exchange: Arc<Exchange>) {
    if let Ok(Some(watcher)) = WATCHER.try_with(Cell::take) {
        watcher.send(exchange).ok();
    }
}
