//! Conversions between the protobuf types (gRPC and Raft log) and the model. Missing fields are handled only here: they
//! get their defaults.

use skep_cluster_api::{self as api, service_spec};

use super::task_reason::TaskDetails;
use super::{
    Attachment, Blob, Cluster, Endpoint, EndpointSpec, Mode, Network, NetworkAttachment, NetworkAttachmentSpec,
    NetworkSpec, Node, NodeAttachment, NodeSpec, NodeStatus, PortConfig, PortStatus, ResourceRequirements,
    RestartPolicy, Schedule, Service, ServiceSpec, Task, TaskCause, TaskReason, TaskSpec, TaskStatus, UpdateConfig,
    UpdateStatus, VirtualIp,
};
use crate::migrate::views;
use crate::previous_release;

/// Generates conversions between a model type and its protobuf message. `plain` fields use `into()`, a `part` is a
/// message that the model requires, a `kind` is an enum, and `maybe` and `many` are optional and repeated messages.
/// The model lacks the `unused` fields, which only older releases have stored.
/// `read` changes the message before it becomes the model, and `write` after the model has become the message.
macro_rules! mirror {
    ($name:ident {
        plain: [$($plain:ident)*] $(, part: [$($part:ident)*])? $(, kind: [$($kind:ident)*])?
        $(, maybe: [$($maybe:ident)*])? $(, many: [$($many:ident)*])? $(, unused: [$($unused:ident)*])? $(, read: $read:path)? $(, write: $write:path)?
    }) => {
        impl From<api::$name> for $name {
            fn from(source: api::$name) -> Self {
                $(let source = changed(source, $read);)?
                $($(let $kind = source.$kind();)*)?
                Self {
                    $($plain: source.$plain.into(),)*
                    $($($part: source.$part.unwrap_or_default().into(),)*)?
                    $($($kind,)*)?
                    $($($maybe: source.$maybe.map(Into::into),)*)?
                    $($($many: source.$many.into_iter().map(Into::into).collect(),)*)?
                }
            }
        }

        impl $name {
            fn into_message(self) -> api::$name {
                api::$name {
                    $($plain: self.$plain.into(),)*
                    $($($part: Some(self.$part.into()),)*)?
                    $($($kind: self.$kind.into(),)*)?
                    $($($maybe: self.$maybe.map(Into::into),)*)?
                    $($($many: self.$many.into_iter().map(Into::into).collect(),)*)?
                    $($($unused: Default::default(),)*)?
                }
            }
        }

        impl From<$name> for api::$name {
            fn from(source: $name) -> Self {
                let message = source.into_message();
                $(let message = changed(message, $write);)?
                message
            }
        }
    };
}

fn changed<T>(mut message: T, change: impl FnOnce(&mut T)) -> T {
    change(&mut message);
    message
}

mod assignments;
mod logs;
mod proxy;
mod stored;
mod tunnels;

mirror! { NodeSpec { plain: [], part: [annotations], kind: [desired_role availability drain_mode] } }
mirror! { NodeAttachment { plain: [network_id address] } }
mirror! { Node {
    plain: [id data_path_addr],
    part: [meta spec status],
    kind: [role],
    maybe: [description manager_status authority network_report],
    many: [attachments]
}}

mirror! { RestartPolicy { plain: [delay_ns max_attempts window_ns delay_max_ns], kind: [condition] } }
mirror! { ResourceRequirements { plain: [limit_pids swap_bytes memory_swappiness], part: [limits reservations] } }
mirror! { NetworkAttachmentSpec { plain: [target aliases driver_opts virtual_address] } }
mirror! { TaskSpec {
    plain: [force_update single stop_drain_ns],
    part: [container resources placement],
    maybe: [restart log_driver],
    many: [networks]
}}
mirror! { UpdateConfig {
    plain: [parallelism delay_ns monitor_ns max_failure_ratio progress_deadline_ns canary max_unavailable has_no_order],
    kind: [failure_action order]
}}
mirror! { PortConfig { plain: [name target_port published_port masquerade host_ip], kind: [protocol publish_mode] } }
mirror! { EndpointSpec { plain: [idle_timeout_ns], kind: [mode balance], many: [ports] } }
mirror! { VirtualIp { plain: [network_id address] } }
mirror! { Endpoint { plain: [route_ports], kind: [mode], many: [ports virtual_ips] } }
mirror! { UpdateStatus {
    plain: [started_at_ns completed_at_ns message since_version promoted],
    part: [details],
    kind: [state],
    read: views::read_update_status
}}
mirror! { Schedule { plain: [cron time_zone history], kind: [overlap] } }
mirror! { Service {
    plain: [id spec_version previous_spec_version pending_delete allocation_error volume_nodes volume_order
        no_default_volume_affinity image_volumes host_names],
    part: [meta spec],
    maybe: [previous_spec endpoint update_status job_status autoscale rebalance],
    unused: [default_volume_affinity pinned_by_operation]
}}

mirror! { PortStatus { plain: [], many: [ports] } }
mirror! { TaskStatus {
    plain: [timestamp_ns message err applied_at_ns running_at_ns draining single_since],
    part: [details],
    kind: [state],
    maybe: [container port_status]
}}
mirror! { NetworkAttachment { plain: [network_id address aliases] } }
mirror! { Task {
    plain: [
        id spec_version service_id slot node_id restarts_ns not_before_ns waiting_since_ns created_at_version failures
        job_iteration preferred_node waits_for waits_out single_since is_disposable image_volumes host_name awaited_ports
    ],
    part: [meta spec annotations service_annotations status endpoint],
    kind: [desired_state],
    maybe: [assigned_resources default_log_driver],
    many: [networks],
    unused: [volume_warning],
    read: views::read_task,
    write: previous_release::add_task_labels
}}

mirror! { NetworkSpec { plain: [driver driver_options internal attachable ingress ipam config_from ipv6_subnet], part: [annotations] } }
mirror! { Network { plain: [id ipam vni pending_delete allocation_error is_encrypted_by_swarm], part: [meta spec] } }
mirror! { Blob { plain: [id template_driver versions version on_change], part: [meta annotations], kind: [kind] } }
mirror! { Attachment {
    plain: [id network_id node_id container_id container_name aliases address allocation_error resting],
    part: [meta]
}}

impl From<api::NodeStatus> for NodeStatus {
    fn from(proto: api::NodeStatus) -> Self {
        let condition = match proto.condition {
            Some(_) => proto.condition(),
            None => views::node_condition(&proto.message),
        };
        Self { state: proto.state(), message: proto.message, addr: proto.addr, since_ns: proto.since_ns, condition }
    }
}

impl From<NodeStatus> for api::NodeStatus {
    fn from(NodeStatus { state, message, addr, since_ns, condition }: NodeStatus) -> Self {
        Self { state: state.into(), message, addr, since_ns, condition: Some(condition.into()) }
    }
}

impl From<api::TaskDetails> for TaskDetails {
    fn from(proto: api::TaskDetails) -> Self {
        let to_reason = |name: Option<String>| name.as_deref().map(TaskReason::from_name);
        Self {
            error: to_reason(proto.error_reason).map(|reason| TaskCause { reason, volume: proto.error_volume }),
            waits_for: to_reason(proto.waits_for_reason),
            waits_out: to_reason(proto.waits_out_reason),
            expected_data: proto.expected_data,
            blob_versions: proto.blob_versions,
            blob_versions_at_ns: proto.blob_versions_at_ns,
            applied_limits: proto.applied_limits,
        }
    }
}

impl From<TaskDetails> for api::TaskDetails {
    fn from(details: TaskDetails) -> Self {
        let to_name = |reason: TaskReason| reason.name().to_owned();
        Self {
            error_reason: details.error.as_ref().map(|cause| to_name(cause.reason)),
            error_volume: details.error.map(|cause| cause.volume).unwrap_or_default(),
            waits_for_reason: details.waits_for.map(to_name),
            waits_out_reason: details.waits_out.map(to_name),
            expected_data: details.expected_data,
            blob_versions: details.blob_versions,
            blob_versions_at_ns: details.blob_versions_at_ns,
            applied_limits: details.applied_limits,
        }
    }
}

impl From<api::Cluster> for Cluster {
    fn from(proto: api::Cluster) -> Self {
        Self {
            id: proto.id.into(),
            meta: proto.meta.unwrap_or_default(),
            spec: proto.spec.unwrap_or_default(),
            root_ca: proto.root_ca,
            default_address_pool: proto.default_address_pool,
            subnet_size: proto.subnet_size,
            data_path_port: proto.data_path_port,
            blacklisted_nodes: proto.blacklisted_nodes.into_iter().map(|(id, expiry)| (id.into(), expiry)).collect(),
            removed_raft_ids: proto.removed_raft_ids,
            unlock_key: proto.unlock_key,
            unlock_version: proto.unlock_version,
            longest_cert_expiry_ns: proto.longest_cert_expiry_ns,
            limited_tokens: proto.limited_tokens,
            level: proto.level,
            network_keys: proto.network_keys,
            backup_targets: proto.backup_targets,
        }
    }
}

impl From<Cluster> for api::Cluster {
    fn from(cluster: Cluster) -> Self {
        Self {
            id: cluster.id.into(),
            meta: Some(cluster.meta),
            spec: Some(cluster.spec),
            root_ca: cluster.root_ca,
            default_address_pool: cluster.default_address_pool,
            subnet_size: cluster.subnet_size,
            data_path_port: cluster.data_path_port,
            blacklisted_nodes: cluster.blacklisted_nodes.into_iter().map(|(id, expiry)| (id.into(), expiry)).collect(),
            removed_raft_ids: cluster.removed_raft_ids,
            unlock_key: cluster.unlock_key,
            unlock_version: cluster.unlock_version,
            longest_cert_expiry_ns: cluster.longest_cert_expiry_ns,
            limited_tokens: cluster.limited_tokens,
            level: cluster.level,
            network_keys: cluster.network_keys,
            backup_targets: cluster.backup_targets,
        }
    }
}

impl From<api::ServiceSpec> for ServiceSpec {
    fn from(proto: api::ServiceSpec) -> Self {
        Self {
            annotations: proto.annotations.unwrap_or_default(),
            task: proto.task.unwrap_or_default().into(),
            mode: match proto.mode {
                Some(service_spec::Mode::Global(_)) => Mode::Global,
                Some(service_spec::Mode::Replicated(mode)) => Mode::Replicated(mode.replicas),
                Some(service_spec::Mode::ReplicatedJob(job)) => Mode::ReplicatedJob(job),
                Some(service_spec::Mode::GlobalJob(_)) => Mode::GlobalJob,
                None => Mode::default(),
            },
            update: proto.update.map(Into::into),
            rollback: proto.rollback.map(Into::into),
            schedule: proto.schedule.map(Into::into),
            endpoint: proto.endpoint.unwrap_or_default().into(),
            autoscale: proto.autoscale,
            rebalance: proto.rebalance,
            rebalance_parallelism: proto.rebalance_parallelism,
            after: proto.after,
            volume_affinity: proto.volume_affinity,
            request_form: proto.request_form,
            no_volume_affinity: proto.no_volume_affinity,
            no_single: proto.no_single,
            move_volumes_on_drain: proto.move_volumes_on_drain,
            backups: proto.backups,
            routes: proto.routes,
        }
    }
}

impl From<ServiceSpec> for api::ServiceSpec {
    fn from(spec: ServiceSpec) -> Self {
        Self {
            annotations: Some(spec.annotations),
            task: Some(spec.task.into()),
            mode: Some(match spec.mode {
                Mode::Global => service_spec::Mode::Global(api::GlobalService {}),
                Mode::Replicated(replicas) => service_spec::Mode::Replicated(api::ReplicatedService { replicas }),
                Mode::ReplicatedJob(job) => service_spec::Mode::ReplicatedJob(job),
                Mode::GlobalJob => service_spec::Mode::GlobalJob(api::GlobalJob {}),
            }),
            update: spec.update.map(Into::into),
            rollback: spec.rollback.map(Into::into),
            schedule: spec.schedule.map(Into::into),
            endpoint: Some(spec.endpoint.into()),
            autoscale: spec.autoscale,
            rebalance: spec.rebalance,
            rebalance_parallelism: spec.rebalance_parallelism,
            after: spec.after,
            volume_affinity: spec.volume_affinity,
            request_form: spec.request_form,
            no_volume_affinity: spec.no_volume_affinity,
            no_single: spec.no_single,
            move_volumes_on_drain: spec.move_volumes_on_drain,
            backups: spec.backups,
            routes: spec.routes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts that a protobuf message round-trips through the model. Missing fields would come back as their defaults.
    fn check<M: From<W>, W: From<M> + Clone + PartialEq + std::fmt::Debug>(written: W) {
        assert_eq!(W::from(M::from(written.clone())), written);
    }

    #[test]
    fn protobuf_objects_round_trip_through_the_model() {
        let annotations = Some(api::Annotations { name: "web".into(), labels: [("a".into(), "b".into())].into() });
        let meta = Some(api::Meta { version: 3, created_at_ns: 4, updated_at_ns: 5 });
        let mut port =
            api::PortConfig { name: "p".into(), target_port: 80, published_port: 8080, ..Default::default() };
        port.set_protocol(api::PortProtocol::Udp);
        port.set_publish_mode(api::PublishMode::Host);
        let mut endpoint = api::Endpoint { ports: vec![port.clone()], ..Default::default() };
        endpoint.virtual_ips = vec![api::VirtualIp { network_id: "n".into(), address: "10.0.0.2/24".into() }];
        endpoint.set_mode(api::EndpointMode::Dnsrr);
        endpoint.route_ports = vec![api::RoutePort { port: 80, route: "a.localhost".into(), is_public: true }];
        let spec = api::TaskSpec {
            container: Some(api::ContainerSpec { image: "i".into(), ..Default::default() }),
            resources: Some(api::ResourceRequirements {
                limits: Some(api::Resources { nano_cpus: 1, ..Default::default() }),
                reservations: Some(api::Resources { memory_bytes: 2, ..Default::default() }),
                limit_pids: 3,
                swap_bytes: Some(4),
                memory_swappiness: Some(0),
            }),
            restart: Some(api::RestartPolicy {
                condition: 2,
                delay_ns: Some(0),
                max_attempts: 4,
                window_ns: 5,
                delay_max_ns: Some(6),
            }),
            placement: Some(api::Placement { constraints: vec!["node.id==a".into()], ..Default::default() }),
            networks: vec![api::NetworkAttachmentSpec { target: "n".into(), ..Default::default() }],
            log_driver: Some(api::LogDriver { name: "none".into(), ..Default::default() }),
            force_update: 7,
            single: true,
            stop_drain_ns: Some(6),
        };
        let status = api::TaskStatus {
            state: api::TaskState::Running.into(),
            timestamp_ns: 1,
            message: "m".into(),
            err: "e".into(),
            container: Some(api::ContainerStatus {
                container_id: "c".into(),
                pid: 2,
                exit_code: 3,
                oom_killed: true,
                health: 2,
                data: Some(api::MountedData { local: vec!["/data".into()], ..Default::default() }),
            }),
            port_status: Some(api::PortStatus { ports: vec![port.clone()] }),
            applied_at_ns: 4,
            running_at_ns: 5,
            draining: true,
            single_since: 6,
            details: Some(api::TaskDetails { applied_limits: "l".into(), ..Default::default() }),
        };
        check::<Task, _>(api::Task {
            id: "t".into(),
            meta,
            spec: Some(spec.clone()),
            spec_version: 2,
            service_id: "s".into(),
            slot: 1,
            node_id: "n".into(),
            annotations: annotations.clone(),
            service_annotations: annotations.clone(),
            status: Some(status),
            desired_state: api::TaskState::Shutdown.into(),
            networks: vec![api::NetworkAttachment { network_id: "n".into(), ..Default::default() }],
            endpoint: Some(endpoint.clone()),
            restarts_ns: vec![1, 2],
            not_before_ns: 9,
            assigned_resources: Some(api::Resources { generic: [("GPU".into(), 1)].into(), ..Default::default() }),
            waiting_since_ns: 10,
            created_at_version: 11,
            failures: 12,
            job_iteration: Some(0),
            preferred_node: "p".into(),
            waits_for: "service db".into(),
            volume_warning: String::new(),
            is_disposable: true,
            image_volumes: vec!["/data".into()],
            host_name: "db-1".into(),
            awaited_ports: vec![80],
            waits_out: "node a".into(),
            single_since: 13,
            default_log_driver: Some(api::LogDriver { name: "local".into(), ..Default::default() }),
        });
        let update = api::UpdateConfig { parallelism: 2, failure_action: 1, order: 1, ..Default::default() };
        let service_spec = api::ServiceSpec {
            annotations: annotations.clone(),
            task: Some(spec),
            mode: Some(service_spec::Mode::ReplicatedJob(api::ReplicatedJob {
                max_concurrent: 2,
                total_completions: 3,
            })),
            update: Some(update),
            rollback: None,
            endpoint: Some(api::EndpointSpec { mode: 1, ports: vec![port], balance: 2, idle_timeout_ns: 3 }),
            schedule: Some(api::Schedule {
                cron: "@daily".into(),
                time_zone: "UTC".into(),
                overlap: 2,
                history: Some(0),
            }),
            autoscale: Some(api::Autoscale { min_replicas: 1, max_replicas: 2, cpu_percent: 3, memory_percent: 4 }),
            rebalance: true,
            rebalance_parallelism: 4,
            after: vec![api::Dependency { service: "db".into(), condition: 1 }],
            no_volume_affinity: true,
            no_single: true,
            move_volumes_on_drain: true,
            backups: vec![api::BackupPolicy::default()],
            routes: vec!["shop.example.com:80".into()],
            volume_affinity: true,
            request_form: "{}".into(),
        };
        check::<Service, _>(api::Service {
            id: "s".into(),
            meta,
            spec: Some(service_spec.clone()),
            spec_version: 1,
            previous_spec: Some(service_spec),
            previous_spec_version: 2,
            endpoint: Some(endpoint),
            update_status: Some(api::UpdateStatus {
                state: 7,
                message: "m".into(),
                promoted: true,
                details: Some(api::UpdateDetails { starts_first: true, ..Default::default() }),
                ..Default::default()
            }),
            pending_delete: true,
            allocation_error: "full".into(),
            job_status: Some(api::JobStatus {
                iteration: 1,
                last_execution_ns: 2,
                next_execution_ns: 3,
                completions: 4,
            }),
            autoscale: Some(api::AutoscaleStatus { replicas: 2, ..Default::default() }),
            rebalance: Some(api::Rebalance { moved: 3, ..Default::default() }),
            default_volume_affinity: false,
            pinned_by_operation: false,
            no_default_volume_affinity: true,
            image_volumes: vec!["/data".into()],
            host_names: [(1, "db-1".into())].into(),
            volume_nodes: [(1, "n".into())].into(),
            volume_order: vec![2, 1],
        });
        check::<Node, _>(api::Node {
            id: "n".into(),
            meta,
            spec: Some(api::NodeSpec {
                annotations: annotations.clone(),
                desired_role: 1,
                availability: 2,
                drain_mode: 1,
            }),
            description: Some(api::NodeDescription { hostname: "h".into(), ..Default::default() }),
            status: Some(api::NodeStatus {
                state: 2,
                message: "m".into(),
                addr: "a".into(),
                since_ns: 4,
                condition: Some(1),
            }),
            role: 1,
            manager_status: Some(api::ManagerStatus { raft_id: 7, ..Default::default() }),
            attachments: vec![api::NodeAttachment { network_id: "n".into(), address: "10.0.0.3/24".into() }],
            data_path_addr: "10.1.1.1".into(),
            authority: Some(api::NodeAuthority { signer: "d".into(), trusted: vec!["d".into()] }),
            network_report: Some(api::NetworkReport {
                listened: vec![api::ListenedPort { protocol: 1, port: 53 }],
                failures: [("n".into(), "no VXLAN".into())].into(),
                proxy_error: "port in use".into(),
                esp_probe: Some(String::new()),
            }),
        });
        check::<Network, _>(api::Network {
            id: "n".into(),
            meta,
            spec: Some(api::NetworkSpec { annotations, ingress: true, attachable: true, ..Default::default() }),
            ipam: vec![api::IpamConfig { subnet: "10.0.0.0/24".into(), ..Default::default() }],
            vni: 4097,
            pending_delete: true,
            allocation_error: "none".into(),
            is_encrypted_by_swarm: true,
        });
        check::<Cluster, _>(api::Cluster {
            id: "c".into(),
            meta,
            spec: Some(api::ClusterSpec { task_history_limit: Some(0), ..Default::default() }),
            root_ca: Some(api::RootCa { cert_digest: "d".into(), ..Default::default() }),
            default_address_pool: vec!["10.0.0.0/8".into()],
            subnet_size: 24,
            data_path_port: 4789,
            blacklisted_nodes: [("n".into(), 5)].into(),
            removed_raft_ids: vec![1],
            unlock_key: "k".into(),
            unlock_version: 2,
            longest_cert_expiry_ns: 7,
            limited_tokens: vec![api::LimitedToken { id: "t".into(), uses_left: Some(1), ..Default::default() }],
            level: 1,
            backup_targets: vec![api::BackupTarget::default()],
            network_keys: vec![api::NetworkKey { number: 1, secret: "s".into(), made_at_ns: 3 }],
        });
        check::<Attachment, _>(api::Attachment {
            resting: true,
            id: "a".into(),
            meta,
            network_id: "n".into(),
            node_id: "m".into(),
            container_id: "c".into(),
            container_name: "web".into(),
            aliases: vec!["w".into()],
            address: "10.0.0.4/24".into(),
            allocation_error: "e".into(),
        });
    }
}
