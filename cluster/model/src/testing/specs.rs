//! Service specs used by the simulation tests.

use crate::{Annotations, ContainerSpec, Mode, NetworkAttachmentSpec, PortConfig, ServiceSpec, TaskSpec};

/// A replicated service named "web" with this replica count and image.
pub fn replicated(replicas: u64, image: &str) -> ServiceSpec {
    ServiceSpec {
        annotations: Annotations { name: "web".into(), ..Annotations::default() },
        task: TaskSpec {
            container: ContainerSpec { image: image.into(), ..ContainerSpec::default() },
            ..TaskSpec::default()
        },
        mode: Mode::Replicated(replicas),
        ..ServiceSpec::default()
    }
}

/// A spec change that sets the replica count.
pub fn scale(replicas: u64) -> impl Fn(&mut ServiceSpec) {
    move |spec| spec.mode = Mode::Replicated(replicas)
}

/// A spec change that sets the image.
pub fn image(name: &'static str) -> impl Fn(&mut ServiceSpec) {
    move |spec| name.clone_into(&mut spec.task.container.image)
}

/// Attaches `spec` to a network.
pub fn on_network(mut spec: ServiceSpec, network: &str) -> ServiceSpec {
    let attachment = NetworkAttachmentSpec { target: network.into(), ..NetworkAttachmentSpec::default() };
    spec.task.networks.push(attachment);
    spec
}

/// Publishes port 80 of `spec` on `port`; 0 means any port.
pub fn published(mut spec: ServiceSpec, port: u32) -> ServiceSpec {
    spec.endpoint.ports.push(PortConfig { target_port: 80, published_port: port, ..PortConfig::default() });
    spec
}
