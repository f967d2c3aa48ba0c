//! Handles a lease that a container already has when it is connected to a swarm network.
//!
//! The managers answer a repeated request with the existing lease, whatever address and aliases it asks for. Such a lease belongs either to
//! the container's current endpoint, or to an earlier one whose disconnect could not reach the managers.

use skep_cluster_api::{
    CreateAttachmentRequest, CreateAttachmentResponse, RemoveAttachmentRequest, UpdateAttachmentRequest,
};
use skep_runtime::Runtime;

use super::find_swarm_endpoint;
use super::janitor::differs_from_attachment;
use crate::engine::Engine;
use crate::error::{Error, Result};

impl Engine {
    /// Makes the lease in `response` match `request`, and returns the resulting lease.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Conflict`] if the container is connected with another address, or the swarm's error.
    pub(super) async fn reconcile_existing_lease(
        &self,
        runtime: &Runtime,
        request: CreateAttachmentRequest,
        response: CreateAttachmentResponse,
    ) -> Result<CreateAttachmentResponse> {
        let (Some(attachment), Some(network)) = (&response.attachment, &response.network) else { return Ok(response) };
        let (container_id, network_id) = (request.container_id.clone(), network.id.clone());
        // The address is empty on a network that is not an overlay.
        let leased_address = attachment.address.split('/').next().unwrap_or_default();
        let has_other_address =
            !request.address.is_empty() && !leased_address.is_empty() && leased_address != request.address;
        let update = UpdateAttachmentRequest {
            container_id: container_id.clone(),
            network_id: network_id.clone(),
            container_name: request.container_name.clone(),
            aliases: request.aliases.clone(),
            resting: false,
        };
        if !has_other_address && !differs_from_attachment(&update, attachment) {
            return Ok(response);
        }
        let record = match runtime.record(&container_id) {
            Ok((record, _)) => record,
            // The container is being created, and names this network twice.
            Err(error) if error.is_not_found() => return Ok(response),
            Err(error) => return Err(error.into()),
        };
        match (find_swarm_endpoint(&record, &network_id), has_other_address) {
            // Releasing the address first would leave the container without one if the managers refuse the new address.
            (Some(endpoint), true) => Err(Error::conflict(format!(
                "container {} is already connected to network {} with the address {leased_address}: disconnect it first",
                record.name,
                endpoint.network_name.as_deref().unwrap_or(&network_id)
            ))),
            // The agent reports the new aliases of a stopped container when that starts.
            (Some(_), false) => Ok(response),
            (None, true) => {
                let client = self.connect_to_local_agent().await?;
                client
                    .remove_attachment(RemoveAttachmentRequest { container_id, network_id: network_id.clone() })
                    .await?;
                let new_lease =
                    client.create_attachment(CreateAttachmentRequest { network_ref: network_id, ..request });
                Ok(new_lease.await?)
            }
            (None, false) => {
                self.connect_to_local_agent().await?.update_attachment(update).await?;
                Ok(response)
            }
        }
    }
}
