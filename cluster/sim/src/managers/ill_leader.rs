//! Simulation tests of a leader whose disk fails while the other managers are healthy.

use skep_cluster_api::CreateServiceRequest;
use skep_cluster_api::control_client::ControlClient;
use skep_cluster_store::testing::disk::DiskFault;

use super::Swarm;
use super::clients::{Socket, spec};

#[tokio::test(start_paused = true)]
async fn write_failing_on_leader_disk_is_committed_by_next_leader() {
    let swarm = Swarm::at_rest().await;
    let mut client = ControlClient::new(Socket { running: swarm.manager(1), caller: swarm.hosts[1].caller.clone() });
    swarm.hosts[0].disk.set_ill(DiskFault::Failing);
    for number in 0..10 {
        let spec = Some(spec(&format!("the-{number}"), number));
        client.create_service(CreateServiceRequest { spec }).await.unwrap();
    }
}
