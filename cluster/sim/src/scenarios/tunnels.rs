//! Simulation tests of tunnels between a client at the leader and simulated hosts that echo what they receive.

use futures::StreamExt;
use skep_cluster_agent::ManagerLink;
use skep_cluster_api::log_broker_client::LogBrokerClient;
use skep_cluster_api::tunnel_part::Part;
use skep_cluster_manager::logs::Parts;
use skep_cluster_model::error::Error;
use skep_cluster_model::testing::replicated;
use skep_cluster_model::tunnel::{SEND_QUEUE_DEPTH, Tunnel, tunnel_message};
use skep_cluster_model::{Task, TunnelEnd, TunnelProgram};
use skep_cluster_store::Store;
use skep_cluster_transport::ConnectionKind;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::live::{Link, Swarm, silent, up};

fn only_task(swarm: &Swarm) -> Task {
    let view = swarm.store.view();
    Task::clone(view.tasks().values().next().unwrap())
}

async fn ask(swarm: &Swarm, end: TunnelEnd) -> (mpsc::Sender<skep_cluster_api::TunnelPart>, Result<Parts, Error>) {
    let (sender, receiver) = mpsc::channel(SEND_QUEUE_DEPTH);
    let task = only_task(swarm);
    let logs = swarm.leader.as_ref().unwrap().logs.clone();
    let sent = ReceiverStream::new(receiver).map(Ok).boxed();
    (sender, logs.open_tunnel(&task.node_id, task.id, Some(end), sent).await)
}

async fn enter(swarm: &Swarm) -> Tunnel {
    let (sender, parts) = ask(swarm, TunnelEnd::Program(TunnelProgram { stdin: true, ..Default::default() })).await;
    let mut parts = parts.unwrap();
    let Some(Part::Opened(opened)) = parts.next().await.unwrap().unwrap().part else { panic!("not opened") };
    assert!(opened.takes_input && !opened.terminal);
    Tunnel { opened, parts, sender }
}

async fn with_a_task() -> Swarm {
    let swarm = Swarm::new(1).await;
    swarm.add_service("s", replicated(1, "x")).await;
    swarm.until("it runs", |view| up(view, "s") == 1).await;
    swarm
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tunnel_relays_bytes_in_both_directions_and_forwards_signals_to_the_container() {
    let swarm = with_a_task().await;
    let tunnel = enter(&swarm).await;
    let signals = tunnel.signals();
    tokio::task::spawn_blocking(move || signals.send(15)).await.unwrap();
    let (mut client, local_end) = duplex(1 << 16);
    let sent: Vec<u8> = (0..3_u32 << 20).map(|number| (number % 253) as u8).collect();
    let (mut reader, mut writer) = tokio::io::split(&mut client);
    let writing = async {
        writer.write_all(&sent).await.unwrap();
        writer.shutdown().await.unwrap();
    };
    let reading = async {
        let mut received = Vec::new();
        reader.read_to_end(&mut received).await.unwrap();
        assert!(received == sent, "{} of {} bytes", received.len(), sent.len());
    };
    let (carried, (), ()) = tokio::join!(tunnel.relay_bytes(local_end), writing, reading);
    assert_eq!(carried, Ok(()));
    let task = only_task(&swarm);
    assert_eq!(swarm.machines["node0"].containers()[&task.id].signals, ["15"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tunnel_to_closed_port_returns_the_nodes_error() {
    let swarm = with_a_task().await;
    let (_sender, parts) = ask(&swarm, TunnelEnd::Port(80)).await;
    let Some(Part::Failed(failed)) = parts.unwrap().next().await.unwrap().unwrap().part else { panic!("not refused") };
    assert_eq!((&*failed.message, failed.exit_code), ("nobody listens there", 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tunnel_fails_when_its_node_stops_or_the_leader_changes() {
    let mut swarm = with_a_task().await;
    let (tunnel, (_client, local_end)) = (enter(&swarm).await, duplex(16));
    let (end, ()) = tokio::join!(tunnel.relay_bytes(local_end), swarm.stop_agent("node0"));
    end.unwrap_err();
    let (_sender, refused) = ask(&swarm, TunnelEnd::Port(80)).await;
    assert!(refused.err().unwrap().message().contains("cannot be reached now"));

    let mut swarm = with_a_task().await;
    let (tunnel, (_client, local_end)) = (enter(&swarm).await, duplex(16));
    let leader = swarm.leader.take().unwrap();
    let (end, ()) = tokio::join!(tunnel.relay_bytes(local_end), leader.stop());
    let end = end.unwrap_err();
    assert!(end.message().contains("another leader"), "{end:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_cannot_serve_another_nodes_tunnel() {
    let mut swarm = with_a_task().await;
    swarm.stop_agent("node0").await;
    let mut orders = silent(&swarm, "node0").await;
    let other = Link { node_id: "other".into(), addr: swarm.addr.subscribe() };
    let mut other = LogBrokerClient::new(other.channel(ConnectionKind::Alone).await.unwrap());
    let serving = async {
        let id = orders.message().await.unwrap().unwrap().id;
        let messages = futures::stream::iter([tunnel_message(Part::Serves(id))]);
        let refused = other.serve_tunnel(messages).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::Cancelled);
        drop(orders);
    };
    let ((_, end), ()) = tokio::join!(ask(&swarm, TunnelEnd::Port(80)), serving);
    assert!(end.err().unwrap().message().contains("cannot be reached now"));
}
