//! Autolock (`--autolock`): the managers' keys are encrypted, and a restarted manager is inactive until it gets the
//! unlock key.

use std::time::Duration;

use skep_cluster_api::{Cluster, GetUnlockKeyRequest, InfoRequest, LocalState, UnlockRequest};
use tokio::time::Instant;

use super::start::{Agent, AgentProgram};
use crate::ErrorKind;
use crate::client::Swarm;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::swarm::CredentialRotation;

/// The timeout for this node to re-encrypt its keys after an autolock change.
const REENCRYPT_TIMEOUT: Duration = Duration::from_secs(20);

impl Engine {
    /// Fails if [`Engine::unlock_swarm`] would fail for any key. Starts an agent if none is running.
    ///
    /// # Errors
    /// [`ErrorKind::NotInSwarm`], or [`ErrorKind::Conflict`] if this node is not locked.
    pub async fn require_locked_swarm(&self, agent_program: &AgentProgram) -> Result<()> {
        self.require_root()?;
        if !self.is_in_swarm() {
            return Err(Error::new(ErrorKind::NotInSwarm, "This node is not part of a swarm"));
        }
        let agent = Agent::connect_or_spawn(self, agent_program).await?;
        match agent.client.info(InfoRequest {}).await?.state() {
            LocalState::Locked => Ok(()),
            LocalState::Inactive | LocalState::Pending | LocalState::Active | LocalState::Error => {
                Err(Error::conflict("swarm is not locked"))
            }
        }
    }

    /// Decrypts this manager's keys, so that it participates in the swarm again.
    ///
    /// # Errors
    /// As [`Engine::require_locked_swarm`], and [`ErrorKind::BadArgument`] for a wrong key.
    pub async fn unlock_swarm(&self, unlock_key: &str, agent_program: &AgentProgram) -> Result<()> {
        self.require_locked_swarm(agent_program).await?;
        let agent = Agent::connect_or_spawn(self, agent_program).await?;
        agent.client.unlock(UnlockRequest { unlock_key: unlock_key.to_owned() }).await?;
        Ok(())
    }
}

impl Swarm {
    /// The key that unlocks a stopped manager.
    ///
    /// # Errors
    /// [`ErrorKind::NotAManager`], [`ErrorKind::Conflict`] if autolock is off.
    pub async fn unlock_key(&self) -> Result<String> {
        self.own_unlock_key().await?.ok_or_else(|| {
            Error::conflict("no unlock key is set: turn autolock on with `skep swarm update --autolock=true`")
        })
    }

    /// Like [`Swarm::unlock_key`], but returns `None` if there is no key.
    ///
    /// # Errors
    /// [`ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn own_unlock_key(&self) -> Result<Option<String>> {
        let key = self.client().get_unlock_key(GetUnlockKeyRequest {}).await?.unlock_key;
        Ok((!key.is_empty()).then_some(key))
    }

    /// Rotates the unlock key. A manager that is currently down still unlocks with its old key.
    ///
    /// # Errors
    /// [`ErrorKind::NotAManager`], [`ErrorKind::Conflict`] if autolock is off.
    pub async fn rotate_unlock_key(&self) -> Result<String> {
        let cluster = self.fetch_cluster_object().await?;
        let spec = cluster.spec.clone().unwrap_or_default();
        let updated_cluster = self.update_cluster_spec(&cluster, spec, CredentialRotation::UnlockKey).await?;
        self.wait_for_key_reencryption(&updated_cluster).await?;
        self.unlock_key().await
    }

    /// Waits until this node's keys are encrypted as the swarm specifies, so that the setting is in effect even if the node is stopped
    /// right afterwards.
    pub(crate) async fn wait_for_key_reencryption(&self, desired: &Cluster) -> Result<()> {
        let deadline = Instant::now() + REENCRYPT_TIMEOUT;
        while self.client().info(InfoRequest {}).await?.unlock_version < desired.unlock_version {
            if Instant::now() > deadline {
                let message = "the swarm is updated, but this node has not re-encrypted its keys yet: see the agent's \
                         log";
                return Err(Error::new(ErrorKind::Timeout, message));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }
}
