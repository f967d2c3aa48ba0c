//! Control API for network attachments: addresses allocated to standalone containers on attachable networks. Workers
//! may call it too, for their own containers.

use skep_cluster_api::{
    CreateAttachmentRequest, CreateAttachmentResponse, ObjectKind, RemoveAttachmentRequest, RemoveAttachmentResponse,
    UpdateAttachmentRequest, UpdateAttachmentResponse,
};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Attachment, Network, NodeState};
use skep_cluster_store::{View, create, remove, update};
use skep_cluster_transport::Caller;
use skep_common::ErrorKind;
use tonic::Request;

use super::{ControlService, refs, spec};

/// Docker's message for an address allocation that timed out.
const TIMED_OUT: &str = "attaching to network failed, make sure your network options are correct and check manager \
                         logs: context deadline exceeded";

impl ControlService {
    pub(super) async fn create_attachment(
        &self,
        request: Request<CreateAttachmentRequest>,
    ) -> Result<CreateAttachmentResponse, Error> {
        let caller = request.extensions().get::<Caller>().cloned();
        let mut request = request.into_inner();
        spec::check_encoded_size("a container's names", &request)?;
        request.node_id = authorize_caller_for_node(caller.as_ref(), &request.node_id)?;
        let attachment_id = self
            .decide_and_commit(|view| {
                let network = refs::resolve_network(view, &request.network_ref)?;
                if !network.spec.attachable {
                    let name = network.name();
                    return Err(Error::forbidden(format!("network {name} not manually attachable")));
                }
                let is_on_request_node = |stored_attachment: &Attachment| stored_attachment.node_id == *request.node_id;
                // A manager restored from a snapshot has a new node ID, so it may take over attachments of a node that is gone or not
                // ready. Workers are not trusted to do that.
                let can_take_over = |stored_attachment: &Attachment| {
                    caller.as_ref().is_some_and(Caller::is_manager)
                        && view
                            .nodes()
                            .get(&stored_attachment.node_id)
                            .is_none_or(|node| node.status.state != NodeState::Ready)
                };
                let mut existing_attachments =
                    container_attachments(view, &request.container_id, &network.id).into_iter();
                if let Some(stored_attachment) = existing_attachments
                    .find(|stored_attachment| is_on_request_node(stored_attachment) || can_take_over(stored_attachment))
                {
                    let moved_attachment =
                        Attachment { node_id: request.node_id.as_str().into(), ..stored_attachment.clone() };
                    return Ok((
                        Vec::from_iter((!is_on_request_node(stored_attachment)).then(|| update(moved_attachment))),
                        stored_attachment.id.clone(),
                    ));
                }
                let attachment = Attachment {
                    id: self.env.random.id().into(),
                    network_id: network.id.clone(),
                    node_id: request.node_id.as_str().into(),
                    container_id: request.container_id.clone(),
                    container_name: request.container_name.clone(),
                    aliases: request.aliases.clone(),
                    address: if network.is_overlay() { request.address.clone() } else { String::new() },
                    ..Attachment::default()
                };
                let attachment_id = attachment.id.clone();
                Ok((vec![create(attachment)], attachment_id))
            })
            .await?;
        self.wait_for_attachment_address(attachment_id.as_str()).await
    }

    pub(super) async fn update_attachment(
        &self,
        request: Request<UpdateAttachmentRequest>,
    ) -> Result<UpdateAttachmentResponse, Error> {
        let caller = request.extensions().get::<Caller>().cloned();
        let request = request.into_inner();
        spec::check_encoded_size("a container's names", &request)?;
        self.decide_and_commit(|view| {
            let mut actions = Vec::new();
            for stored_attachment in attachments_caller_may_change(
                caller.as_ref(),
                container_attachments(view, &request.container_id, &request.network_id),
            )? {
                let UpdateAttachmentRequest { container_name, aliases, resting: is_container_stopped, .. } =
                    request.clone();
                let updated_attachment =
                    Attachment { container_name, aliases, resting: is_container_stopped, ..stored_attachment.clone() };
                actions.extend((updated_attachment != *stored_attachment).then(|| update(updated_attachment)));
            }
            Ok((actions, ()))
        })
        .await?;
        Ok(UpdateAttachmentResponse {})
    }

    pub(super) async fn remove_attachment(
        &self,
        request: Request<RemoveAttachmentRequest>,
    ) -> Result<RemoveAttachmentResponse, Error> {
        let caller = request.extensions().get::<Caller>().cloned();
        let request = request.into_inner();
        self.decide_and_commit(|view| {
            let mut actions = Vec::new();
            for attachment in attachments_caller_may_change(
                caller.as_ref(),
                container_attachments(view, &request.container_id, &request.network_id),
            )? {
                actions.push(remove(ObjectKind::Attachment, attachment.id.clone()));
            }
            Ok((actions, ()))
        })
        .await?;
        Ok(RemoveAttachmentResponse {})
    }

    async fn wait_for_attachment_address(&self, id: &str) -> Result<CreateAttachmentResponse, Error> {
        let mut view_rx = self.store.watch();
        let is_allocation_done = |view: &View| {
            // On non-overlay networks, the container's node allocates the address.
            let needs_address = |a: &Attachment| {
                view.networks().get(&a.network_id).is_none_or(|attached_network| attached_network.is_overlay())
            };
            view.attachments()
                .get(id)
                .is_none_or(|a| a.is_allocated() || !a.allocation_error.is_empty() || !needs_address(a))
        };
        let allocation_wait = view_rx.wait_for(|view| is_allocation_done(view));
        let timed_out = self.env.clock.timeout(self.timing.proposal_timeout(), allocation_wait).await.is_err();
        let view = self.store.view();
        let attachment = view.attachments().get(id).cloned();
        let failure = match &attachment {
            Some(a) if a.allocation_error.is_empty() && !timed_out => None,
            Some(a) if !a.allocation_error.is_empty() => Some(Error::conflict(a.allocation_error.clone())),
            Some(_) => Some(Error::new(ErrorKind::Timeout, TIMED_OUT)),
            None => Some(Error::not_found(
                "the attachment was removed meanwhile: connect the container to the network again",
            )),
        };
        if let Some(failure) = failure {
            self.decide_and_commit(|_| Ok((vec![remove(ObjectKind::Attachment, id)], ()))).await?;
            return Err(failure);
        }
        let network = attachment.as_ref().and_then(|a| view.networks().get(&a.network_id));
        Ok(CreateAttachmentResponse {
            network: network.map(|network| Network::clone(network).into()),
            attachment: attachment.map(|attachment| Attachment::clone(&attachment).into()),
        })
    }
}

/// Returns a container's attachments to `network`, or to all networks if `network` is empty. `network` may be a name as well as an ID,
/// because a client that was killed while requesting an IP address never learned the ID.
fn container_attachments<'a>(view: &'a View, container: &str, network: &str) -> Vec<&'a Attachment> {
    let resolved_network = refs::resolve_network(view, network).ok();
    let is_on_network = |candidate: &&Attachment| {
        network.is_empty()
            || candidate.network_id == *network
            || resolved_network.as_ref().is_some_and(|it| it.id == candidate.network_id)
    };
    let all_attachments = view.attachments().values().map(AsRef::as_ref);
    all_attachments
        .filter(|attachment: &&Attachment| attachment.container_id == container)
        .filter(is_on_network)
        .collect()
}

/// Filters `attachments` to the network attachments that the calling node is authorized to modify. An attachment with the same container ID
/// on another node does not prevent the caller from modifying those on its node.
fn attachments_caller_may_change<'a>(
    caller: Option<&Caller>,
    attachments: Vec<&'a Attachment>,
) -> Result<Vec<&'a Attachment>, Error> {
    let (allowed_attachments, denied_attachments): (Vec<_>, Vec<_>) =
        attachments.into_iter().partition(|attachment| authorize_caller_for_node(caller, &attachment.node_id).is_ok());
    if let Some(denied_attachment) = denied_attachments.first().filter(|_| allowed_attachments.is_empty()) {
        authorize_caller_for_node(caller, &denied_attachment.node_id)?;
    }
    Ok(allowed_attachments)
}

/// The node that the request is for. A worker may act only for itself.
fn authorize_caller_for_node(caller: Option<&Caller>, node_id: &str) -> Result<String, Error> {
    match caller {
        Some(caller) if node_id.is_empty() || caller.node_id == *node_id => Ok(caller.node_id.to_string()),
        Some(caller) if !caller.is_manager() => Err(Error::forbidden("a worker can only attach its own containers")),
        _ => Ok(node_id.to_owned()),
    }
}
