//! The authorization table: which role may call which gRPC method, and which manager handles it. Methods that are not
//! listed are denied.

use skep_cluster_api::NodeRole;

/// The callers that are authorized for a gRPC method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Any caller, including a node without a certificate.
    Anyone,
    /// Every node of the swarm.
    Node,
    /// Managers may call the method.
    Manager,
}

/// Which manager handles a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandledBy {
    /// The manager that received the request.
    Here,
    /// The Raft leader handles the gRPC method. Any other manager forwards the request to the leader.
    Leader,
}

/// Whether a client's gRPC request may be sent to another manager if the manager on the client's node cannot serve it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failover {
    /// No other manager serves the request. The user gets the error of the local manager.
    Nobody,
    /// Any manager may serve the request, because the method is read-only.
    AnyManager,
}

/// The access, handler and failover rules for the method at `path` (`/skep.v1.Service/Method`); `None` for an unknown
/// method.
pub fn access_rule_for_method(path: &str) -> Option<(Access, HandledBy, Failover)> {
    let (service, method) = path.strip_prefix("/skep.v1.")?.split_once('/')?;
    Some(match (service, method) {
        ("Ca", "GetRootCa") => (Access::Anyone, HandledBy::Here, Failover::Nobody),
        ("Ca", "IssueCertificate") => (Access::Anyone, HandledBy::Leader, Failover::Nobody),
        (
            "Dispatcher",
            "Session" | "Heartbeat" | "Assignments" | "UpdateTaskStatus" | "Applied" | "Drained" | "TellUsage"
            | "SignOff",
        )
        | ("ReleaseControl", "ListReleaseImages")
        | ("Connectivity", "ProbeCaller")
        | ("LogBroker", "ListenSubscriptions" | "PublishLogs" | "ServeTunnel")
        | ("Control", "CreateAttachment" | "UpdateAttachment" | "RemoveAttachment") => {
            (Access::Node, HandledBy::Leader, Failover::Nobody)
        }
        ("Raft", "AppendEntries" | "Vote" | "PreVote" | "InstallSnapshot") => {
            (Access::Manager, HandledBy::Here, Failover::Nobody)
        }
        ("Images", "Tell" | "Seek" | "Authorize") => (Access::Node, HandledBy::Leader, Failover::Nobody),
        // Image layer and volume transfers are served by every node, including workers, on a different port from the managers' API.
        ("Layers", "Fetch") | ("NodeVolumes", "Transfer") => (Access::Node, HandledBy::Here, Failover::Nobody),
        ("Moves", "TellAddress")
        | ("NodeVolumes", "RunStep" | "Maintain" | "ReportVolumes")
        | ("Upgrade", "GetBinary" | "InstallBinary" | "RestartAgent") => {
            (Access::Manager, HandledBy::Here, Failover::Nobody)
        }
        ("RaftMembership", "TakeOver" | "Position" | "Reach") => (Access::Manager, HandledBy::Here, Failover::Nobody),
        (
            "Control",
            "GetCluster" | "GetUnlockKey" | "GetNode" | "GetService" | "GetTask" | "GetNetwork" | "GetBlob",
        )
        | ("AlertControl", "GetAlertConfig")
        | ("RouteSettings", "GetProxyOptions")
        | ("Routes", "ListRoutes" | "ListRefusedPorts")
        | ("ReleaseControl", "GetRelease" | "ListReleases" | "ListExternalVolumes")
        | ("StatusControl", "GetStatus")
        | ("Control", "ListNodes" | "ListServices" | "ListTasks" | "ListNetworks" | "ListBlobs" | "ServiceLogs") => {
            (Access::Manager, HandledBy::Leader, Failover::AnyManager)
        }
        ("RaftMembership", "JoinRaft" | "LeaveRaft")
        | ("Images", "List")
        | ("Control", "UpdateCluster" | "CreateJoinToken" | "RemoveJoinToken" | "UpdateNode" | "RemoveNode")
        | ("Control", "CreateService" | "UpdateService" | "RemoveService" | "RebalanceService" | "TryChanges")
        | (
            "Control",
            "CreateNetwork" | "RemoveNetwork" | "CreateBlob" | "UpdateBlob" | "RollBackBlob" | "RemoveBlob",
        )
        | ("Control", "WatchService" | "WatchSwarm" | "WatchEvents" | "WatchUsage" | "SaveSnapshot" | "OpenTunnel")
        | ("VolumeControl", "ListVolumes" | "StartOperation" | "GetOperation" | "CancelOperation")
        | (
            "VolumeControl",
            "PutBackupTarget" | "RemoveBackupTarget" | "CheckVolumes" | "UseExisting" | "AssignVolumes",
        )
        | ("BackupControl", "ListCatalog" | "StartRestore" | "StartCheck" | "StartVerification")
        | ("BackupControl", "DescribeOperation" | "RemoveSnapshots" | "ResumeBackups" | "AcceptLoss")
        | ("ReleaseControl", "StartRelease" | "TryRelease" | "RemoveReleases" | "CheckServices")
        | ("RouteSettings", "UpdateProxyOptions" | "SetEncryption")
        | ("AlertControl", "CreateAlertTarget" | "RemoveAlertTarget" | "ResumeAlertTarget" | "TestAlertTarget")
        | ("AlertControl", "CreateAlertSilence" | "RemoveAlertSilence" | "UpdateAlertSettings" | "UpdateAlertKind")
        | ("TraefikImport", "GetRouteContext" | "SetTraefikConfig")
        | ("Routes", "GetRouteCa" | "RetryCertificate" | "AcceptRoute")
        | ("RouteKeys", "ListRouteKeys" | "RenewRouteKey" | "RevokeRouteKey" | "WaitForProxies")
        | ("RouteKeys", "RotateRouteCa" | "ImportCertificate" | "DeactivateAcmeAccount") => {
            (Access::Manager, HandledBy::Leader, Failover::Nobody)
        }
        _ => return None,
    })
}

/// Whether the method at `path` may fail over to another manager.
pub fn allows_failover(path: &str) -> bool {
    matches!(access_rule_for_method(path), Some((_, _, Failover::AnyManager)))
}

/// Whether a node with `role` (`None`: no certificate) is authorized.
pub fn role_has_access(access: Access, role: Option<NodeRole>) -> bool {
    match access {
        Access::Anyone => true,
        Access::Node => role.is_some(),
        Access::Manager => role == Some(NodeRole::Manager),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_grpc_method_has_an_access_rule_except_those_of_the_local_service() {
        let files = std::fs::read_dir("../proto").unwrap().map(|entry| entry.unwrap().path());
        let descriptors = protox::compile(files, ["../proto"]).unwrap();
        let mut methods = 0;
        for service in descriptors.file.iter().flat_map(|file| &file.service) {
            assert_eq!(access_rule_for_method(&format!("/skep.v1.{}/Unlisted", service.name())), None);
            for method in &service.method {
                let path = format!("/skep.v1.{}/{}", service.name(), method.name());
                // The `Local` service is served only on the node's unix socket.
                assert_eq!(access_rule_for_method(&path).is_some(), service.name() != "Local", "{path}");
                methods += 1;
            }
        }
        assert!(methods > 30);
        assert_eq!(access_rule_for_method("/grpc.health.v1.Health/Check"), None);
    }

    #[test]
    fn manager_failover_is_allowed_for_list_nodes_but_not_for_remove_node() {
        assert!(allows_failover("/skep.v1.Control/ListNodes"));
        assert!(!allows_failover("/skep.v1.Control/RemoveNode") && !allows_failover("/skep.v1.Control/GetOrCreate"));
    }

    #[test]
    fn grpc_methods_need_certificate_and_role_except_for_bootstrap() {
        let open = |path| role_has_access(access_rule_for_method(path).unwrap().0, None);
        assert!(open("/skep.v1.Ca/GetRootCa") && open("/skep.v1.Ca/IssueCertificate"));
        assert!(!open("/skep.v1.Dispatcher/Session") && !open("/skep.v1.Control/ListNodes"));
        assert!(!open("/skep.v1.Raft/Vote") && !open("/skep.v1.RaftMembership/JoinRaft"));
        let worker = |path| role_has_access(access_rule_for_method(path).unwrap().0, Some(NodeRole::Worker));
        assert!(worker("/skep.v1.Dispatcher/Session") && worker("/skep.v1.LogBroker/PublishLogs"));
        assert!(worker("/skep.v1.LogBroker/ServeTunnel") && !worker("/skep.v1.Control/OpenTunnel"));
        assert!(!worker("/skep.v1.Routes/ListRoutes") && !worker("/skep.v1.Routes/RetryCertificate"));
        assert!(!worker("/skep.v1.BackupControl/StartVerification") && !worker("/skep.v1.RouteKeys/RotateRouteCa"));
        assert!(worker("/skep.v1.ReleaseControl/ListReleaseImages") && !worker("/skep.v1.ReleaseControl/GetRelease"));
        assert!(!worker("/skep.v1.Raft/Vote") && !worker("/skep.v1.Control/GetCluster"));
        assert!(!worker("/skep.v1.RaftMembership/JoinRaft") && !worker("/skep.v1.RaftMembership/TakeOver"));
    }
}
