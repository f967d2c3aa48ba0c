//! The swarm's root CA: inspection, live rotation and external CAs.

use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use skep_cluster_api::{self as api, ExternalCaProtocol, ListNodesRequest, Node, NodeState, RootCa, RotateRoot};
use skep_image::Digest;
use tokio::time::Instant;

use super::{CredentialRotation, check_certificate_expiry};
use crate::ErrorKind;
use crate::client::Swarm;
use crate::convert::ca::{CFSSL, to_docker_tls_info};
use crate::docker::node::{self as docker, TlsInfo};
use crate::docker::swarm::ExternalCa;
use crate::error::{Error, Result};

/// How often the managers are polled for a rotation's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to retry while the managers do not respond, as during a leader election.
const MANAGER_RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// The new root CA. A certificate and key are generated if none are given.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NextRoot {
    /// The root certificate, in PEM.
    pub certificate: Option<String>,
    /// The root's private key, as PKCS #8 in PEM. Without it, an external CA does the signing.
    pub key: Option<String>,
    /// The new external CAs, if they change.
    pub external_cas: Option<Vec<ExternalCa>>,
    /// The new node certificate lifetime, in nanoseconds.
    pub node_cert_expiry_ns: Option<i64>,
}

/// Converts external CAs to the managers' format. An external CA without its own CA certificate gets `root_certificate`.
///
/// # Errors
/// [`ErrorKind::BadArgument`] for an unknown protocol.
pub(super) fn to_proto_external_cas(
    requested: &[ExternalCa],
    root_certificate: Option<&str>,
) -> Result<Vec<api::ExternalCa>> {
    let convert_ca = |requested: &ExternalCa| {
        if requested.protocol != CFSSL {
            return Err(Error::bad_argument(format!(
                "unrecognized external CA protocol {}: only cfssl is supported",
                requested.protocol
            )));
        }
        let root_certificate =
            if requested.ca_cert.is_empty() { root_certificate.unwrap_or_default() } else { &requested.ca_cert };
        Ok(api::ExternalCa {
            protocol: ExternalCaProtocol::Cfssl.into(),
            url: requested.url.clone(),
            options: requested.options.clone(),
            ca_cert: root_certificate.as_bytes().to_vec(),
        })
    };
    requested.iter().map(convert_ca).collect()
}

/// The progress of a root CA rotation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rotation {
    /// The digest of the new root certificate, including the algorithm.
    pub digest: String,
    /// The total number of nodes that must switch to the new root CA before the rotation is complete.
    pub nodes: usize,
    /// The number of nodes with a certificate signed by the new root.
    pub certificates: usize,
    /// The number of nodes that trust only the new root.
    pub roots: usize,
    /// The nodes that have not switched to the new root CA and are currently not responding.
    pub missing: Vec<String>,
}

impl Rotation {
    /// Whether the old root CA is no longer in use.
    pub(crate) fn is_done(&self) -> bool {
        self.roots == self.nodes && self.certificates == self.nodes
    }

    fn from_nodes(root_ca: &RootCa, nodes: &[Node]) -> Self {
        let desired_authority = root_ca.desired_node_authority();
        let has_new_certificate = |node: &&Node| {
            node.authority.as_ref().is_some_and(|authority| authority.signer == desired_authority.signer)
        };
        let is_up_to_date = |node: &&Node| node.authority.as_ref() == Some(&desired_authority);
        let is_ready = |node: &&Node| node.status.as_ref().is_some_and(|status| status.state() == NodeState::Ready);
        // Once the old root CA is removed, an offline node either catches up when it returns, or must rejoin the swarm.
        let is_awaited = |node: &&Node| root_ca.next().is_some() || is_up_to_date(node) || !is_down_or_never_seen(node);
        let nodes: Vec<&Node> = nodes.iter().filter(is_awaited).collect();
        let nodes = || nodes.iter().copied();
        let unreachable_nodes = nodes().filter(|node| !is_up_to_date(node) && !is_ready(node));
        Self {
            digest: Digest::of(&root_ca.signer().cert_pem).to_string(),
            nodes: nodes().count(),
            certificates: nodes().filter(has_new_certificate).count(),
            // While both root CAs are trusted, no node has dropped the old one.
            roots: if root_ca.next().is_some() { 0 } else { nodes().filter(is_up_to_date).count() },
            missing: unreachable_nodes.map(node_display_name).collect(),
        }
    }
}

/// Whether the node is down or has never connected.
fn is_down_or_never_seen(node: &Node) -> bool {
    node.status.as_ref().is_none_or(|status| match status.state() {
        NodeState::Down => true,
        NodeState::Unknown => status.since_ns == 0,
        _ => false,
    })
}

/// The node's hostname, or its ID if it never reported one.
fn node_display_name(node: &Node) -> String {
    let hostname = node.description.as_ref().map(|description| description.hostname.clone());
    hostname.filter(|name| !name.is_empty()).unwrap_or_else(|| node.id.clone())
}

/// Docker's TLS status of a node, relative to the swarm's CA.
pub fn tls_status(node: &docker::Node, desired_tls_info: &TlsInfo) -> &'static str {
    match &node.description.tls_info {
        None => "Unknown",
        Some(info) if info == desired_tls_info => "Ready",
        Some(_) => "Needs Rotation",
    }
}

impl Swarm {
    pub(crate) async fn root_ca(&self) -> Result<RootCa> {
        Ok(self.fetch_cluster_object().await?.root_ca.unwrap_or_default())
    }

    /// Returns the TLS information (trusted root CA and certificate issuer) that an up-to-date node of this swarm should report.
    ///
    /// # Errors
    /// [`ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn wanted_tls_info(&self) -> Result<TlsInfo> {
        let root = self.root_ca().await?;
        Ok(to_docker_tls_info(&root, &root.desired_node_authority()))
    }

    /// The root certificate (PEM) that the join tokens refer to.
    ///
    /// # Errors
    /// [`ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn root_certificate(&self) -> Result<String> {
        let root = self.root_ca().await?;
        String::from_utf8(root.cert_pem).map_err(|_| Error::new(ErrorKind::Internal, "No CA information available"))
    }

    /// Starts a root CA rotation. Every node gets a new certificate, then the old root and its join tokens are retired.
    /// [`Swarm::follow_root_rotation`] reports the progress.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] for an invalid root certificate or key, [`ErrorKind::NotAManager`].
    pub async fn rotate_root(&self, next_root: &NextRoot) -> Result<()> {
        check_certificate_expiry(next_root.node_cert_expiry_ns)?;
        let cluster = self.fetch_cluster_object().await?;
        let mut spec = cluster.spec.clone().unwrap_or_default();
        spec.node_cert_expiry_ns = next_root.node_cert_expiry_ns.unwrap_or(spec.node_cert_expiry_ns);
        if let Some(external_cas) = &next_root.external_cas {
            spec.external_cas = to_proto_external_cas(external_cas, next_root.certificate.as_deref())?;
        }
        let to_pem_bytes = |pem: &Option<String>| pem.clone().unwrap_or_default().into_bytes();
        let rotation_request =
            RotateRoot { cert_pem: to_pem_bytes(&next_root.certificate), key_pem: to_pem_bytes(&next_root.key) };
        self.update_cluster_spec(&cluster, spec, CredentialRotation::Root(rotation_request)).await?;
        Ok(())
    }

    /// Streams the rotation's progress until it completes.
    ///
    /// The stream ends with an error if the managers are unreachable for some time.
    pub fn follow_root_rotation(&self) -> BoxStream<'static, Result<Rotation>> {
        let swarm = self.clone();
        stream::unfold((swarm, None), |(swarm, previous_was_last)| async move {
            if let Some(is_final_update) = previous_was_last {
                if is_final_update {
                    return None;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            let rotation_progress = swarm.fetch_rotation_progress_with_retry().await;
            let is_final_update = rotation_progress.as_ref().map_or(true, Rotation::is_done);
            Some((rotation_progress, (swarm, Some(is_final_update))))
        })
        .boxed()
    }

    async fn fetch_rotation_progress_with_retry(&self) -> Result<Rotation> {
        let deadline = Instant::now() + MANAGER_RETRY_TIMEOUT;
        loop {
            match self.fetch_root_rotation_progress().await {
                Err(error) if error.is_retryable() && Instant::now() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await
                }
                progress_result => return progress_result,
            }
        }
    }

    async fn fetch_root_rotation_progress(&self) -> Result<Rotation> {
        let root = self.root_ca().await?;
        let nodes = self.client().list_nodes(ListNodesRequest {}).await?.nodes;
        Ok(Rotation::from_nodes(&root, &nodes))
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{NodeAuthority, NodeStatus, RootRotation};

    use super::*;

    #[test]
    fn root_rotation_progress_counts_nodes_with_new_certificate_and_root() {
        let root = |digest: &str| RootCa { cert_digest: digest.into(), cert_pem: digest.into(), ..RootCa::default() };
        let rotation = RootRotation { next: Some(Box::new(root("b"))), ..RootRotation::default() };
        let both = RootCa { rotation: Some(Box::new(rotation)), ..root("a") };
        let node = |id: &str, state: i32, signer: &str, trusted: &[&str]| Node {
            id: id.into(),
            status: Some(NodeStatus { state, ..NodeStatus::default() }),
            authority: Some(NodeAuthority {
                signer: signer.into(),
                trusted: trusted.iter().map(ToString::to_string).collect(),
            }),
            ..Node::default()
        };
        let nodes = [node("x", 2, "b", &["a", "b"]), node("y", 1, "a", &["a"]), node("z", 2, "a", &["a", "b"])];
        let during = Rotation::from_nodes(&both, &nodes);
        assert_eq!((during.certificates, during.roots, during.missing.as_slice()), (1, 0, &["y".to_owned()][..]));
        assert_eq!(during.digest, Rotation::from_nodes(&root("b"), &[]).digest);
        let after = Rotation::from_nodes(&root("b"), &[node("x", 2, "b", &["b"]), node("y", 2, "b", &["a", "b"])]);
        assert_eq!((after.certificates, after.roots, after.is_done()), (2, 1, false));
        let left_behind = [node("x", 2, "b", &["b"]), node("y", 1, "a", &["a"]), node("z", 0, "", &[])];
        assert!(Rotation::from_nodes(&root("b"), &left_behind).is_done());
    }
}
