//! IPVS (IP virtual server) client over generic netlink (linux/ip_vs.h).
//!
//! The network reconciler uses this client to read and configure IPVS on kernels that support it. Only the features that skep's load
//! balancer needs are implemented: virtual services identified by firewall mark, with NAT to their backends.

mod probe;

use crate::model::Services;
use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;

pub(crate) use self::probe::is_usable;

use crate::kernel::netlink::socket::errno;
use crate::kernel::netlink::{Attributes, Message, NetlinkSocket};
use crate::model::intent::Balance;

const GENL_ID_CTRL: u16 = 0x10;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;
/// Length of `struct genlmsghdr`.
const HEADER: usize = 4;

const IPVS_NAME: &str = "IPVS";
const IPVS_VERSION: u8 = 1;
const IPVS_CMD_NEW_SERVICE: u8 = 1;
const IPVS_CMD_SET_SERVICE: u8 = 2;
const IPVS_CMD_DEL_SERVICE: u8 = 3;
const IPVS_CMD_GET_SERVICE: u8 = 4;
const IPVS_CMD_NEW_DEST: u8 = 5;
const IPVS_CMD_SET_DEST: u8 = 6;
const IPVS_CMD_DEL_DEST: u8 = 7;
const IPVS_CMD_GET_DEST: u8 = 8;

const IPVS_CMD_SET_CONFIG: u8 = 12;
/// The idle timeout: five days, like `nf_conntrack_tcp_timeout_established`.
const IDLE_SECONDS: u32 = 432_000;

const IPVS_CMD_ATTR_TIMEOUT_TCP: u16 = 4;
const IPVS_CMD_ATTR_SERVICE: u16 = 1;
const IPVS_CMD_ATTR_DEST: u16 = 2;
const IPVS_SVC_ATTR_AF: u16 = 1;
const IPVS_SVC_ATTR_FWMARK: u16 = 5;
const IPVS_SVC_ATTR_SCHED_NAME: u16 = 6;
const IPVS_SVC_ATTR_FLAGS: u16 = 7;
const IPVS_SVC_ATTR_TIMEOUT: u16 = 8;
const IPVS_SVC_ATTR_NETMASK: u16 = 9;
const IPVS_DEST_ATTR_ADDR: u16 = 1;
const IPVS_DEST_ATTR_PORT: u16 = 2;
const IPVS_DEST_ATTR_FWD_METHOD: u16 = 3;
const IPVS_DEST_ATTR_WEIGHT: u16 = 4;
const IPVS_DEST_ATTR_U_THRESH: u16 = 5;
const IPVS_DEST_ATTR_L_THRESH: u16 = 6;
const IPVS_DEST_ATTR_ADDR_FAMILY: u16 = 11;
const IP_VS_CONN_F_MASQ: u32 = 0;

/// The IPVS generic netlink family ID; `None` if the kernel has none. The lookup autoloads the module if the kernel
/// knows it by that name, which CentOS 8's does not.
pub(crate) fn resolve_family_id(socket: &NetlinkSocket) -> io::Result<Option<u16>> {
    let mut request = Message::new(GENL_ID_CTRL, 0, &[CTRL_CMD_GETFAMILY, 2, 0, 0]);
    request.string_attribute(CTRL_ATTR_FAMILY_NAME, IPVS_NAME);
    match socket.request_single_reply(request) {
        Ok(payload) => {
            Ok(Attributes::after_header(&payload, HEADER).get(CTRL_ATTR_FAMILY_ID).and_then(|id| id.u16_attribute()))
        }
        Err(failure) if errno(&failure) == Some(nix::libc::ENOENT) => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// The fwmark virtual services in the socket's namespace.
pub(crate) fn list_virtual_services(
    socket: &NetlinkSocket,
    family: u16,
) -> io::Result<(Services, BTreeMap<u32, Balance>)> {
    let (mut services, mut balancing_by_mark) = (Services::new(), BTreeMap::new());
    for payload in socket.dump_all(new_ipvs_message(family, IPVS_CMD_GET_SERVICE))? {
        let service =
            Attributes::after_header(&payload, HEADER).get(IPVS_CMD_ATTR_SERVICE).map(|service| service.nested());
        let service_attribute = |attribute| service.and_then(|service| service.get(attribute));
        let Some(fwmark) = service_attribute(IPVS_SVC_ATTR_FWMARK).and_then(|fwmark| fwmark.u32_attribute()) else {
            continue;
        };
        let scheduler =
            service_attribute(IPVS_SVC_ATTR_SCHED_NAME).map(|name| name.string_attribute()).unwrap_or_default();
        let balancing_method = BALANCES
            .into_iter()
            .find(|balancing_method| scheduler_names(*balancing_method).contains(&scheduler.as_str()));
        balancing_by_mark.extend(balancing_method.map(|balancing_method| (fwmark, balancing_method)));
        let mut request = new_ipvs_message(family, IPVS_CMD_GET_DEST);
        put_service_attributes(&mut request, fwmark, None);
        let backends = socket.dump_all(request)?;
        services.insert(fwmark, backends.iter().filter_map(|payload| parse_backend(payload)).collect());
    }
    Ok((services, balancing_by_mark))
}

fn parse_backend(payload: &[u8]) -> Option<(Ipv4Addr, u32)> {
    let backend = Attributes::after_header(payload, HEADER).get(IPVS_CMD_ATTR_DEST)?.nested();
    Some((backend.get(IPVS_DEST_ATTR_ADDR)?.ipv4()?, backend.get(IPVS_DEST_ATTR_WEIGHT)?.u32_attribute()?))
}

/// Creates a round-robin virtual service without backends. Succeeds if it already exists.
pub(crate) fn add_service(socket: &NetlinkSocket, family: u16, fwmark: u32) -> io::Result<()> {
    let [scheduler, ..] = scheduler_names(Balance::RoundRobin);
    ignore_errno(
        socket.request_with_ack(service_message(family, IPVS_CMD_NEW_SERVICE, fwmark, scheduler)),
        nix::libc::EEXIST,
    )
}

const BALANCES: [Balance; 2] = [Balance::RoundRobin, Balance::LeastConnections];

/// The IPVS scheduler names for a balancing method: the preferred one and a fallback.
fn scheduler_names(balance: Balance) -> [&'static str; 2] {
    match balance {
        // Source-hashed services are balanced by nftables rules.
        Balance::RoundRobin | Balance::Source => ["rr", "wrr"],
        Balance::LeastConnections => ["wlc", "lc"],
    }
}

/// Changes a virtual service's balancing method.
pub(crate) fn set_balancing_method(
    socket: &NetlinkSocket,
    family: u16,
    fwmark: u32,
    balance: Balance,
) -> io::Result<()> {
    let [preferred_scheduler, fallback_scheduler] = scheduler_names(balance);
    match socket.request_with_ack(service_message(family, IPVS_CMD_SET_SERVICE, fwmark, preferred_scheduler)) {
        Err(failure) if errno(&failure) == Some(nix::libc::ENOENT) => {
            socket.request_with_ack(service_message(family, IPVS_CMD_SET_SERVICE, fwmark, fallback_scheduler))
        }
        netlink_result => netlink_result,
    }
}

/// Raises the IPVS idle timeout of TCP connections from its default of 15 minutes to that of connection tracking.
pub(crate) fn extend_tcp_idle_timeout(socket: &NetlinkSocket, family: u16) -> io::Result<()> {
    let mut request = new_ipvs_message(family, IPVS_CMD_SET_CONFIG);
    request.u32_attribute(IPVS_CMD_ATTR_TIMEOUT_TCP, IDLE_SECONDS);
    socket.request_with_ack(request)
}

/// Removes a virtual service with its backends. Succeeds if it does not exist.
pub(crate) fn remove_service(socket: &NetlinkSocket, family: u16, fwmark: u32) -> io::Result<()> {
    let mut request = new_ipvs_message(family, IPVS_CMD_DEL_SERVICE);
    put_service_attributes(&mut request, fwmark, None);
    ignore_errno(socket.request_with_ack(request), nix::libc::ESRCH)
}

/// Sets a backend's weight, adding it if need be. With weight 0 it keeps its connections and gets
/// no new ones.
pub(crate) fn set_backend_weight(
    socket: &NetlinkSocket,
    family: u16,
    fwmark: u32,
    backend: Ipv4Addr,
    weight: u32,
) -> io::Result<()> {
    match socket.request_with_ack(backend_message(family, IPVS_CMD_NEW_DEST, fwmark, backend, Some(weight))) {
        Err(failure) if errno(&failure) == Some(nix::libc::EEXIST) => {
            socket.request_with_ack(backend_message(family, IPVS_CMD_SET_DEST, fwmark, backend, Some(weight)))
        }
        netlink_result => netlink_result,
    }
}

/// Removes a backend. Succeeds if it does not exist.
pub(crate) fn remove_backend(socket: &NetlinkSocket, family: u16, fwmark: u32, backend: Ipv4Addr) -> io::Result<()> {
    let request = backend_message(family, IPVS_CMD_DEL_DEST, fwmark, backend, None);
    ignore_errno(socket.request_with_ack(request), nix::libc::ENOENT)
}

fn ignore_errno(result: io::Result<()>, ignored_errno: i32) -> io::Result<()> {
    match result {
        Err(failure) if errno(&failure) == Some(ignored_errno) => Ok(()),
        result => result,
    }
}

fn new_ipvs_message(family: u16, command: u8) -> Message {
    Message::new(family, 0, &[command, IPVS_VERSION, 0, 0])
}

fn service_message(family: u16, command: u8, fwmark: u32, scheduler: &str) -> Message {
    let mut request = new_ipvs_message(family, command);
    put_service_attributes(&mut request, fwmark, Some(scheduler));
    request
}

/// Appends the netlink attributes of an IPVS virtual service to `request`. If `scheduler` is `None`, writes only the address family and
/// firewall mark that identify the service; otherwise writes its full definition.
fn put_service_attributes(request: &mut Message, fwmark: u32, scheduler: Option<&str>) {
    request.put_nested(IPVS_CMD_ATTR_SERVICE, |service| {
        service.u16_attribute(IPVS_SVC_ATTR_AF, nix::libc::AF_INET as u16);
        service.u32_attribute(IPVS_SVC_ATTR_FWMARK, fwmark);
        if let Some(scheduler) = scheduler {
            service.string_attribute(IPVS_SVC_ATTR_SCHED_NAME, scheduler);
            // `struct ip_vs_flags`: no flags set, with a mask that covers all flags.
            service.put_bytes(IPVS_SVC_ATTR_FLAGS, &[[0; 4], [0xff; 4]].concat());
            service.u32_attribute(IPVS_SVC_ATTR_TIMEOUT, 0);
            service.u32_attribute(IPVS_SVC_ATTR_NETMASK, u32::MAX);
        }
    });
}

fn backend_message(family: u16, command: u8, fwmark: u32, backend: Ipv4Addr, weight: Option<u32>) -> Message {
    let mut request = new_ipvs_message(family, command);
    put_service_attributes(&mut request, fwmark, None);
    request.put_nested(IPVS_CMD_ATTR_DEST, |dest| {
        // union nf_inet_addr: 16 octets, IPv4 in the first four.
        let mut address = [0_u8; 16];
        address[..4].copy_from_slice(&backend.octets());
        dest.u16_attribute(IPVS_DEST_ATTR_ADDR_FAMILY, nix::libc::AF_INET as u16);
        dest.put_bytes(IPVS_DEST_ATTR_ADDR, &address);
        dest.put_u16_be(IPVS_DEST_ATTR_PORT, 0);
        if let Some(weight) = weight {
            dest.u32_attribute(IPVS_DEST_ATTR_FWD_METHOD, IP_VS_CONN_F_MASQ);
            dest.u32_attribute(IPVS_DEST_ATTR_WEIGHT, weight);
            dest.u32_attribute(IPVS_DEST_ATTR_U_THRESH, 0);
            dest.u32_attribute(IPVS_DEST_ATTR_L_THRESH, 0);
        }
    });
    request
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use super::*;
    use crate::kernel::netlink::wire::HEADER_LENGTH;

    /// The attributes that `ipvsadm -a -f 256 -r 10.0.0.6 -m` sends after the generic header, apart from their order.
    #[test]
    fn ipvs_backend_message_matches_kernel_encoding() {
        let octets = backend_message(0x21, IPVS_CMD_NEW_DEST, 0x100, Ipv4Addr::new(10, 0, 0, 6), Some(1)).finish(5);
        let expected: &[&[u8]] = &[
            &[0x70, 0, 0, 0, 0x21, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0],
            &[IPVS_CMD_NEW_DEST, 1, 0, 0],
            &[0x14, 0, 1, 0x80],
            &[6, 0, 1, 0, 2, 0, 0, 0],
            &[8, 0, 5, 0, 0, 1, 0, 0],
            &[0x48, 0, 2, 0x80],
            &[6, 0, 11, 0, 2, 0, 0, 0],
            &[20, 0, 1, 0, 10, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
            &[6, 0, 2, 0, 0, 0, 0, 0],
            &[8, 0, 3, 0, 0, 0, 0, 0],
            &[8, 0, 4, 0, 1, 0, 0, 0],
            &[8, 0, 5, 0, 0, 0, 0, 0],
            &[8, 0, 6, 0, 0, 0, 0, 0],
        ];
        assert_eq!(octets, expected.concat());
    }

    #[test]
    fn hostile_ipvs_backend_messages_do_not_panic() {
        let backend = backend_message(0x21, IPVS_CMD_NEW_DEST, 0x100, Ipv4Addr::new(10, 0, 0, 6), Some(1)).finish(5);
        let backend = backend[HEADER_LENGTH..].to_vec();
        assert_eq!(parse_backend(&backend), Some((Ipv4Addr::new(10, 0, 0, 6), 1)));
        skep_test_support::fuzz_bytes::each(&[backend], |payload| _ = parse_backend(payload));
    }

    #[test]
    fn ipvs_service_message_matches_kernel_encoding() {
        let octets = service_message(0x21, IPVS_CMD_NEW_SERVICE, 0x101, "rr").finish(1);
        let expected: &[&[u8]] = &[
            &[0x4c, 0, 0, 0, 0x21, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0],
            &[IPVS_CMD_NEW_SERVICE, 1, 0, 0],
            &[0x38, 0, 1, 0x80],
            &[6, 0, 1, 0, 2, 0, 0, 0],
            &[8, 0, 5, 0, 1, 1, 0, 0],
            &[7, 0, 6, 0, b'r', b'r', 0, 0],
            &[12, 0, 7, 0, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff],
            &[8, 0, 8, 0, 0, 0, 0, 0],
            &[8, 0, 9, 0, 0xff, 0xff, 0xff, 0xff],
        ];
        assert_eq!(octets, expected.concat());
    }
}
