//! The flags of `swarm update` that correspond to Traefik's static options.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use skep_routes::{Context, Severity, Tls, TraefikConfig};

use crate::flat::{Options, children, is_enabled, is_within};
use crate::load::{Configuration, address_port};
use crate::report::Report;
use crate::service::{Service, resolve};

const WITHOUT_FLAGS: [(&str, Severity, &str); 11] = [
    ("accesslog", Severity::Note, "skep's log has its own format and no filters: see `skep route logs`"),
    ("api", Severity::Note, "Traefik's API and dashboard end with it: see `skep route ls` and `skep dashboard`"),
    ("experimental", Severity::Warning, "skep has neither Traefik's plugins nor its experimental features"),
    ("file.directory", Severity::Refused, VERSION1_FILES),
    ("file.filename", Severity::Refused, VERSION1_FILES),
    ("frontends", Severity::Refused, VERSION1_FILES),
    ("hub", Severity::Warning, "skep does not connect to Traefik Hub, so its policies do not apply"),
    ("log", Severity::Note, "it concerns Traefik itself"),
    ("metrics", Severity::Warning, "the agent's metrics count requests under other names: update your queries"),
    ("pilot", Severity::Note, "it concerns Traefik itself"),
    ("tracing", Severity::Warning, "skep's proxy records no traces"),
];
const VERSION1_FILES: &str = "skep does not read the frontends in Traefik 1's files: move them to labels or routes";

/// Adds the equivalent `swarm update` flags to the report, and a finding for each static option that has no such flag.
pub(crate) fn suggest(options: &Options, services: &[Service], dns_domains: &[String], report: &mut Report) {
    let is_behind_mesh = services.iter().any(|service| service.is_traefik() && service.is_on_ingress);
    suggest_networks(options, "forwardedheaders", "--proxy-trusted-from", is_behind_mesh, report);
    suggest_networks(options, "proxyprotocol", "--proxy-protocol-from", is_behind_mesh, report);
    if is_enabled(options, "ping") {
        let is_public = options.get("ping.entrypoint").is_some_and(|it| is_public(options, &it.to_ascii_lowercase()));
        if is_public {
            report.add_flag("--proxy-health-path", "/ping");
        } else {
            let message = "skep has no separate port for it: if a load balancer uses it, set --proxy-health-path /ping, \
                           which takes that path on the proxy's ports";
            report.add(Severity::Note, "ping", message);
        }
    }
    for (section, severity, message) in WITHOUT_FLAGS.into_iter().filter(|entry| is_enabled(options, entry.0)) {
        report.add(severity, section, message);
    }
    suggest_acme(options, dns_domains, report);
}

fn is_public(options: &Options, entrypoint: &str) -> bool {
    let published_port =
        options.get(&format!("entrypoints.{entrypoint}.publishedport")).and_then(|port| port.parse().ok());
    matches!(published_port.or(address_port(options, entrypoint)), Some(80 | 443))
}

fn suggest_networks(options: &Options, section: &str, flag: &str, is_behind_mesh: bool, report: &mut Report) {
    let mut network_lists = BTreeSet::new();
    for name in children(options, "entrypoints").iter().filter(|name| is_public(options, name)) {
        let [insecure_key, trusted_ips_key] =
            ["insecure", "trustedips"].map(|key| format!("entrypoints.{name}.{section}.{key}"));
        if is_enabled(options, &insecure_key) {
            let message =
                format!("skep does not trust every client: name the networks of your load balancers with {flag}");
            report.add(Severity::Warning, &insecure_key, message);
        }
        let networks =
            options.iter().filter(|(key, _)| is_within(key, &trusted_ips_key)).flat_map(|(_, list)| list.split(','));
        network_lists.insert(BTreeSet::from_iter(networks.map(str::trim).filter(|network| !network.is_empty())));
    }
    if network_lists.len() > 1 {
        let message = format!("the entrypoints trust different networks, but {flag} applies to both HTTP and HTTPS");
        report.add(Severity::Warning, &format!("entrypoints.*.{section}.trustedips"), message);
    }
    for network in network_lists.into_iter().flatten() {
        let is_private =
            network.split('/').next().and_then(|it| it.parse().ok()).is_some_and(|it: Ipv4Addr| it.is_private());
        if network.ends_with("/0") {
            report.add(
                Severity::Warning,
                network,
                format!("every client could choose its address: give {flag} only your load balancers"),
            );
            continue;
        }
        if is_private && is_behind_mesh {
            let message = format!(
                "Docker's routing mesh hides the sender, so this may be the ingress network. skep sees the real address: give {flag} \
                 that of your load balancer"
            );
            report.add(Severity::Warning, network, message);
        }
        report.add_flag(flag, network);
    }
}

/// The domains that Traefik validates by DNS-01; `""` for all, if it has no other kind of resolver.
pub(crate) fn dns_domains(configuration: &Configuration, services: &[Service]) -> Vec<String> {
    let options = &configuration.static_options;
    let uses = |name: &str, kind: &str| {
        is_enabled(options, &format!("certificatesresolvers.{}.acme.{kind}challenge", name.to_ascii_lowercase()))
    };
    let resolvers = children(options, "certificatesresolvers");
    if !resolvers.iter().any(|name| uses(name, "dns")) {
        return Vec::new();
    }
    if resolvers.iter().all(|name| uses(name, "dns") || !(uses(name, "http") || uses(name, "tls"))) {
        return vec![String::new()];
    }
    // The certificates that are left without the other resolvers.
    let without_others = |options: &Options| {
        let convert = |(key, value): (&String, &String)| match key.to_ascii_lowercase().strip_suffix(".certresolver") {
            Some(tls) if !uses(value, "dns") => (key[..tls.len()].to_owned(), "true".to_owned()),
            _ => (key.clone(), value.clone()),
        };
        Options::from_iter(options.iter().map(convert))
    };
    let traefik = TraefikConfig::parse(&without_others(options), &without_others(&configuration.dynamic_options));
    let context = Context { traefik: Some(traefik.into()), dns_domains: vec![String::new()], ..Context::default() };
    let services =
        services.iter().map(|it| Service { labels: without_others(&it.labels), routes: Vec::new(), ..it.clone() });
    let hosts =
        resolve(&Vec::from_iter(services), &context).certificates.into_iter().filter(|(_, tls)| *tls == Tls::Acme);
    let domains = BTreeSet::from_iter(hosts.map(|(host, _)| host.trim_start_matches("*.").to_owned()));
    domains.iter().filter(|name| !domains.iter().any(|parent| name.ends_with(&format!(".{parent}")))).cloned().collect()
}

fn suggest_acme(options: &Options, dns_domains: &[String], report: &mut Report) {
    // A swarm has one ACME account, so the account flags come from the first resolver; staging resolvers sort last.
    let mut acme_sections = Vec::new();
    for resolver in children(options, "certificatesresolvers").iter().map(|it| format!("certificatesresolvers.{it}")) {
        match format!("{resolver}.acme") {
            section if is_enabled(options, &section) => acme_sections.push(section),
            _ => {
                report.add(Severity::Warning, &resolver, "skep orders only by ACME: put these certificates in secrets")
            }
        }
    }
    let option_value = |section: &str, key: &str| options.get(&format!("{section}.{key}")).filter(|it| !it.is_empty());
    acme_sections.sort_by_key(|section| option_value(section, "caserver").is_some_and(|url| url.contains("staging")));
    let Some(first_section) = acme_sections.first() else { return };
    report.add_flag("--acme-email", option_value(first_section, "email").map_or("ADDRESS", |it| it));
    if let Some(url) = option_value(first_section, "caserver") {
        report.add_flag("--acme-directory", url);
    }
    let any_section_enables =
        |key: &str| acme_sections.iter().any(|section| is_enabled(options, &format!("{section}.{key}")));
    match (any_section_enables("httpchallenge"), any_section_enables("tlschallenge")) {
        (true, false) => report.add_flag("--acme-challenge", "http-01"),
        (false, true) => report.add_flag("--acme-challenge", "tls-alpn-01"),
        _ => {}
    }
    for section in &acme_sections {
        if ["email", "caserver"].iter().any(|key| option_value(section, key) != option_value(first_section, key)) {
            report.add(
                Severity::Warning,
                section,
                format!("a swarm has one ACME account: the flags are those of {first_section}"),
            );
        }
        for option in children(options, section) {
            let key = format!("{section}.{option}");
            let (severity, message) = match option.as_str() {
                _ if !is_enabled(options, &key) => continue,
                "email" | "caserver" | "httpchallenge" | "tlschallenge" => continue,
                "storage" => (Severity::Note, "to keep its certificates, give this file to `skep route import-certs`"),
                "dnschallenge" => {
                    for domain in dns_domains {
                        report.add_flag("--acme-dns", format!("{domain}=DNS_SECRET").trim_start_matches('='));
                    }
                    (
                        Severity::Warning,
                        match option_value(&key, "provider").map(String::as_str) {
                            Some("cloudflare" | "rfc2136" | "httpreq") => {
                                "its credentials and options are not imported: put them in a secret for --acme-dns"
                            }
                            _ => {
                                "skep lacks this DNS provider: use an HTTP hook, or delegate by CNAME to Cloudflare or RFC 2136"
                            }
                        },
                    )
                }
                "eab" if section == first_section => {
                    report.add_flag("--acme-eab", "EAB_SECRET");
                    (Severity::Warning, "its key is not imported: put it in a secret for --acme-eab")
                }
                "cacertificates" if section == first_section => {
                    report.add_flag("--acme-ca", "CA_FILE");
                    (Severity::Warning, "they are not imported: name their file with --acme-ca")
                }
                _ => (Severity::Note, "skep has no such setting"),
            };
            report.add(severity, &key, message);
        }
    }
}
