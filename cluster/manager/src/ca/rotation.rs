//! Root CA rotation in a running swarm: a generated or supplied root is cross-signed by the current one, and replaces
//! it once all nodes have followed.

use std::time::SystemTime;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_cluster_api::{JoinTokens, RootCa, RotateRoot};
use skep_cluster_model::{Cluster, Node, NodeAuthority, NodeRole};
use skep_cluster_store::{View, update};
use skep_cluster_transport::pki::issue::{create_root_csr, cross_sign_root};
use skep_cluster_transport::pki::{
    CaError, JoinToken, NODE_VALIDITY_MIN, NodeKey, RootKey, generate_token_secret, new_root, root_certificate_digest,
    sign_node,
};
use skep_cluster_transport::{self as transport, Caller};
use skep_common::duration::nanoseconds;

use super::{ExternalCaClient, external_ca_urls};
use crate::reconciler::{Decision, IdSource, Reconciler};

/// Builds the CA state from a root certificate and key, with new join tokens.
///
/// # Errors
/// If the certificate cannot be read.
pub(super) fn root_ca_from_key(root: RootKey) -> Result<RootCa, CaError> {
    let cert_digest = root_certificate_digest(root.cert_pem.as_bytes())?;
    let new_token = || JoinToken { digest: cert_digest.clone(), secret: generate_token_secret() }.to_string();
    let join_tokens = Some(JoinTokens { worker: new_token(), manager: new_token() });
    let (cert_pem, key_pem) = (root.cert_pem.into_bytes(), root.key_pem.into_bytes());
    Ok(RootCa { cert_pem, key_pem, cert_digest, join_tokens, rotation: None })
}

/// Builds the CA that a user requests, from the supplied root or a new one. If a certificate is supplied without a key, an external CA
/// holds the key.
///
/// # Errors
/// If the request does not hold exactly one root certificate with its key.
pub(crate) fn requested_root_ca(request: &RotateRoot, now: SystemTime) -> Result<RootCa, CaError> {
    if request.cert_pem.is_empty() && request.key_pem.is_empty() {
        return root_ca_from_key(new_root(now)?);
    }
    let pem_to_text = |pem: &[u8], pem_description: &str| {
        let text =
            String::from_utf8(pem.to_vec()).map_err(|_| CaError::GivenRoot(format!("{pem_description} is not PEM")))?;
        let text = text.trim();
        Ok::<_, CaError>(if text.is_empty() { String::new() } else { format!("{text}\n") })
    };
    let supplied_root_ca = RootKey {
        cert_pem: pem_to_text(&request.cert_pem, "the certificate")?,
        key_pem: pem_to_text(&request.key_pem, "the key")?,
    };
    match CertificateDer::pem_slice_iter(supplied_root_ca.cert_pem.as_bytes()).filter(Result::is_ok).count() {
        1 => root_ca_from_key(supplied_root_ca),
        count => Err(CaError::GivenRoot(format!("there has to be one certificate in the file, not {count}"))),
    }
}

/// What external CAs have signed for a root rotation. They are called before the rotation is committed.
#[derive(Debug, Default)]
pub(crate) struct ExternalSignatures {
    /// A test certificate that belongs to no node, signed with the next root's key.
    trial: Option<String>,
    /// The next root's certificate cross-signed by the current root, and the current root's digest.
    next: Option<(String, String)>,
}

/// Requests the signatures that only external CAs can provide when `next_root` replaces the cluster's root.
///
/// # Errors
/// If no external CA signed, or none is configured.
pub(crate) async fn request_external_signatures(
    cluster: &Cluster,
    next_root: &RootCa,
    external_ca: Option<&ExternalCaClient>,
) -> Result<ExternalSignatures, CaError> {
    let Some(current_root) = &cluster.root_ca else { return Ok(ExternalSignatures::default()) };
    let trusted_pem = [current_root.cert_pem.as_slice(), &next_root.cert_pem].concat();
    let test_certificate = match next_root.key_pem.is_empty() {
        true => {
            let (urls, external_ca) =
                (external_ca_urls(&cluster.spec, next_root), external_ca.ok_or(CaError::NoSigner)?);
            if urls.is_empty() {
                return Err(CaError::GivenRoot("its key is not given, and no external CA is named that has it".into()));
            }
            let csr = NodeKey::generate()?.request_pem;
            Some(
                external_ca
                    .sign_node_certificate(&urls, &trusted_pem, next_root, &csr, &test_certificate_identity())
                    .await?,
            )
        }
        false => None,
    };
    let is_different_root = current_root.cert_digest != next_root.cert_digest;
    let next_root = match current_root.key_pem.is_empty() && is_different_root {
        // The message matches Docker's.
        true if next_root.key_pem.is_empty() => {
            let message = "rotating from one external CA to a different external CA is not supported";
            return Err(CaError::GivenRoot(message.into()));
        }
        true => {
            let (urls, external_ca) =
                (external_ca_urls(&cluster.spec, current_root), external_ca.ok_or(CaError::NoSigner)?);
            if urls.is_empty() {
                return Err(CaError::NoSigner);
            }
            let cross_signed_pem = external_ca
                .cross_sign_root_certificate(&urls, &trusted_pem, &create_root_csr(&to_root_key(next_root)?)?)
                .await?;
            Some((current_root.cert_digest.clone(), format!("{}\n", cross_signed_pem.trim())))
        }
        false => None,
    };
    Ok(ExternalSignatures { trial: test_certificate, next: next_root })
}

/// The swarm's CA state during a rotation to `next_root`. Requesting the current root ends a rotation.
///
/// # Errors
/// If a certificate signed by `next_root` would be rejected by a node that trusts only one of the two roots.
pub(crate) fn start_rotation(
    current_root: RootCa,
    next_root: RootCa,
    signatures: &ExternalSignatures,
    now: SystemTime,
) -> Result<RootCa, CaError> {
    let updated_root = if current_root.cert_digest == next_root.cert_digest {
        // The root CA certificate is unchanged, so no rotation is needed. Update only the stored private key, which determines whether the
        // managers or an external CA sign certificates.
        RootCa { rotation: None, key_pem: next_root.key_pem, ..current_root }
    } else {
        let cross_signed = match &signatures.next {
            _ if !current_root.key_pem.is_empty() => {
                cross_sign_root(&next_root.cert_pem, &to_root_key(&current_root)?, now)?
            }
            Some((signer_digest, signed_pem)) if *signer_digest == current_root.cert_digest => signed_pem.clone(),
            _ => return Err(CaError::NoSigner),
        };
        current_root.with_next_root(next_root, cross_signed.into_bytes())
    };
    verify_rotation(&updated_root, signatures, now)?;
    Ok(updated_root)
}

fn test_certificate_identity() -> Caller {
    Caller { node_id: "trial".into(), role: NodeRole::Worker, cluster_id: "trial".into(), addr: None }
}

fn verify_rotation(root: &RootCa, signatures: &ExternalSignatures, now: SystemTime) -> Result<(), CaError> {
    let invalid_root_error =
        |error: &dyn std::error::Error| CaError::GivenRoot(skep_cluster_model::error::format_error_chain(error));
    let chain_pem = match &signatures.trial {
        Some(signed_pem) => append_cross_signed_certificate(signed_pem, root),
        None => sign_node_certificate_chain(
            root,
            &NodeKey::generate()?.request_pem,
            &test_certificate_identity(),
            NODE_VALIDITY_MIN,
            now,
        )
        .map_err(|error| invalid_root_error(&error))?,
    };
    for trusted_root_pem in [&root.cert_pem, &root.signer().cert_pem] {
        transport::verify_pem_chain(trusted_root_pem, chain_pem.as_bytes(), now)
            .map_err(|error| invalid_root_error(&error))?;
    }
    Ok(())
}

/// Signs a node's request with the key in the state. The chain (PEM) verifies against both the current root and the
/// next one.
///
/// # Errors
/// If the CSR or the root is invalid.
pub(super) fn sign_node_certificate_chain(
    root: &RootCa,
    csr: &str,
    node: &Caller,
    validity: std::time::Duration,
    now: SystemTime,
) -> Result<String, CaError> {
    Ok(append_cross_signed_certificate(&sign_node(&to_root_key(root.signer())?, csr, node, validity, now)?, root))
}

/// Builds the chain (PEM) for a certificate issued by the current signing root.
pub(super) fn append_cross_signed_certificate(signed_pem: &str, root: &RootCa) -> String {
    let cross_signed_cert = root.rotation.as_ref().map(|rotation| String::from_utf8_lossy(&rotation.cross_signed_pem));
    format!("{}\n{}", signed_pem.trim_end(), cross_signed_cert.unwrap_or_default())
}

fn to_root_key(root: &RootCa) -> Result<RootKey, CaError> {
    let pem_to_string =
        |pem: &[u8]| String::from_utf8(pem.to_vec()).map_err(|_| CaError::Malformed { what: "the root certificate" });
    Ok(RootKey { cert_pem: pem_to_string(&root.cert_pem)?, key_pem: pem_to_string(&root.key_pem)? })
}

/// Which of the roots in `root_pem` signed the certificate in `chain_pem`, and which are trusted.
///
/// # Errors
/// If a certificate cannot be parsed.
pub fn node_trust_status(root_pem: &[u8], chain_pem: &[u8]) -> Result<NodeAuthority, CaError> {
    let valid_from = skep_cluster_transport::pki::certificate_validity_period(chain_pem)?.start;
    let mut status = NodeAuthority::default();
    for root in CertificateDer::pem_slice_iter(root_pem) {
        let root = root.map_err(|_| CaError::Malformed { what: "the root certificate" })?;
        let digest = skep_cluster_transport::pki::token::digest_of_der(&root);
        // Check for a direct signature, because the current root would also verify a node certificate from the next root, through the
        // cross-signed certificate in the chain.
        if transport::is_signed_by(&root, chain_pem, valid_from)? {
            status.signer.clone_from(&digest);
        }
        status.trusted.push(digest);
    }
    Ok(status)
}

/// The deadline for a node that has not rotated yet, in nanoseconds since the epoch. An absent node must rejoin once
/// its certificate has expired, whatever the root is.
fn node_rotation_deadline_ns(cluster: &Cluster, node: &Node) -> i64 {
    if node.has_registered() && !node.is_down() {
        return i64::MAX;
    }
    let away_since_ns = node.status.since_ns.max(node.meta.created_at_ns);
    away_since_ns.saturating_add(nanoseconds(super::longest_certificate_validity(cluster)))
}

/// Drops the old root once no node needs it. Decides from stored state only, so that a new leader can resume.
pub(crate) struct RootRotationReconciler;

impl Reconciler for RootRotationReconciler {
    fn name(&self) -> &'static str {
        "succession"
    }

    fn decide(&mut self, view: &View, now_ns: i64, _ids: IdSource<'_>) -> Decision {
        let mut decision = Decision::default();
        let Some(cluster) = view.cluster() else { return decision };
        let Some(root) = &cluster.root_ca else { return decision };
        let Some(next_root) = root.next() else { return decision };
        let desired = root.desired_node_authority();
        let unrotated_nodes =
            view.nodes().values().filter(|node| !node.has_left() && !node.has_reported_authority(&desired));
        match unrotated_nodes.map(|node| node_rotation_deadline_ns(cluster, node)).max() {
            Some(i64::MAX) => {}
            Some(until_ns) if until_ns > now_ns => decision.schedule_wakeup(until_ns),
            left_behind => {
                let left_behind = left_behind.is_some();
                tracing::info!(
                    digest = next_root.cert_digest,
                    left_behind,
                    "no node needs the former root certificate"
                );
                decision.push_action(update(Cluster {
                    root_ca: Some(next_root.clone()),
                    // Discard the limited-use join tokens. They embed the digest of the old root CA certificate, so they are invalid after
                    // the rotation.
                    limited_tokens: Vec::new(),
                    ..Cluster::clone(cluster)
                }));
            }
        }
        decision
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_model::{NodeState, NodeStatus};
    use skep_cluster_store::create;

    use super::*;

    #[test]
    fn ca_rotation_started_while_the_clock_was_ahead_is_valid_after_the_clock_is_corrected() {
        let now = SystemTime::now();
        let future = now + skep_cluster_transport::pki::NODE_VALIDITY;
        let next = requested_root_ca(&RotateRoot::default(), future).unwrap();
        let both = start_rotation(new_root_ca(), next, &ExternalSignatures::default(), future).unwrap();
        verify_rotation(&both, &ExternalSignatures::default(), now).unwrap();
    }

    fn new_root_ca() -> RootCa {
        requested_root_ca(&RotateRoot::default(), SystemTime::now()).unwrap()
    }

    fn certificate(root: &RootCa) -> String {
        let node = Caller { node_id: "n".into(), role: NodeRole::Manager, cluster_id: "c".into(), addr: None };
        sign_node_certificate_chain(
            root,
            &NodeKey::generate().unwrap().request_pem,
            &node,
            NODE_VALIDITY_MIN,
            SystemTime::now(),
        )
        .unwrap()
    }

    #[test]
    fn nodes_trust_each_other_during_ca_rotation() {
        let now = SystemTime::now();
        let (first, next) = (new_root_ca(), new_root_ca());
        let before = certificate(&first);
        let both = start_rotation(first.clone(), next.clone(), &ExternalSignatures::default(), now).unwrap();
        let during = certificate(&both);
        let after = certificate(&next);
        let trusts = |root: &[u8], chain: &str| transport::verify_pem_chain(root, chain.as_bytes(), now).is_ok();
        for (root, believes) in [
            (&first.cert_pem, [true, true, false]),
            (&both.trusted_pem(), [true, true, true]),
            (&next.cert_pem, [false, true, true]),
        ] {
            assert_eq!([&before, &during, &after].map(|chain| trusts(root, chain)), believes);
        }
        assert_eq!(node_trust_status(&both.trusted_pem(), during.as_bytes()).unwrap(), both.desired_node_authority());
        assert_eq!(node_trust_status(&first.cert_pem, before.as_bytes()).unwrap(), first.desired_node_authority());
        assert_eq!(node_trust_status(&next.cert_pem, during.as_bytes()).unwrap(), next.desired_node_authority());
        assert_eq!(node_trust_status(&first.cert_pem, during.as_bytes()).unwrap().signer, "", "not known here yet");

        // Start a second rotation before the first has finished, then rotate back.
        let third = new_root_ca();
        let other = start_rotation(both.clone(), third.clone(), &ExternalSignatures::default(), now).unwrap();
        assert_eq!(other.next().unwrap(), &third);
        assert!(trusts(&first.cert_pem, &certificate(&other)));
        assert_eq!(start_rotation(other, first.clone(), &ExternalSignatures::default(), now).unwrap(), first);
    }

    #[test]
    fn user_supplied_root_ca_is_validated() {
        let now = SystemTime::now();
        let (present, supplied, other) = (new_root_ca(), new_root_ca(), new_root_ca());
        let rotate = |cert_pem: &[u8], key_pem: &[u8]| {
            let rotate = RotateRoot { cert_pem: cert_pem.to_vec(), key_pem: key_pem.to_vec() };
            requested_root_ca(&rotate, now)
                .and_then(|next| start_rotation(present.clone(), next, &ExternalSignatures::default(), now))
        };
        let accepted = rotate(supplied.cert_pem.trim_ascii(), &supplied.key_pem).unwrap();
        assert_eq!(accepted.next().unwrap().cert_digest, supplied.cert_digest);
        let two = [supplied.cert_pem.as_slice(), &other.cert_pem].concat();
        let leaf = certificate(&supplied);
        let wrong: [(&[u8], &[u8]); 6] = [
            (&supplied.cert_pem, &other.key_pem),
            (&supplied.cert_pem, b""),
            (b"", &supplied.key_pem),
            (&two, &supplied.key_pem),
            (leaf.as_bytes(), &supplied.key_pem),
            (b"\xff", b"\xff"),
        ];
        for (certificate, key) in wrong {
            let refused = rotate(certificate, key).unwrap_err();
            assert!(matches!(refused, CaError::GivenRoot(_)), "{refused:?}");
        }
    }

    #[test]
    fn old_root_ca_is_dropped_once_all_nodes_have_rotated() {
        let (first, next) = (new_root_ca(), new_root_ca());
        let both =
            start_rotation(first.clone(), next.clone(), &ExternalSignatures::default(), SystemTime::now()).unwrap();
        let node = |id: &str, authority| Node { id: id.into(), authority, ..Node::default() };
        let decided = |others: Option<NodeAuthority>| {
            let cluster = Cluster { id: "c".into(), root_ca: Some(both.clone()), ..Cluster::default() };
            let actions = vec![
                create(cluster),
                create(node("a", Some(both.desired_node_authority()))),
                create(node("b", others)),
            ];
            let mut view = View::default();
            view.apply_transaction(
                &skep_cluster_api::StoreTransaction { actions, time_ns: 1, ..Default::default() },
                1,
            )
            .unwrap();
            let decision = RootRotationReconciler.decide(&view, 2, &mut String::new);
            for actions in decision.changes {
                view.apply_transaction(
                    &skep_cluster_api::StoreTransaction { actions, time_ns: 2, ..Default::default() },
                    2,
                )
                .unwrap();
            }
            view.cluster().unwrap().root_ca.clone().unwrap()
        };
        assert_eq!(decided(None), both);
        assert_eq!(decided(Some(first.desired_node_authority())), both);
        assert_eq!(decided(Some(both.desired_node_authority())), next);
    }

    #[test]
    fn ca_rotation_waits_for_down_node_until_its_certificate_expires() {
        let both =
            start_rotation(new_root_ca(), new_root_ca(), &ExternalSignatures::default(), SystemTime::now()).unwrap();
        let cluster = Cluster { id: "c".into(), root_ca: Some(both), ..Cluster::default() };
        let valid_ns = nanoseconds(crate::ca::longest_certificate_validity(&cluster));
        let decide = |state, since_ns, now_ns| {
            let status = NodeStatus { state, since_ns, ..NodeStatus::default() };
            let node = Node { id: "n".into(), status, ..Node::default() };
            let (actions, mut view) = (vec![create(cluster.clone()), create(node)], View::default());
            view.apply_transaction(
                &skep_cluster_api::StoreTransaction { actions, time_ns: 5, ..Default::default() },
                1,
            )
            .unwrap();
            let decision = RootRotationReconciler.decide(&view, now_ns, &mut String::new);
            (decision.changes.len(), decision.wake_at)
        };
        assert_eq!(decide(NodeState::Down, 7, 8), (0, Some(7 + valid_ns)));
        assert_eq!(decide(NodeState::Down, 7, 7 + valid_ns), (1, None));
        assert_eq!(decide(NodeState::Unknown, 0, 8), (0, Some(5 + valid_ns)), "it has never come");
        assert_eq!(decide(NodeState::Unknown, 7, i64::MAX - 1), (0, None), "it may be there");
        assert_eq!(decide(NodeState::Ready, 7, i64::MAX - 1), (0, None));
    }
}
