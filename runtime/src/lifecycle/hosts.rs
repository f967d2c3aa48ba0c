//! /etc/hostname, /etc/hosts and /etc/resolv.conf of a container, as docker writes them. Pure.
//!
//! Called by `start`, once the container's addresses are known.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};

use skep_common::resolv_conf::ResolvConf;

/// The inputs of `/etc/hosts`.
#[derive(Debug, Default)]
pub(crate) struct Hosts<'a> {
    /// Extra host entries (`--add-host`), each `name:address` or `name=address`. The address may be `host-gateway`.
    pub(crate) extra: &'a [String],
    /// The address that `host-gateway` resolves to.
    pub(crate) host_gateway: Option<Ipv4Addr>,
    /// The container's own addresses and names.
    pub(crate) entries: Vec<(IpAddr, String)>,
}

const DEFAULT_HOSTS: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::\tip6-localnet\n\
ff00::\tip6-mcastprefix\nff02::1\tip6-allnodes\nff02::2\tip6-allrouters\n";

/// Renders a container's `/etc/hosts`. `base_content` is the host's own file, for containers in the host's network.
pub(crate) fn render_hosts_file(base_content: Option<&str>, hosts: &Hosts<'_>) -> String {
    let mut text = base_content.unwrap_or(DEFAULT_HOSTS).to_owned();
    if !text.ends_with('\n') {
        text.push('\n');
    }
    for line in hosts.extra {
        let Some((name, address)) = parse_extra_host(line) else { continue };
        match (address, hosts.host_gateway) {
            ("host-gateway", Some(gateway)) => _ = writeln!(text, "{gateway}\t{name}"),
            ("host-gateway", None) => {}
            _ => _ = writeln!(text, "{address}\t{name}"),
        }
    }
    for (address, name) in &hosts.entries {
        _ = writeln!(text, "{address}\t{name}");
    }
    text
}

/// The container's own host names.
pub(crate) fn own_host_names(hostname: &str, domain: Option<&str>) -> String {
    let names = domain.map_or_else(|| hostname.to_owned(), |domain| format!("{hostname}.{domain} {hostname}"));
    match hostname.split_once('.') {
        Some((short_name, _)) => format!("{names} {short_name}"),
        None => names,
    }
}

/// Returns `/etc/hosts` with the container's entries for its previous addresses replaced by `entries`.
pub(crate) fn replace_own_entries(text: &str, old_addresses: &[IpAddr], entries: &[(IpAddr, String)]) -> String {
    let has_old_address = |line: &&str| {
        let address = line.split_whitespace().next().and_then(|field| field.parse().ok());
        address.is_some_and(|address| old_addresses.contains(&address))
    };
    let mut updated_text: String =
        text.lines().filter(|line| !has_old_address(line)).flat_map(|line| [line, "\n"]).collect();
    for (address, names) in entries {
        _ = writeln!(updated_text, "{address}\t{names}");
    }
    updated_text
}

/// Returns `/etc/hosts` with a linked container's address updated. `names` are its alias and host name, which identify
/// its line, and its current name.
pub(crate) fn replace_link_address(text: &str, names: &str, address: IpAddr) -> String {
    let update_line = |line: &str| match line.split_once('\t') {
        Some((_, line_names)) if line_names.split(' ').take(2).eq(names.split(' ').take(2)) => {
            format!("{address}\t{names}\n")
        }
        _ => format!("{line}\n"),
    };
    text.lines().map(update_line).collect()
}

/// Parses and validates an extra host entry, `name:address` or `name=address`. Spaces separate several names.
pub(crate) fn parse_extra_host(line: &str) -> Option<(&str, &str)> {
    let (name, address) = line.split_once(['=', ':'])?;
    let address = address.trim_start_matches('[').trim_end_matches(']');
    let is_valid = address == "host-gateway" || address.parse::<IpAddr>().is_ok();
    let is_one_line = !name.contains(|character: char| character.is_whitespace() && character != ' ');
    (is_valid && !name.trim().is_empty() && is_one_line).then_some((name, address))
}

/// The user's DNS options.
#[derive(Debug, Default)]
pub(crate) struct Dns<'a> {
    pub(crate) servers: &'a [IpAddr],
    pub(crate) search: &'a [String],
    pub(crate) options: &'a [String],
}

/// The name servers that a container uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resolver {
    /// The shim's embedded DNS server, at 127.0.0.11.
    Embedded,
    /// The host's servers, except loopback ones, which the container cannot reach.
    Filtered,
    /// The host's servers, unfiltered.
    Host,
}

/// Whether the host's only name server is the systemd-resolved stub (systemd-resolved.service(8)).
pub(crate) fn is_systemd_resolved_stub(host_resolv_conf: &str) -> bool {
    let servers = ResolvConf::parse(host_resolv_conf).servers;
    !servers.is_empty() && servers.iter().all(|server| server.address == IpAddr::from([127, 0, 0, 53]))
}

/// Renders a container's `/etc/resolv.conf` from the host's.
pub(crate) fn render_resolv_conf(host_resolv_conf: &str, dns: &Dns<'_>, resolver: Resolver) -> String {
    let host_resolv_conf = ResolvConf::parse(host_resolv_conf);
    let mut servers: Vec<String> = match resolver {
        Resolver::Embedded => vec!["127.0.0.11".to_owned()],
        _ if !dns.servers.is_empty() => dns.servers.iter().map(ToString::to_string).collect(),
        _ => host_resolv_conf.servers.iter().map(ToString::to_string).collect(),
    };
    if resolver == Resolver::Filtered && dns.servers.is_empty() {
        servers.retain(|server| server.parse::<IpAddr>().is_ok_and(|address| !address.is_loopback()));
        // Most containers cannot reach IPv6 servers, and their C libraries query only the first three servers.
        if servers.iter().all(|server| server.contains(':')) {
            servers.truncate(2);
            servers.extend(["8.8.8.8", "8.8.4.4"].map(str::to_owned));
        }
    }
    let search_domains = match dns.search {
        [] => host_resolv_conf.search,
        [single] if single == "." => Vec::new(),
        configured_values => configured_values.to_vec(),
    };
    let mut options = match dns.options {
        [] => host_resolv_conf.options,
        configured_values => configured_values.to_vec(),
    };
    if resolver == Resolver::Embedded && !options.iter().any(|option| option.starts_with("ndots:")) {
        options.push("ndots:0".to_owned());
    }
    let mut resolv_conf = String::new();
    for server in servers {
        _ = writeln!(resolv_conf, "nameserver {server}");
    }
    if !search_domains.is_empty() {
        _ = writeln!(resolv_conf, "search {}", search_domains.join(" "));
    }
    if !options.is_empty() {
        _ = writeln!(resolv_conf, "options {}", options.join(" "));
    }
    resolv_conf
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etc_hosts_lists_extra_and_container_entries_after_localhost() {
        let extra = ["db:10.0.0.5".to_owned(), "gw=host-gateway".to_owned(), "bad".to_owned(), "six:::1".to_owned()];
        let entries = vec![(IpAddr::from([172, 17, 0, 2]), "web".to_owned())];
        let text = render_hosts_file(
            None,
            &Hosts { extra: &extra, host_gateway: Some(Ipv4Addr::new(172, 17, 0, 1)), entries },
        );
        assert!(text.starts_with("127.0.0.1\tlocalhost\n"));
        assert!(text.ends_with("10.0.0.5\tdb\n172.17.0.1\tgw\n::1\tsix\n172.17.0.2\tweb\n"), "{text}");
        assert_eq!(render_hosts_file(Some("1.2.3.4 h"), &Hosts::default()), "1.2.3.4 h\n");
    }

    #[test]
    fn etc_hosts_update_replaces_only_the_containers_entries() {
        let text = "127.0.0.1\tlocalhost\n172.17.0.2\tweb\n10.0.0.5\tdb\n";
        let (old, new) = (IpAddr::from([172, 17, 0, 2]), IpAddr::from([172, 18, 0, 2]));
        let entries = [(old, "web".to_owned()), (new, "web".to_owned())];
        let both = replace_own_entries(text, &[old], &entries);
        assert_eq!(both, "127.0.0.1\tlocalhost\n10.0.0.5\tdb\n172.17.0.2\tweb\n172.18.0.2\tweb\n");
        assert_eq!(replace_own_entries(&both, &[old, new], &[]), "127.0.0.1\tlocalhost\n10.0.0.5\tdb\n");
    }

    #[test]
    fn etc_hosts_link_entry_gets_the_new_address() {
        let text = "127.0.0.1\tlocalhost\n172.17.0.2\tdb 0123 redis\n172.17.0.3\tweb\n";
        let moved = replace_link_address(text, "db 0123 redis", IpAddr::from([172, 17, 0, 9]));
        assert_eq!(moved, "127.0.0.1\tlocalhost\n172.17.0.9\tdb 0123 redis\n172.17.0.3\tweb\n");
    }

    #[test]
    fn loopback_nameservers_are_filtered_from_container_resolv_conf() {
        let host = "nameserver 127.0.0.53\nnameserver 10.1.1.1\nsearch a b\noptions edns0 trust-ad\n";
        let dns = Dns::default();
        let filtered = render_resolv_conf(host, &dns, Resolver::Filtered);
        assert_eq!(filtered, "nameserver 10.1.1.1\nsearch a b\noptions edns0 trust-ad\n");
        assert_eq!(
            render_resolv_conf("nameserver 127.0.0.1\n", &dns, Resolver::Filtered),
            "nameserver 8.8.8.8\nnameserver 8.8.4.4\n"
        );
        assert!(render_resolv_conf(host, &dns, Resolver::Host).contains("127.0.0.53"));
        let over_ipv6 = render_resolv_conf("nameserver fd00::1\n", &dns, Resolver::Filtered);
        assert!(over_ipv6.starts_with("nameserver fd00::1\nnameserver 8.8.8.8\n"), "{over_ipv6}");
        let embedded = render_resolv_conf(host, &dns, Resolver::Embedded);
        assert_eq!(embedded, "nameserver 127.0.0.11\nsearch a b\noptions edns0 trust-ad ndots:0\n");
    }

    #[test]
    fn systemd_resolved_stub_is_detected() {
        assert!(is_systemd_resolved_stub("nameserver 127.0.0.53\noptions edns0 trust-ad\n"));
        for other in ["", "nameserver 10.1.1.1\n", "nameserver 127.0.0.53\nnameserver 10.1.1.1\n"] {
            assert!(!is_systemd_resolved_stub(other), "{other}");
        }
    }

    #[test]
    fn user_dns_settings_override_host_resolv_conf() {
        let (servers, search, options) = ([IpAddr::from([9, 9, 9, 9])], [".".to_owned()], ["ndots:2".to_owned()]);
        let dns = Dns { servers: &servers, search: &search, options: &options };
        assert_eq!(render_resolv_conf("search x\n", &dns, Resolver::Filtered), "nameserver 9.9.9.9\noptions ndots:2\n");
        let embedded = render_resolv_conf("", &dns, Resolver::Embedded);
        assert_eq!(embedded, "nameserver 127.0.0.11\noptions ndots:2\n");
        let loopback = Dns { servers: &[IpAddr::from([127, 0, 0, 1])], ..Dns::default() };
        assert_eq!(render_resolv_conf("", &loopback, Resolver::Filtered), "nameserver 127.0.0.1\n");
    }

    #[test]
    fn etc_hosts_includes_short_hostname_without_domain() {
        assert_eq!(own_host_names("mq", None), "mq");
        for (hostname, domain) in [("mq", Some("example.org")), ("mq.example.org", None), ("mq.example", Some("org"))] {
            assert_eq!(own_host_names(hostname, domain).split(' ').next_back(), Some("mq"), "{hostname}");
        }
        assert_eq!(own_host_names("mq.example.org", None), "mq.example.org mq");
    }
}
