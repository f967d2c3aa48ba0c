//! The connection to the swarm, through the local agent.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use skep_cluster_api::{Cluster, GetClusterRequest};
use skep_cluster_transport::client::Client;

use crate::ErrorKind;
use crate::engine::Engine;
use crate::error::{Error, Result};

impl Swarm {
    pub(crate) fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Locks the set of registries whose credential check timed out. With this set, a stack deploy waits once per registry, not once per
    /// service.
    pub(crate) fn lock_timed_out_registries(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.silent_registries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Fetches the cluster object.
    ///
    /// # Errors
    /// [`ErrorKind::NotAManager`] if this node is not a manager.
    pub(crate) async fn fetch_cluster_object(&self) -> Result<Cluster> {
        Ok(self.client().get_cluster(GetClusterRequest {}).await?.cluster.unwrap_or_default())
    }
}

/// A connection to the swarm.
#[derive(Debug, Clone)]
pub struct Swarm {
    client: Client,
    /// The local engine, through which requests go.
    engine: Engine,
    silent_registries: Arc<Mutex<BTreeSet<String>>>,
}

/// Converts a cluster error, replacing the message of a not-found error.
pub(crate) fn replace_not_found_message(
    error: skep_cluster_model::error::Error,
    not_found_message: impl FnOnce() -> String,
) -> Error {
    match error.kind() {
        ErrorKind::NotFound => Error::not_found(not_found_message()),
        _ => error.into(),
    }
}

/// A node's swarm role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A node that runs tasks.
    Worker,
    /// A node that also stores the swarm's state.
    Manager,
}

impl Role {
    /// Docker's name for the role.
    pub fn word(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        }
    }

    /// Parses a role name.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] for an unknown role.
    pub fn from_name(name: &str) -> Result<Self> {
        match name {
            "worker" => Ok(Self::Worker),
            "manager" => Ok(Self::Manager),
            _ => Err(Error::bad_argument(format!("unknown role {name}: use manager or worker"))),
        }
    }
}

impl Engine {
    /// Connects to the swarm that this node is in.
    ///
    /// # Errors
    /// [`ErrorKind::Forbidden`] for non-root callers, [`ErrorKind::NotInSwarm`], and [`ErrorKind::Unavailable`] if the
    /// agent is not running.
    pub async fn swarm(&self) -> Result<Swarm> {
        Ok(Swarm {
            client: self.connect_to_local_agent().await?,
            engine: self.clone(),
            silent_registries: Arc::default(),
        })
    }
}
