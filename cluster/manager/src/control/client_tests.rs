//! Tests of the client against the real control API.

use std::sync::Arc;

use skep_cluster_api::ListServicesRequest;
use skep_cluster_api::control_server::ControlServer;
use skep_cluster_model::Service;
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::timing::Timing;
use skep_cluster_store::testing::MemoryStore;
use skep_cluster_store::{Store, create};
use skep_cluster_transport::client::Client;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;

use crate::control::ControlService;
use crate::logs::LogBroker;

#[tokio::test]
async fn client_lists_services_whose_total_size_exceeds_64_mib() {
    let store = Arc::new(MemoryStore::new());
    for number in 0..140 {
        let mut service = Service { id: format!("s{number}").into(), ..Service::default() };
        service.spec.annotations.name = format!("s{number}");
        service.spec.task.container.env = vec!["x".repeat(500_000)];
        store.propose(vec![create(service)]).await.unwrap();
    }
    let (env, stop) = (AgentEnv::system(), CancellationToken::new());
    let logs = LogBroker::new(store.clone(), env.clone(), stop.clone());
    let control = ControlService::new(store, None, logs, Timing::default(), env, stop);
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("socket");
    let callers = UnixListenerStream::new(UnixListener::bind(&socket).unwrap());
    let serving = Server::builder().add_service(ControlServer::new(control));
    let serving = tokio::spawn(serving.serve_with_incoming(callers));
    let client = Client::connect(&socket).await.unwrap();
    assert_eq!(client.list_services(ListServicesRequest::default()).await.unwrap().services.len(), 140);
    serving.abort();
}
