//! The crate's error type, with one variant per failed operation.
//!
//! Returned by every public function; messages name the object and, if there is one, the remedy.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use skep_common::files::{FileError, LoadError};
use skep_common::{ErrorKind, PortProtocol};

/// The result of this crate's functions.
pub type Result<T> = std::result::Result<T, Error>;

/// A failed network operation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A name or id holds a character that is not allowed, or is empty or too long.
    #[error("invalid {kind} {value:?}: only [a-zA-Z0-9][a-zA-Z0-9_.-]* up to 128 characters is allowed")]
    InvalidName {
        /// The kind of name ("network name", "sandbox id").
        kind: &'static str,
        /// The offending text.
        value: String,
    },
    /// Text is not a MAC address.
    #[error("invalid MAC address {value:?}: expected six hexadecimal octets such as 02:42:ac:11:00:02")]
    InvalidMac {
        /// The offending text.
        value: String,
    },
    /// A network of that name exists.
    #[error("network with name {name} already exists")]
    NetworkNameTaken {
        /// The requested name.
        name: String,
    },
    /// No network has this name, id or id prefix.
    #[error("network {name} not found")]
    NetworkNotFound {
        /// The name, ID or prefix that was looked up.
        name: String,
    },
    /// More than one network id starts with the given prefix.
    #[error("network {prefix} is ambiguous: {count} networks match")]
    NetworkAmbiguous {
        /// The ambiguous id prefix.
        prefix: String,
        /// The number of network IDs that start with the prefix.
        count: usize,
    },
    /// A predefined network (bridge, host, none) can be neither created nor removed.
    #[error("{name} is a pre-defined network and cannot be {verb}: operation is not permitted on predefined networks")]
    NetworkPredefined {
        /// The network's name.
        name: String,
        /// The rejected operation: "created" or "removed".
        verb: &'static str,
    },
    /// The network cannot be removed because containers are still connected to it.
    #[error("network {name} has active endpoints ({users}): disconnect or remove them first")]
    NetworkInUse {
        /// The network's name.
        name: String,
        /// Names of the containers, joined by commas.
        users: String,
    },
    /// The subnet overlaps another skep network or a route of the host.
    #[error("subnet {subnet} overlaps with {other}: choose another with --subnet")]
    SubnetOverlaps {
        /// The requested subnet.
        subnet: IpNet,
        /// What the subnet overlaps: a network's name and subnet, or a host route.
        other: String,
    },
    /// Subnet, gateway or range do not fit together.
    #[error("invalid address configuration of network {network}: {reason}")]
    InvalidSubnet {
        /// The network's name.
        network: String,
        /// How the subnet, gateway and address range contradict each other.
        reason: String,
    },
    /// The network's options are invalid.
    #[error("invalid options of network {network}: {reason}")]
    InvalidOption {
        /// The network's name.
        network: String,
        /// Why the options are invalid.
        reason: String,
    },
    /// Every default address pool overlaps a subnet or route that is in use.
    #[error("no free subnet left in the default address pools: give one with --subnet")]
    PoolExhausted,
    /// Every address of the subnet is in use.
    #[error("no available addresses left in {subnet} of network {network}")]
    SubnetExhausted {
        /// The network's name.
        network: String,
        /// The exhausted subnet.
        subnet: IpNet,
    },
    /// The requested address is in use, or outside the network.
    #[error("address {address} cannot be used on network {network}: {reason}")]
    AddressUnavailable {
        /// The requested address.
        address: IpAddr,
        /// The network's name.
        network: String,
        /// Why the address is unavailable.
        reason: String,
    },
    /// Another container has the requested MAC address.
    #[error("MAC address {mac} cannot be used on network {network}: container {container} has it; choose another")]
    MacTaken {
        /// The requested address.
        mac: crate::model::ids::MacAddress,
        /// The network's name.
        network: String,
        /// The name of the container that uses the MAC address.
        container: String,
    },
    /// The desired network state (intent) is inconsistent.
    #[error("invalid network configuration of {subject}: {reason}")]
    InvalidIntent {
        /// Sandbox, network or service the error is about.
        subject: String,
        /// Why the desired network state is invalid.
        reason: String,
    },
    /// An encrypted overlay on a kernel without IPsec.
    #[error(
        "network {name} is encrypted, but this node's kernel lacks IPsec support: it needs esp4, xfrm_user and \
             AES-GCM"
    )]
    EncryptionUnsupported {
        /// The overlay's name.
        name: String,
        /// The kernel's error.
        source: io::Error,
    },
    /// The overlay is not part of the desired network state that this node has applied.
    #[error("overlay network {network} is not on this node: it appears when the node is assigned a task that uses it")]
    OverlayNotHere {
        /// The overlay's id.
        network: String,
    },
    /// Another container, or the routing mesh, publishes the port.
    #[error("Bind for {host_ip}:{port} failed: port is already allocated (by {owner}): publish another one")]
    PortAllocated {
        /// The requested address; 0.0.0.0 for all.
        host_ip: IpAddr,
        /// The requested port.
        port: u16,
        /// The current owner of the port.
        owner: String,
    },
    /// A process outside of skep listens on the port.
    #[error(
        "cannot publish {host_ip}:{port}/{protocol}: address already in use: stop the program listening there, or choose another port"
    )]
    PortForeign {
        /// The requested address; 0.0.0.0 for all.
        host_ip: IpAddr,
        /// The requested port.
        port: u16,
        /// Protocol of the port.
        protocol: PortProtocol,
        /// The `bind` error.
        #[source]
        source: io::Error,
    },
    /// The port is privileged.
    #[error(
        "cannot publish port {port}: ports below net.ipv4.ip_unprivileged_port_start (1024) need root: choose a \
         higher one, or run skep as root"
    )]
    PortPrivileged {
        /// The requested port.
        port: u16,
        /// The `bind` error.
        #[source]
        source: io::Error,
    },
    /// SCTP ports cannot be published in rootless mode.
    #[error("cannot publish port {port}/sctp: rootless mode supports only tcp and udp; run skep as root")]
    SctpPublished {
        /// Port in the container.
        port: u16,
    },
    /// No rootless networking helper is installed.
    #[error(
        "rootless containers need pasta or slirp4netns for networking, and neither is installed: install the package \
         passt or slirp4netns, or use --network none or --network host"
    )]
    NoUplink,
    /// The rootless networking helper failed.
    #[error("{program} failed to connect containers to the network: {reason}")]
    Uplink {
        /// The name of the rootless networking program that failed: pasta or slirp4netns.
        program: &'static str,
        /// The helper's error message.
        reason: String,
    },
    /// The host has no such address.
    #[error("cannot publish on {host_ip}: this host has no such address")]
    HostAddressMissing {
        /// The requested address.
        host_ip: IpAddr,
        /// The `bind` error.
        #[source]
        source: io::Error,
    },
    /// No port between 32768 and 60999 is free.
    #[error("no free host port left between 32768 and 60999 for {protocol}")]
    PortsExhausted {
        /// Protocol of the port.
        protocol: PortProtocol,
    },
    /// Another process has held the network lock for too long.
    #[error(
        "{holder} has been changing this machine's networks for more than {seconds} seconds: if it is stopped, \
         resume it (kill -CONT) or kill it, and try again"
    )]
    Busy {
        /// The lock holder, such as "process 12".
        holder: String,
        /// The time waited, in seconds.
        seconds: u64,
    },
    /// The sandbox is unknown.
    #[error("network sandbox {id} not found")]
    SandboxNotFound {
        /// The sandbox's id.
        id: String,
    },
    /// The kernel does not support this link type.
    #[error(
        "kernel has no {kind}: run `modprobe {kind}` (or install the kernel's extra modules package) and try again"
    )]
    NoSuchLinks {
        /// The link type, which is also the kernel module's name.
        kind: &'static str,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// The UDP port of the overlays is taken.
    #[error(
        "the VXLAN port {port}/udp is taken on this machine by {owner}: stop that, or create the swarm with another \
         port (`swarm init --data-path-port`)"
    )]
    VxlanPortTaken {
        /// The VXLAN UDP port.
        port: u16,
        /// A description of the port's owner.
        owner: String,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// Another program's tunnel uses the overlay's VNI.
    #[error(
        "VXLAN identifier {vni} is taken on this machine by {owner}: the managers give the network another one, \
         unless it was created with --opt com.docker.network.driver.overlay.vxlanid_list; in that case remove the \
         conflicting link, or recreate the network"
    )]
    VxlanIdentifierTaken {
        /// The VXLAN network identifier (VNI).
        vni: u32,
        /// A description of the identifier's owner.
        owner: String,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// The kernel has no nftables, or misses an expression.
    #[error(
        "kernel refused the firewall rules of {place} ({detail}): nf_tables, nft_chain_nat, nft_ct, nft_fib_ipv4 and nft_numgen are needed"
    )]
    Firewall {
        /// The network namespace.
        place: String,
        /// Which message of the nftables batch the kernel rejected.
        detail: String,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// The kernel rejected a link, address, route or neighbour operation.
    #[error("cannot {operation} in {place}")]
    Kernel {
        /// The attempted operation.
        operation: String,
        /// The network namespace.
        place: String,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// Reading the state of the kernel failed.
    #[error("cannot read {what} of {place}")]
    Observe {
        /// What was read ("links", "routes").
        what: &'static str,
        /// The network namespace.
        place: String,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// A netlink socket could not be opened.
    #[error("cannot open a netlink socket in {place}")]
    Socket {
        /// The network namespace.
        place: String,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// A network namespace could not be created, entered or removed.
    #[error("cannot {operation} network namespace {path}", path = path.display())]
    Namespace {
        /// The failed operation: "create", "enter" or "remove".
        operation: &'static str,
        /// The namespace's file.
        path: PathBuf,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// A thread could not be started, or it panicked.
    #[error("the thread for network namespace {path} did not finish", path = path.display())]
    NamespaceThread {
        /// The namespace's file.
        path: PathBuf,
    },
    /// The process or host has reached its thread limit.
    #[error("cannot start a thread")]
    NoThread(#[source] io::Error),
    /// A sysctl could not be written.
    #[error("cannot set sysctl {name}={value} in {place}")]
    Sysctl {
        /// Path below /proc/sys, with slashes.
        name: String,
        /// Value to write.
        value: String,
        /// The network namespace.
        place: String,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// A state file could not be read, written, locked or removed.
    #[error(transparent)]
    File(#[from] FileError),
    /// A state file is malformed.
    #[error("damaged state file {path}", path = path.display())]
    ParseState {
        /// The state file's path.
        path: PathBuf,
        /// The parse error.
        #[source]
        source: serde_json::Error,
    },
    /// Teardown ran to completion, but not everything could be removed.
    #[error("{count} of the network's objects could not be removed; first failure: {first}")]
    Teardown {
        /// How many operations failed.
        count: usize,
        /// The first error that occurred during the network teardown.
        #[source]
        first: Box<Error>,
    },
}

impl From<LoadError> for Error {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::File(error) => Self::File(error),
            LoadError::Damaged { path, source } => Self::ParseState { path, source },
        }
    }
}

impl Error {
    /// What kind of failure this is.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::NetworkNotFound { .. } | Self::SandboxNotFound { .. } => ErrorKind::NotFound,
            Self::InvalidName { .. }
            | Self::InvalidMac { .. }
            | Self::NetworkAmbiguous { .. }
            | Self::InvalidSubnet { .. }
            | Self::InvalidOption { .. }
            | Self::InvalidIntent { .. }
            | Self::HostAddressMissing { .. } => ErrorKind::BadArgument,
            Self::NetworkNameTaken { .. }
            | Self::SubnetOverlaps { .. }
            | Self::AddressUnavailable { .. }
            | Self::MacTaken { .. }
            | Self::PortAllocated { .. }
            | Self::PortForeign { .. }
            | Self::VxlanIdentifierTaken { .. }
            | Self::VxlanPortTaken { .. } => ErrorKind::Conflict,
            Self::NetworkInUse { .. } => ErrorKind::InUse,
            Self::NetworkPredefined { .. } | Self::PortPrivileged { .. } => ErrorKind::Forbidden,
            Self::EncryptionUnsupported { .. }
            | Self::NoSuchLinks { .. }
            | Self::SctpPublished { .. }
            | Self::NoUplink => ErrorKind::NotSupported,
            Self::PoolExhausted
            | Self::SubnetExhausted { .. }
            | Self::PortsExhausted { .. }
            | Self::Busy { .. }
            | Self::OverlayNotHere { .. } => ErrorKind::Unavailable,
            // An unknown sysctl and an invalid value are both user errors.
            Self::Sysctl { source, .. }
                if matches!(source.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidInput) =>
            {
                ErrorKind::BadArgument
            }
            Self::Teardown { first: first_error, .. } => first_error.kind(),
            Self::Uplink { .. }
            | Self::Firewall { .. }
            | Self::Kernel { .. }
            | Self::Observe { .. }
            | Self::Socket { .. }
            | Self::Namespace { .. }
            | Self::NamespaceThread { .. }
            | Self::NoThread(_)
            | Self::Sysctl { .. }
            | Self::File(_)
            | Self::ParseState { .. } => ErrorKind::Internal,
        }
    }

    /// Whether trying again later, without changing anything, can succeed.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::OverlayNotHere { .. }
                | Self::Busy { .. }
                | Self::Kernel { .. }
                | Self::Observe { .. }
                | Self::Socket { .. }
                | Self::NoThread(_)
                | Self::Teardown { .. }
                | Self::SubnetExhausted { .. }
                | Self::VxlanIdentifierTaken { .. }
                | Self::VxlanPortTaken { .. }
                | Self::PortForeign { .. }
                | Self::PortAllocated { .. }
        )
    }
}

impl From<Error> for skep_common::error::Error {
    fn from(error: Error) -> Self {
        let is_retryable = error.is_retryable();
        Self::wrap(error.kind(), error).with_retryable(is_retryable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_errors_map_to_expected_error_kinds() {
        let name = || "web".to_owned();
        let refused = |kind: io::ErrorKind| Error::Sysctl {
            name: "net/ipv4/x".to_owned(),
            value: "1".to_owned(),
            place: "the host's namespace".to_owned(),
            source: kind.into(),
        };
        for (error, kind) in [
            (Error::NetworkNotFound { name: name() }, ErrorKind::NotFound),
            (Error::NetworkNameTaken { name: name() }, ErrorKind::Conflict),
            (Error::NetworkInUse { name: name(), users: name() }, ErrorKind::InUse),
            (Error::NetworkPredefined { name: name(), verb: "removed" }, ErrorKind::Forbidden),
            (Error::InvalidMac { value: name() }, ErrorKind::BadArgument),
            (Error::EncryptionUnsupported { name: name(), source: io::Error::other("no") }, ErrorKind::NotSupported),
            (Error::OverlayNotHere { network: name() }, ErrorKind::Unavailable),
            (refused(io::ErrorKind::NotFound), ErrorKind::BadArgument),
            (refused(io::ErrorKind::PermissionDenied), ErrorKind::Internal),
        ] {
            assert_eq!(error.kind(), kind, "{error}");
        }
        let first = Box::new(Error::NetworkNotFound { name: name() });
        assert_eq!(Error::Teardown { count: 2, first }.kind(), ErrorKind::NotFound);
    }
}
