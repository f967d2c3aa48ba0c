//! Authorizes incoming gRPC requests by the caller's certificate and current role.
//!
//! A manager that was offline has stale state until it hears from the leader, and nodes may have been promoted or
//! demoted since. So the certificate is checked everywhere, and the caller's current role only on the leader, whose
//! state is complete. Raft's own messages must pass before that, and are checked against the Raft membership.

use std::net::{IpAddr, Ipv4Addr};

use skep_cluster_model::{NodeRole, error};
use skep_cluster_store::raft::RaftNode;
use skep_cluster_store::{Store, View};
use skep_cluster_transport::access::{Access, HandledBy, access_rule_for_method, role_has_access};
use skep_cluster_transport::{Caller, LogThrottle, Peer};
use skep_common::ErrorKind;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request};
use tonic::{Code, Status};

/// The header with the original caller of a request that a manager forwards. Only managers may set it.
pub(super) const CALLER: &str = "skep-caller";
/// The value of [`CALLER`] for a node without a certificate.
const ANONYMOUS: &str = "-";
const RAFT: &str = "/skep.v1.Raft";

/// A request's method and caller.
#[derive(Debug, Clone)]
pub(super) struct IncomingCall {
    pub path: String,
    pub handled_by: HandledBy,
    /// The original caller.
    pub caller: Option<Caller>,
    /// Whether another manager forwarded the request.
    pub passed_on: bool,
    access: Access,
    peer: Peer,
}

impl IncomingCall {
    /// Extracts the method and caller from the request head.
    ///
    /// # Errors
    /// If the method does not exist, or a non-manager sets the caller header.
    pub(super) fn from_request(request: &mut Request<Body>) -> Result<IncomingCall, Status> {
        let path = request.uri().path().to_owned();
        let (required_access, handled_by, _) =
            access_rule_for_method(&path).ok_or_else(|| Status::unimplemented(format!("unknown method {path}")))?;
        let peer = request.extensions().get::<Peer>().cloned().unwrap_or_default();
        let header = request.headers_mut().remove(CALLER);
        let passed_on = header.is_some();
        let caller = match header {
            Some(_) if !peer.caller.as_ref().is_some_and(Caller::is_manager) => {
                // Return `NotAManager`, because the peer may be a manager that is being demoted. Such a node receives a worker certificate
                // before it stops forwarding its users' requests.
                let message = "only managers may speak for other nodes";
                return Err(error::status_with_kind(Code::PermissionDenied, ErrorKind::NotAManager, message));
            }
            Some(value) => parse_caller_header(&value)?,
            None => peer.caller.clone(),
        };
        Ok(IncomingCall { path, handled_by, caller, passed_on, access: required_access, peer })
    }

    /// Authorizes the call by its certificates. A removed node is rejected, however stale the local state is.
    ///
    /// # Errors
    /// Why the call is denied.
    pub(super) fn authorize_by_certificate(&self, raft: &RaftNode) -> Result<(), Status> {
        let view = raft.view();
        for node in [&self.peer.caller, &self.caller].into_iter().flatten() {
            if view.cluster().is_some_and(|cluster| cluster.blacklisted_nodes.contains_key(node.node_id.as_str())) {
                return Err(Status::permission_denied(error::node_removed_message(&node.node_id)));
            }
        }
        self.check_role_access(self.caller.as_ref().map(|caller| caller.role))?;
        match &self.caller {
            Some(caller) if self.path.starts_with(RAFT) && has_left_raft(caller, &view, raft) => {
                self.check_role_access(Some(NodeRole::Worker))
            }
            _ => Ok(()),
        }
    }

    /// Authorizes the gRPC call using the caller's current role in the cluster state. The role in its TLS certificate is not enough,
    /// because a demoted manager's certificate stays valid for a while.
    ///
    /// # Errors
    /// Why the call is denied.
    pub(super) fn authorize_by_current_role(&self, view: &View) -> Result<(), Status> {
        for node in [&self.peer.caller, &self.caller].into_iter().flatten() {
            if !view.nodes().contains_key(node.node_id.as_str()) {
                // The node was removed so long ago that the record of its removal has expired.
                return Err(Status::permission_denied(error::node_removed_message(&node.node_id)));
            }
        }
        let is_demoted = |caller: &Caller| is_worker(caller, view);
        if self.passed_on && self.peer.caller.as_ref().is_none_or(is_demoted) {
            return Err(self.managers_only_error());
        }
        self.check_role_access(
            self.caller.as_ref().map(|caller| if is_demoted(caller) { NodeRole::Worker } else { caller.role }),
        )
    }

    fn check_role_access(&self, role: Option<NodeRole>) -> Result<(), Status> {
        match (role_has_access(self.access, role), role) {
            (true, _) => Ok(()),
            (false, None) => Err(Status::unauthenticated(format!("{} needs a certificate of this swarm", self.path))),
            (false, Some(_)) => Err(self.managers_only_error()),
        }
    }

    fn managers_only_error(&self) -> Status {
        let message = format!("{} may be called by managers only", self.path);
        error::status_with_kind(Code::PermissionDenied, ErrorKind::NotAManager, message)
    }

    /// The source IP of a request without a certificate; `None` if another manager forwarded it.
    pub(super) fn unauthenticated_source_ip(&self) -> Option<IpAddr> {
        (!self.passed_on).then(|| self.peer.addr.map_or(Ipv4Addr::UNSPECIFIED.into(), |addr| addr.ip()))
    }

    /// Logs a rejection, throttled.
    pub(super) fn log_rejection(&self, status: &Status, log_throttle: &LogThrottle) {
        let Some(suppressed_count) = log_throttle.should_log(self.peer.addr, status.message()) else { return };
        let peer_address = self.peer.addr.map(|addr| addr.to_string());
        let node = self.peer.caller.as_ref().map(|caller| caller.node_id.as_str());
        tracing::warn!(
            path = self.path,
            from = peer_address,
            node,
            reason = status.message(),
            unsaid = suppressed_count,
            "refused a request"
        );
    }

    /// The value of [`CALLER`] for the manager to which the request is forwarded.
    ///
    /// # Errors
    /// If the caller cannot be written in a header.
    pub(super) fn encode_caller_header(&self) -> Result<HeaderValue, Status> {
        let text = match &self.caller {
            None => ANONYMOUS.to_owned(),
            Some(caller) => {
                let addr = caller.addr.map_or_else(|| ANONYMOUS.to_owned(), |addr| addr.to_string());
                format!("{} {} {} {addr}", caller.node_id, i32::from(caller.role), caller.cluster_id)
            }
        };
        HeaderValue::try_from(text).map_err(|error| Status::internal(error.to_string()))
    }
}

fn is_worker(caller: &Caller, view: &View) -> bool {
    view.nodes().get(caller.node_id.as_str()).is_some_and(|node| node.role == NodeRole::Worker)
}

/// Whether a node was definitely demoted. That holds if another manager is the leader, and neither the store nor the Raft membership lists
/// the node as a manager. A member learns of a membership change before it is committed.
///
/// Without a live leader this member's state may be stale, and the caller may have been promoted and elected since. Raft requires accepting
/// a leader outside one's own configuration (Ongaro, Consensus: Bridging Theory and Practice, 4.1).
fn has_left_raft(caller: &Caller, view: &View, raft: &RaftNode) -> bool {
    let has_other_leader = raft.live_leader().is_some_and(|leader| caller.node_id != leader.node_id);
    has_other_leader && is_worker(caller, view) && raft.members().iter().all(|member| caller.node_id != member.node_id)
}

fn parse_caller_header(value: &HeaderValue) -> Result<Option<Caller>, Status> {
    let malformed_error = || Status::invalid_argument("malformed caller header in a forwarded request");
    let text = value.to_str().map_err(|_| malformed_error())?;
    if text == ANONYMOUS {
        return Ok(None);
    }
    let fields: Vec<&str> = text.split(' ').collect();
    let [node_id, role, cluster_id, addr] = fields.as_slice() else { return Err(malformed_error()) };
    let role = role.parse().ok().and_then(|role: i32| NodeRole::try_from(role).ok()).ok_or_else(malformed_error)?;
    let addr = if *addr == ANONYMOUS { None } else { Some(addr.parse().map_err(|_| malformed_error())?) };
    Ok(Some(Caller { node_id: (*node_id).into(), role, cluster_id: (*cluster_id).to_owned(), addr }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(caller: Option<Caller>) -> IncomingCall {
        let peer = Peer::default();
        let (path, handled_by, access) = ("/skep.v1.Control/ListNodes".into(), HandledBy::Leader, Access::Manager);
        IncomingCall { path, handled_by, caller, passed_on: false, access, peer }
    }

    #[test]
    fn forwarded_caller_header_round_trips() {
        let caller = Caller {
            node_id: "n".into(),
            role: NodeRole::Manager,
            cluster_id: "c".into(),
            addr: Some(([10, 0, 0, 1], 5).into()),
        };
        let local = Caller { addr: None, ..caller.clone() };
        for caller in [Some(caller), Some(local), None] {
            assert_eq!(parse_caller_header(&call(caller.clone()).encode_caller_header().unwrap()).unwrap(), caller);
        }
        for bad in ["", "n 1 c", "n 9 c -", "n x c -", "n 1 c nowhere"] {
            assert!(parse_caller_header(&HeaderValue::from_static(bad)).is_err(), "{bad}");
        }
    }

    #[test]
    fn node_missing_from_store_is_denied_despite_manager_certificate() {
        let manager =
            |id: &str| Some(Caller { node_id: id.into(), role: NodeRole::Manager, cluster_id: "c".into(), addr: None });
        let node = skep_cluster_model::Node { id: "n".into(), role: NodeRole::Manager, ..Default::default() };
        let actions = vec![skep_cluster_store::create(node)];
        let mut view = View::default();
        view.apply_transaction(&skep_cluster_api::StoreTransaction { actions, time_ns: 1, ..Default::default() }, 1)
            .unwrap();
        let call_from = |peer: &str, caller: &str| IncomingCall {
            peer: Peer { caller: manager(peer), ..Peer::default() },
            passed_on: peer != caller,
            ..call(manager(caller))
        };
        assert!(call_from("n", "n").authorize_by_current_role(&view).is_ok());
        for (peer, caller) in [("gone", "gone"), ("n", "gone"), ("gone", "n")] {
            let refused = call_from(peer, caller).authorize_by_current_role(&view).unwrap_err();
            assert_eq!(refused.code(), Code::PermissionDenied);
            assert!(refused.message().starts_with("node gone was removed from the swarm: run"), "{refused}");
        }
    }
}
