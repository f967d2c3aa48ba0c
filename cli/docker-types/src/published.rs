//! Checks the request types against the fields in Docker's API reference: version 1.55, plus `MacAddress` and
//! `KernelMemoryTCP` from older ones. A field in neither list would be silently ignored, or rejected by accident.

use serde::de::value::Error;
use serde::de::{Error as _, Visitor};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};

use skep_test_support::docker_fields::HOST_CONFIG;

use super::{blob, create, exec, mount, network, node, privileges, service, swarm, volume};

/// Fields in Docker's API reference that no request type has, each with the reason.
const NOT_READ: [(&str, &str, &str); 2] = [
    ("POST /containers/{id}/update", "Init", "Docker also ignores this field in an update"),
    ("POST /volumes/create", "ClusterVolumeSpec", "Container Storage Interface volumes are not supported"),
];

/// One Docker API request object to check: its name, the field names that skep parses, and the field names in Docker's API reference.
type Body = (&'static str, Vec<String>, &'static str);

/// A deserializer that captures a type's field names.
struct FieldNameProbe;

impl<'de> Deserializer<'de> for FieldNameProbe {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom(""))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        field_names: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Error> {
        Err(Error::custom(field_names.join(" ")))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

fn field_names<T>(deserialize: impl FnOnce(FieldNameProbe) -> Result<T, Error>) -> Vec<String> {
    let joined_names = deserialize(FieldNameProbe).err().map(|names| names.to_string()).unwrap_or_default();
    joined_names.split_whitespace().map(str::to_owned).collect()
}

#[test]
fn every_documented_api_request_field_is_parsed_or_explicitly_excluded() {
    for (body_name, known_fields, documented_fields) in
        [container_request_fields(), exec_volume_network_fields(), swarm_request_fields(), service_request_fields()]
            .concat()
    {
        assert!(!known_fields.is_empty(), "{body_name}");
        for name in documented_fields.split_whitespace() {
            let is_known = known_fields.iter().any(|field| field.eq_ignore_ascii_case(name));
            let is_field_excluded =
                NOT_READ.iter().any(|(excluded_body, field, _)| (*excluded_body, *field) == (body_name, name));
            assert!(is_known != is_field_excluded, "{body_name}: {name}");
        }
    }
}

fn container_request_fields() -> Vec<Body> {
    vec![
        (
            "POST /containers/create",
            [field_names(create::CreateRequest::deserialize), field_names(create::Config::deserialize)].concat(),
            "Hostname Domainname User AttachStdin AttachStdout AttachStderr ExposedPorts Tty OpenStdin StdinOnce \
             Env Cmd Healthcheck ArgsEscaped Image Volumes WorkingDir Entrypoint NetworkDisabled MacAddress \
             OnBuild Labels StopSignal StopTimeout Shell HostConfig NetworkingConfig",
        ),
        (
            "HostConfig",
            [field_names(create::HostConfig::deserialize), field_names(create::Resources::deserialize)].concat(),
            HOST_CONFIG,
        ),
        (
            "POST /containers/{id}/update",
            [field_names(create::UpdateRequest::deserialize), field_names(create::Resources::deserialize)].concat(),
            "CpuShares Memory CgroupParent BlkioWeight BlkioWeightDevice BlkioDeviceReadBps BlkioDeviceWriteBps \
             BlkioDeviceReadIOps BlkioDeviceWriteIOps CpuPeriod CpuQuota CpuRealtimePeriod CpuRealtimeRuntime \
             CpusetCpus CpusetMems Devices DeviceCgroupRules DeviceRequests KernelMemoryTCP MemoryReservation \
             MemorySwap MemorySwappiness NanoCpus OomKillDisable Init PidsLimit Ulimits CpuCount CpuPercent \
             IOMaximumIOps IOMaximumBandwidth RestartPolicy",
        ),
        (
            "HealthConfig",
            field_names(create::HealthConfig::deserialize),
            "Test Interval Timeout Retries StartPeriod StartInterval",
        ),
        (
            "EndpointSettings",
            field_names(create::EndpointSettings::deserialize),
            "IPAMConfig Links MacAddress Aliases DriverOpts GwPriority NetworkID EndpointID Gateway IPAddress \
             IPPrefixLen IPv6Gateway GlobalIPv6Address GlobalIPv6PrefixLen DNSNames",
        ),
        (
            "EndpointIPAMConfig",
            field_names(create::EndpointAddresses::deserialize),
            "IPv4Address IPv6Address LinkLocalIPs",
        ),
        (
            "DeviceRequest",
            field_names(create::DeviceRequest::deserialize),
            "Driver Count DeviceIDs Capabilities Options",
        ),
        (
            "Mount",
            field_names(mount::Mount::deserialize),
            "Target Source Type ReadOnly Consistency BindOptions VolumeOptions ImageOptions TmpfsOptions",
        ),
        (
            "BindOptions",
            field_names(mount::BindOptions::deserialize),
            "Propagation NonRecursive CreateMountpoint ReadOnlyNonRecursive ReadOnlyForceRecursive",
        ),
        ("VolumeOptions", field_names(mount::VolumeOptions::deserialize), "NoCopy Labels DriverConfig Subpath"),
        ("ImageOptions", field_names(mount::ImageOptions::deserialize), "Subpath"),
        ("TmpfsOptions", field_names(mount::TmpfsOptions::deserialize), "SizeBytes Mode Options"),
    ]
}

fn exec_volume_network_fields() -> Vec<Body> {
    vec![
        (
            "POST /containers/{id}/exec",
            field_names(exec::ExecRequest::deserialize),
            "AttachStdin AttachStdout AttachStderr ConsoleSize DetachKeys Tty Env Cmd Privileged User WorkingDir",
        ),
        ("POST /exec/{id}/start", field_names(exec::StartRequest::deserialize), "Detach Tty ConsoleSize"),
        (
            "POST /volumes/create",
            field_names(volume::CreateRequest::deserialize),
            "Name Driver DriverOpts Labels ClusterVolumeSpec",
        ),
        (
            "POST /networks/create",
            field_names(network::CreateRequest::deserialize),
            "Name Driver Scope Internal Attachable Ingress ConfigOnly ConfigFrom IPAM EnableIPv4 EnableIPv6 \
             Options Labels",
        ),
        ("IPAM", field_names(network::Ipam::deserialize), "Driver Config Options"),
        ("IPAMConfig", field_names(network::IpamConfig::deserialize), "Subnet IPRange Gateway AuxiliaryAddresses"),
        ("POST /networks/{id}/connect", field_names(network::ConnectRequest::deserialize), "Container EndpointConfig"),
        ("POST /networks/{id}/disconnect", field_names(network::DisconnectRequest::deserialize), "Container Force"),
    ]
}

fn swarm_request_fields() -> Vec<Body> {
    vec![
        (
            "POST /swarm/init",
            field_names(swarm::InitRequest::deserialize),
            "ListenAddr AdvertiseAddr DataPathAddr DataPathPort DefaultAddrPool ForceNewCluster SubnetSize Spec",
        ),
        (
            "POST /swarm/join",
            field_names(swarm::JoinRequest::deserialize),
            "ListenAddr AdvertiseAddr DataPathAddr RemoteAddrs JoinToken",
        ),
        (
            "SwarmSpec",
            field_names(swarm::SwarmSpec::deserialize),
            "Name Labels Orchestration Raft Dispatcher CAConfig EncryptionConfig TaskDefaults",
        ),
        (
            "Raft",
            field_names(swarm::Raft::deserialize),
            "SnapshotInterval KeepOldSnapshots LogEntriesForSlowFollowers ElectionTick HeartbeatTick",
        ),
        (
            "CAConfig",
            field_names(swarm::CaConfig::deserialize),
            "NodeCertExpiry ExternalCAs SigningCACert SigningCAKey ForceRotate",
        ),
        ("NodeSpec", field_names(node::NodeSpec::deserialize), "Name Labels Role Availability"),
        ("SecretSpec", field_names(blob::BlobSpec::deserialize), "Name Labels Data Driver Templating"),
        ("ConfigSpec", field_names(blob::BlobSpec::deserialize), "Name Labels Data Templating"),
    ]
}

fn service_request_fields() -> Vec<Body> {
    vec![
        (
            "ServiceSpec",
            field_names(service::ServiceSpec::deserialize),
            "Name Labels TaskTemplate Mode UpdateConfig RollbackConfig Networks EndpointSpec",
        ),
        (
            "TaskSpec",
            field_names(service::TaskSpec::deserialize),
            "PluginSpec ContainerSpec NetworkAttachmentSpec Resources RestartPolicy Placement ForceUpdate Runtime \
             Networks LogDriver",
        ),
        (
            "ContainerSpec",
            field_names(service::ContainerSpec::deserialize),
            "Image Labels Command Args Hostname Env Dir User Groups Privileges TTY OpenStdin ReadOnly Mounts \
             StopSignal StopGracePeriod HealthCheck Hosts DNSConfig Secrets OomScoreAdj Configs Isolation Init \
             Sysctls CapabilityAdd CapabilityDrop Ulimits",
        ),
        (
            "Privileges",
            field_names(privileges::Privileges::deserialize),
            "CredentialSpec SELinuxContext Seccomp AppArmor NoNewPrivileges",
        ),
        ("SELinuxContext", field_names(privileges::SelinuxContext::deserialize), "Disable User Role Type Level"),
        ("Seccomp", field_names(privileges::Seccomp::deserialize), "Mode Profile"),
        ("AppArmor", field_names(privileges::AppArmor::deserialize), "Mode"),
        (
            "Resources",
            field_names(service::ResourceRequirements::deserialize),
            "Limits Reservations SwapBytes MemorySwappiness",
        ),
        ("Limit", field_names(service::Amounts::deserialize), "NanoCPUs MemoryBytes Pids"),
        ("ResourceObject", field_names(service::Amounts::deserialize), "NanoCPUs MemoryBytes GenericResources"),
        ("RestartPolicy", field_names(service::RestartPolicy::deserialize), "Condition Delay MaxAttempts Window"),
        ("Placement", field_names(service::Placement::deserialize), "Constraints Preferences MaxReplicas Platforms"),
        (
            "UpdateConfig",
            field_names(service::UpdateConfig::deserialize),
            "Parallelism Delay FailureAction Monitor MaxFailureRatio Order",
        ),
        (
            "NetworkAttachmentConfig",
            field_names(service::NetworkAttachmentConfig::deserialize),
            "Target Aliases DriverOpts",
        ),
        ("EndpointSpec", field_names(service::EndpointSpec::deserialize), "Mode Ports"),
        (
            "EndpointPortConfig",
            field_names(service::PortConfig::deserialize),
            "Name Protocol TargetPort PublishedPort PublishMode",
        ),
    ]
}
