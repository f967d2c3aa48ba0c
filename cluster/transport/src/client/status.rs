//! The call that lists the swarm's problems.

use futures::future::BoxFuture;

use super::volumes::calls;
use super::{Client, MESSAGE_BYTES_MAX};
use crate::api::status_control_client::StatusControlClient;
use crate::api::{GetStatusRequest, GetStatusResponse};
use crate::error::Error;

calls! {
    StatusControlClient:
    /// The swarm's problems, as the leader sees them.
    get_status(GetStatusRequest) -> GetStatusResponse;
}
