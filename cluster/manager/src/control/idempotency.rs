//! Idempotency keys for control calls: a call that is retried because its response was lost in a leader change gets the
//! stored response and is not executed again.

use std::sync::atomic::{AtomicU32, Ordering};

use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_cluster_store::View;
use tonic::Request;

/// The metadata entry in which the manager that first received a call puts its idempotency key.
pub const REQUEST_METADATA: &str = "skep-request";

tokio::task_local! {
    static CALL: IdempotencyKey;
}

/// A call's idempotency key, with the number of changes that the call has made so far.
pub(crate) struct IdempotencyKey {
    name: Option<String>,
    changes: AtomicU32,
}

impl IdempotencyKey {
    /// Reads the idempotency key from the request's gRPC metadata.
    pub(crate) fn from_request<T>(request: &Request<T>) -> Self {
        let name = request.metadata().get(REQUEST_METADATA).and_then(|name| name.to_str().ok()).map(str::to_owned);
        Self { name, changes: AtomicU32::new(0) }
    }

    /// Runs `work` so that the changes it commits use this idempotency key.
    pub(crate) async fn run_with_key<W: Future>(self, work: W) -> W::Output {
        CALL.scope(self, work).await
    }
}

/// The idempotency key of the next change; "" if the call has none.
pub(super) fn next_idempotency_key() -> String {
    let next_key = |call_key: &IdempotencyKey| {
        let change_number = call_key.changes.fetch_add(1, Ordering::Relaxed);
        call_key.name.as_ref().map(|name| format!("{name}/{change_number}"))
    };
    CALL.try_with(next_key).ok().flatten().unwrap_or_default()
}

/// Returns whether the current API call is a retry whose first write has already been committed under the same idempotency key.
pub(crate) fn was_committed(view: &View) -> bool {
    let request_id = CALL.try_with(|call| call.name.clone()).ok().flatten();
    request_id.is_some_and(|request_id| view.cached_response(&format!("{request_id}/0")).is_some())
}

/// Runs `work` without an idempotency key. Use it if the number of changes may differ in a retry, which would shift the keys of later
/// changes.
pub(crate) async fn without_key<W: Future>(work: W) -> W::Output {
    IdempotencyKey { name: None, changes: AtomicU32::new(0) }.run_with_key(work).await
}

/// Encodes a response for storage.
pub(super) fn encode_response(response: &impl Serialize) -> String {
    serde_json::to_string(response).unwrap_or_default()
}

/// Decodes the output of [`encode_response`] from any release; `None` if it cannot be decoded.
pub(super) fn decode_response<T: DeserializeOwned>(response: &str) -> Option<T> {
    serde_json::from_str(response).ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skep_cluster_api::{
        Annotations, ContainerSpec, CreateServiceRequest, RemoveServiceRequest, ServiceSpec, TaskSpec, service_spec,
    };
    use skep_cluster_model::env::AgentEnv;
    use skep_cluster_model::timing::Timing;
    use skep_cluster_store::Store;
    use skep_cluster_store::testing::MemoryStore;
    use skep_common::ErrorKind;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::control::ControlService;
    use crate::logs::LogBroker;

    fn request(name: &str, service: &str) -> Request<CreateServiceRequest> {
        let container = ContainerSpec { image: "i".into(), ..ContainerSpec::default() };
        let spec = ServiceSpec {
            annotations: Some(Annotations { name: service.into(), ..Annotations::default() }),
            task: Some(TaskSpec { container: Some(container), ..TaskSpec::default() }),
            mode: Some(service_spec::Mode::Global(Default::default())),
            ..ServiceSpec::default()
        };
        let mut request = Request::new(CreateServiceRequest { spec: Some(spec) });
        request.metadata_mut().insert(REQUEST_METADATA, name.parse().unwrap());
        request
    }

    #[tokio::test]
    async fn retried_request_with_same_idempotency_key_is_applied_once() {
        let (store, stop) = (Arc::new(MemoryStore::new()), CancellationToken::new());
        let logs = LogBroker::new(store.clone(), AgentEnv::system(), stop.clone());
        let control =
            ControlService::new(store.clone(), None, logs, Timing::default(), AgentEnv::system(), stop.clone());
        let create = async |request: Request<CreateServiceRequest>| {
            let response = IdempotencyKey::from_request(&request).run_with_key(control.create_service(request)).await;
            response.map(|response| response.service.unwrap().id)
        };
        let first = create(request("a", "web")).await.unwrap();
        assert_eq!(create(request("a", "web")).await.unwrap(), first, "the same request");
        assert_eq!(create(request("b", "web")).await.unwrap_err().kind(), ErrorKind::Conflict);

        store.time_out_next_transaction();
        assert_eq!(create(request("c", "late")).await.unwrap_err().kind(), ErrorKind::NoQuorum);
        assert_eq!(create(request("d", "late")).await.unwrap_err().kind(), ErrorKind::Conflict, "it is there by now");
        create(request("c", "late")).await.unwrap();
        assert_eq!(store.view().services().len(), 2);
    }

    #[tokio::test]
    async fn retry_with_same_idempotency_key_returns_cached_error_after_conflict_is_gone() {
        let (store, stop) = (Arc::new(MemoryStore::new()), CancellationToken::new());
        let logs = LogBroker::new(store.clone(), AgentEnv::system(), stop.clone());
        let control = ControlService::new(store, None, logs, Timing::default(), AgentEnv::system(), stop);
        let create = async |name: &str| {
            let request = request(name, "web");
            IdempotencyKey::from_request(&request).run_with_key(control.create_service(request)).await
        };
        create("a").await.unwrap();
        assert_eq!(create("b").await.unwrap_err().kind(), ErrorKind::Conflict);
        control.remove_service(Request::new(RemoveServiceRequest { r#ref: "web".into() })).await.unwrap();
        assert_eq!(create("b").await.unwrap_err().kind(), ErrorKind::Conflict);
        create("c").await.unwrap();
    }
}
