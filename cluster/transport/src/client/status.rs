//! The call that lists the swarm's problems.

use futures::future::BoxFuture;
use skep_cluster_api::status_control_client::StatusControlClient;
use skep_cluster_api::{GetStatusRequest, GetStatusResponse};
use skep_cluster_model::error::Error;

use super::volumes::calls;
use super::{Client, MESSAGE_BYTES_MAX};

calls! {
    StatusControlClient:
    /// The swarm's problems, as the leader sees them.
    get_status(GetStatusRequest) -> GetStatusResponse;
}
