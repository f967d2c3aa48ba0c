//! Warns about the slots whose data is on a node that is drained or removed.

use skep_cluster::api::{ListVolumesRequest, VolumeCopy, VolumeUser};

use crate::Result;
use crate::client::Swarm;

/// Why tasks leave a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeDeparture {
    /// `node update --availability drain`.
    Drain,
    /// `node rm`.
    Removal,
}

impl Swarm {
    /// Returns one warning for each service slot and volume whose data is on the node. Call this before draining or removing the node,
    /// because that moves the slots.
    ///
    /// # Errors
    /// The managers are unreachable.
    pub async fn data_left_on_node(&self, node: &str, departure: NodeDeparture) -> Result<Vec<String>> {
        let volumes = self.client().list_volumes(ListVolumesRequest {}).await?.volumes;
        // The drain or removal itself reports an unknown node, with Docker's message.
        let Ok(node) = self.node(node).await else { return Ok(Vec::new()) };
        let mut warnings = Vec::new();
        for status in &volumes {
            let Some(volume_copy) = status.copy.as_ref().filter(|volume_copy| volume_copy.node_id == node.id) else {
                continue;
            };
            warnings.extend(status.users.iter().filter_map(|user| warning(volume_copy, user, departure)));
        }
        Ok(warnings)
    }
}

fn warning(
    VolumeCopy { name, hostname, .. }: &VolumeCopy,
    user: &VolumeUser,
    departure: NodeDeparture,
) -> Option<String> {
    let consequence = match departure {
        _ if user.slot == 0 => return None,
        NodeDeparture::Removal if user.has_affinity => format!(
            "The task waits for `skep volume restore {name} --target TARGET --node NODE`. To start it empty, or on a volume from \
             `skep volume export` and `import`, run `skep volume accept-loss {name} --from {hostname}`"
        ),
        NodeDeparture::Removal => format!(
            "Use `skep volume restore {name} --target TARGET --node NODE`, or `skep volume export {name}` on {hostname} and \
             `skep volume import` on another node"
        ),
        NodeDeparture::Drain if user.moves_on_drain => return None,
        NodeDeparture::Drain if user.has_affinity => {
            format!(
                "The task waits until the node is active, or until `skep volume move {name} --from {hostname} --to NODE`"
            )
        }
        NodeDeparture::Drain => format!(
            "The task starts on another node without it. `skep volume move {name} --from {hostname} --to NODE --replace` brings \
             it there; `skep service update --volume-on-drain move {}` prevents this",
            user.service
        ),
    };
    Some(format!(
        "the data of {}.{} is left behind in volume {name} on {hostname}. {consequence}.",
        user.service, user.slot
    ))
}
