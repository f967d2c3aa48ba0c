//! Connections after `101 Switching Protocols`, such as WebSockets.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use http::Response;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio_util::io::InspectReader;

use crate::body::ResponseBody;
use crate::exchange::Exchange;

/// Copies data between the client and the task once `response` is sent, until both have closed or the idle timeout expires.
pub(crate) fn start(client: OnUpgrade, response: &mut Response<ResponseBody>, http_exchange: Arc<Exchange>) {
    let task = hyper::upgrade::on(&mut *response);
    // Keep the body alive, because it holds the request's slot in the service's request limit.
    let body = std::mem::replace(response.body_mut(), ResponseBody::Empty);
    let state = http_exchange.connection.state.clone();
    http_exchange.connection.is_upgraded.store(true, Relaxed);
    http_exchange.progress().idle_timeout =
        http_exchange.route.as_ref().and_then(|route| route.idle_timeout).unwrap_or(state.limits.tunnel_idle);
    state.clients.spawn(async move {
        let copy_future = async {
            let (client, task) = tokio::try_join!(client, task).ok()?;
            let mut client =
                InspectReader::new(TokioIo::new(client), |data: &[u8]| http_exchange.record_transfer(data.len(), 0));
            let mut task =
                InspectReader::new(TokioIo::new(task), |data: &[u8]| http_exchange.record_transfer(0, data.len()));
            tokio::io::copy_bidirectional(&mut client, &mut task).await.ok()
        };
        tokio::select! {
            _ = copy_future => {}
            () = http_exchange.idle() => {}
        }
        drop(body);
    });
}
