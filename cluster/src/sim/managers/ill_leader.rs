//! Simulation tests of a leader whose disk fails while the other managers are healthy.

use super::Swarm;
use super::clients::{Socket, spec};
use super::disk::Ill;
use crate::api::CreateServiceRequest;
use crate::api::control_client::ControlClient;

#[tokio::test(start_paused = true)]
async fn a_write_that_the_leaders_disk_refuses_is_made_by_the_next_leader() {
    let swarm = Swarm::at_rest().await;
    let mut client = ControlClient::new(Socket { running: swarm.manager(1), caller: swarm.machines[1].caller.clone() });
    swarm.machines[0].disk.set_ill(Ill::Failing);
    for number in 0..10 {
        let spec = Some(spec(&format!("the-{number}"), number));
        client.create_service(CreateServiceRequest { spec }).await.unwrap();
    }
}
