//! System calls that no crate wraps safely. The only module of this crate with unsafe code.
#![allow(unsafe_code)]

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::sys::signal::SigSet;
use nix::unistd::setsid;

/// Runs the command in its own session with an empty signal mask: it would otherwise inherit this process's blocked
/// signals.
pub(crate) fn detach_session(command: &mut Command) {
    let pre_exec_hook = || -> io::Result<()> {
        setsid()?;
        SigSet::empty().thread_set_mask()?;
        Ok(())
    };
    // SAFETY: between fork and execve the closure only makes two system calls, on a local value.
    unsafe { command.pre_exec(pre_exec_hook) };
}

/// Enables error messages for rejected netlink requests (NETLINK_EXT_ACK).
pub(crate) fn enable_extended_acknowledgements(socket: &OwnedFd) -> io::Result<()> {
    set_socket_option(socket, nix::libc::SOL_NETLINK, nix::libc::NETLINK_EXT_ACK, 1)
}

/// Subscribes a netlink socket to its groups in all namespaces that have an NSID in its own, and has that NSID
/// reported.
pub(crate) fn listen_all_namespaces(socket: &OwnedFd) -> io::Result<()> {
    set_socket_option(socket, nix::libc::SOL_NETLINK, nix::libc::NETLINK_LISTEN_ALL_NSID, 1)
}

/// Sets Don't Fragment on a socket's IPv4 packets: those that exceed the path MTU do not arrive.
pub(crate) fn set_dont_fragment(socket: impl AsFd) -> io::Result<()> {
    set_socket_option(socket, nix::libc::IPPROTO_IP, nix::libc::IP_MTU_DISCOVER, nix::libc::IP_PMTUDISC_DO)
}

fn set_socket_option(
    socket: impl AsFd,
    level: nix::libc::c_int,
    option: nix::libc::c_int,
    value: nix::libc::c_int,
) -> io::Result<()> {
    // SAFETY: the descriptor is open for the length of the call, and the option's value is a live
    // c_int whose size is passed with it; the kernel only reads it.
    let return_code = unsafe {
        nix::libc::setsockopt(
            socket.as_fd().as_raw_fd(),
            level,
            option,
            std::ptr::from_ref(&value).cast(),
            size_of::<nix::libc::c_int>() as nix::libc::socklen_t,
        )
    };
    if return_code == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// `SIOCGSKNS` of linux/sockios.h.
const SIOCGSKNS: nix::libc::Ioctl = 0x894c;

/// The network namespace that a socket is in (from Linux 4.10 on).
pub(crate) fn netns_of_socket(socket: impl AsFd) -> io::Result<OwnedFd> {
    // SAFETY: the descriptor is open for the length of the call, which takes no argument.
    let namespace = unsafe { nix::libc::ioctl(socket.as_fd().as_raw_fd(), SIOCGSKNS) };
    if namespace < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel opened the descriptor for this call, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(namespace) })
}

/// `IPT_SO_GET_INFO` and `IPT_SO_GET_ENTRIES` of linux/netfilter_ipv4/ip_tables.h.
const IPT_SO_GET_INFO: nix::libc::c_int = 64;
const IPT_SO_GET_ENTRIES: nix::libc::c_int = 65;
/// Lengths of `struct ipt_getinfo` and, before the rules, of `struct ipt_get_entries`; both begin with the table's name.
const INFO_LENGTH: usize = 84;
const ENTRIES_LENGTH: usize = 40;

/// Reads the iptables-legacy filter table in this thread's namespace. Returns the byte offset of each hook's policy,
/// and the raw table.
pub(crate) fn read_legacy_filter_table() -> io::Result<([u32; 5], Vec<u8>)> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    let get_option = |option, buffer: &mut [u8]| {
        buffer[..6].copy_from_slice(b"filter");
        let mut length = buffer.len() as nix::libc::socklen_t;
        // SAFETY: the descriptor is open for the duration of the call, and the kernel reads and writes at most `length` bytes of `buffer`.
        let return_code = unsafe {
            let buffer = buffer.as_mut_ptr().cast();
            nix::libc::getsockopt(socket.as_raw_fd(), nix::libc::IPPROTO_IP, option, buffer, &raw mut length)
        };
        if return_code == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    };
    let mut table_info = [0; INFO_LENGTH];
    get_option(IPT_SO_GET_INFO, &mut table_info)?;
    let u32_at = |offset: usize| {
        u32::from_ne_bytes([table_info[offset], table_info[offset + 1], table_info[offset + 2], table_info[offset + 3]])
    };
    let (policy_offsets, length) = ([56, 60, 64, 68, 72].map(u32_at), u32_at(80));
    let mut table = vec![0; ENTRIES_LENGTH + length as usize];
    table[32..36].copy_from_slice(&length.to_ne_bytes());
    get_option(IPT_SO_GET_ENTRIES, &mut table)?;
    Ok((policy_offsets, table.split_off(ENTRIES_LENGTH)))
}

/// `SIOCGIFFLAGS`, `SIOCGIFMTU` and `SIOCGIFINDEX` of linux/sockios.h.
const SIOCGIFFLAGS: nix::libc::Ioctl = 0x8913;
const SIOCGIFMTU: nix::libc::Ioctl = 0x8921;
const SIOCGIFINDEX: nix::libc::Ioctl = 0x8933;

/// MTU of a link of this thread's namespace, in octets.
pub(crate) fn link_mtu(link: &str) -> io::Result<u32> {
    interface_ioctl(&UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?, link, SIOCGIFMTU).map(u32::from_ne_bytes)
}

/// Index of a link of this thread's namespace.
pub(crate) fn link_index(link: &str) -> io::Result<u32> {
    interface_ioctl(&UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?, link, SIOCGIFINDEX).map(u32::from_ne_bytes)
}

/// Whether a link of a socket's namespace exists and is up. Unlike netlink, this does not block while links are being
/// changed.
pub(crate) fn is_link_up(socket: &UdpSocket, link: &str) -> bool {
    let interface_flags =
        interface_ioctl(socket, link, SIOCGIFFLAGS).map(|[first, second, ..]| u16::from_ne_bytes([first, second]));
    interface_flags.is_ok_and(|interface_flags| i32::from(interface_flags) & nix::libc::IFF_UP != 0)
}

/// Performs an interface ioctl such as `SIOCGIFMTU`, and returns its result.
fn interface_ioctl(socket: &UdpSocket, link: &str, command: nix::libc::Ioctl) -> io::Result<[u8; 4]> {
    /// `struct ifreq` from linux/if.h, with an integer payload.
    #[repr(C)]
    struct Request {
        name: [u8; 16],
        number: [u8; 4],
        rest: [u8; 20],
    }
    let mut request = Request { name: [0; 16], number: [0; 4], rest: [0; 20] };
    // The last byte stays zero, as the NUL terminator.
    request.name.iter_mut().take(15).zip(link.bytes()).for_each(|(name_byte, link_byte)| *name_byte = link_byte);
    // SAFETY: the descriptor is open and `request` is live for the duration of the call; `request` has the size that the kernel reads and
    // writes.
    let result = unsafe { nix::libc::ioctl(socket.as_raw_fd(), command, &raw mut request) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(request.number) }
}

/// `SIOCETHTOOL` of linux/sockios.h.
const SIOCETHTOOL: nix::libc::Ioctl = 0x8946;
/// `ETHTOOL_STXCSUM` of linux/ethtool.h.
const ETHTOOL_STXCSUM: u32 = 0x17;

/// Disables transmit checksum offload on a link of this thread's namespace.
pub(crate) fn disable_checksum_offload(link: &str) -> io::Result<()> {
    /// `struct ethtool_value`.
    #[repr(C)]
    struct Value {
        command: u32,
        data: u32,
    }
    /// `struct ifreq` from linux/if.h, with a pointer payload.
    #[repr(C)]
    struct Request {
        name: [u8; 16],
        value: *mut Value,
        rest: [u8; 16],
    }
    let mut value = Value { command: ETHTOOL_STXCSUM, data: 0 };
    let mut request = Request { name: [0; 16], value: &raw mut value, rest: [0; 16] };
    // The last byte stays zero, as the NUL terminator.
    request.name.iter_mut().take(15).zip(link.bytes()).for_each(|(name_byte, link_byte)| *name_byte = link_byte);
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    // SAFETY: the descriptor is open, and `request` and the value that it points to are live, for the duration of the call; `request` has
    // the size that the kernel reads.
    let result = unsafe { nix::libc::ioctl(socket.as_raw_fd(), SIOCETHTOOL, &raw mut request) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
