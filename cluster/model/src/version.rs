//! Which nodes may work together. Each release has a level, and a node talks only to its own level and the one before.
//!
//! `previous_release` has what a node does for that earlier level. Stored data of any level is converted by `migrate`.

use skep_cluster_api::GetRootCaResponse;
use skep_common::{ErrorKind, release};
use tonic::transport::Channel;

use crate::error::Error;
use crate::previous_release;

/// The level of this release.
pub const LEVEL: u32 = 5;
/// The level of [`release::PREVIOUS`].
pub const PREVIOUS_LEVEL: u32 = LEVEL - 1;

/// Whether this release refuses a node that reports `level`.
pub fn is_too_old(level: u32) -> bool {
    level < PREVIOUS_LEVEL
}

/// The refusal of nodes that are too old. `subject` says which they are, as in "node web1 runs".
pub fn refusal(subject: &str) -> Error {
    let (reason, previous, current) = (release::too_old(subject), release::PREVIOUS, release::CURRENT);
    let remedy =
        format!("Upgrade such a node to {previous}, or stop its agent and its containers and install {current} there");
    Error::new(ErrorKind::Forbidden, format!("{reason}. {remedy}"))
}

/// Refuses a swarm whose managers are too old. `response` has come from the manager at the other end of `channel`.
pub async fn check_managers(response: &GetRootCaResponse, channel: Channel) -> Result<(), Error> {
    // No manager is older than the swarm's level. A swarm that was stopped for its upgrade still has its old level, though.
    if is_too_old(response.swarm_level) && previous_release::is_manager_older(channel).await {
        return Err(refusal("a manager of the swarm runs"));
    }
    Ok(())
}

/// Whether a swarm of this level has yet to be upgraded to this release.
pub fn is_previous(level: u32) -> bool {
    level < LEVEL
}
