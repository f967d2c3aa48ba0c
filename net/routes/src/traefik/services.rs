//! What Traefik calls services, and the transports by which it reaches their servers.

use super::TraefikConfig;
use super::labels::Labels;
use crate::declaration::{Backend, HostHeader};
use crate::error::{Result, bail, error};
use crate::{FILE_PROVIDER, Protocol, ServiceInput, StickyCookie, Target, TaskTls, values};

/// The settings of a Traefik `serversTransport`, which configures connections to backend servers.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Transport {
    skip_verify: bool,
    server_name: Option<String>,
}

impl Transport {
    pub(super) fn read(mut options: Labels) -> Result<Self> {
        options.ignore(&[""]);
        options.not_needed(&["maxidleconnsperhost", "disablehttp2"], "the proxy manages its connections to tasks");
        options
            .no_effect(&["forwardingtimeouts"], "set a router's timeout with the label skep.routers.NAME.idle-timeout");
        options.no_effect(&["rootcas"], "name a secret with these roots in the label skep.services.NAME.ca");
        let transport = Self {
            skip_verify: options.flag("insecureskipverify")?,
            server_name: options.optional("servername", values::host_name)?,
        };
        options.finish().inspect_err(|error| options.warn("", error))?;
        Ok(transport)
    }
}

/// Parses a Traefik service (a route's backend) from its `http.services.NAME` labels and skep's own `skep.services.NAME` labels. `service`
/// is the swarm service that has the labels, or `None` if they come from a Traefik configuration file.
pub(super) fn backend(
    service: Option<&ServiceInput<'_>>,
    mut labels: Labels,
    mut skep_labels: Labels,
    config: &TraefikConfig,
) -> Result<Backend> {
    let mut balancer_labels = labels.subtree("loadbalancer");
    labels.finish()?;
    balancer_labels.no_effect(&["healthcheck", "passivehealthcheck"], "give the service a health check of its own");
    balancer_labels.no_effect(&["strategy", "server.weight"], "the proxy spreads requests over all tasks");
    balancer_labels.not_needed(&["responseforwarding"], "responses are passed on at once");
    let (scheme, port, host) = match (server_url(&mut balancer_labels)?, service) {
        (Some((scheme, url)), _) => (scheme, Ok(url.port), Some(url)),
        (None, Some(service)) => {
            let scheme = balancer_labels.optional("server.scheme", server_scheme)?.unwrap_or_default();
            (scheme, container_port(service, &mut balancer_labels, "server.port"), None)
        }
        (None, None) => return Err(balancer_labels.error("servers", error!("no server has a url: add one"))),
    };
    let servers_transport =
        balancer_labels.optional("serverstransport", |name| transport_name(name, service.is_none(), config))?;
    let name = host.as_ref().map(|url| url.host.clone());
    let tls = scheme
        .has_tls
        .then(|| task_tls(config, &servers_transport.unwrap_or_default(), name.clone(), &mut skep_labels));
    let tls = tls.transpose().map_err(|error| balancer_labels.error("", error))?;
    let host_header = match (balancer_labels.optional("passhostheader", values::boolean)?, &host) {
        (Some(false), Some(url)) => HostHeader::Fixed(url.text.split('/').nth(2).unwrap_or_default().to_owned()),
        (Some(false), None) => HostHeader::Task,
        _ => HostHeader::Client,
    };
    let sticky_cookie =
        sticky(service.map_or(&labels.prefix, |swarm_service| swarm_service.name), balancer_labels.subtree("sticky"))?;
    balancer_labels.finish()?;
    skep_labels.finish()?;
    let service_id = service.map_or(FILE_PROVIDER, |swarm_service| swarm_service.id).to_owned();
    let target = Target { service_id, port: port?, protocol: scheme.protocol, tls };
    Ok(Backend { target, host: name, sticky: sticky_cookie, host_header })
}

#[derive(Default)]
pub(super) struct ServerScheme {
    pub(super) protocol: Protocol,
    pub(super) has_tls: bool,
}

pub(super) fn server_scheme(text: &str) -> Result<ServerScheme> {
    match text.to_ascii_lowercase().as_str() {
        "http" | "ws" => Ok(ServerScheme::default()),
        "https" | "wss" => Ok(ServerScheme { protocol: Protocol::Http, has_tls: true }),
        "h2c" => Ok(ServerScheme { protocol: Protocol::H2c, has_tls: false }),
        _ => bail!("the proxy does not speak {text:?} to tasks: use http, https or h2c"),
    }
}

/// Reads the load balancer's server URL. Its path is ignored, as in Traefik.
fn server_url(balancer_labels: &mut Labels) -> Result<Option<(ServerScheme, values::Url)>> {
    if balancer_labels.values.contains_key("servers[1].url") {
        return Err(
            balancer_labels.error("servers", error!("several servers are not supported: name one swarm service"))
        );
    }
    balancer_labels.ignore(&["servers[0].weight"]);
    let server = if balancer_labels.values.contains_key("server.url") { "server" } else { "servers[0]" };
    balancer_labels.accept_default(&format!("{server}.preservepath"), "false");
    balancer_labels.optional(&format!("{server}.url"), |text| {
        let (scheme, rest) = text.split_once("://").ok_or_else(|| error!("write http://SERVICE:PORT"))?;
        let scheme = server_scheme(scheme)?;
        let url = values::url(&format!("{}://{rest}", if scheme.has_tls { "https" } else { "http" }))?;
        Ok((scheme, url))
    })
}

fn transport_name(text: &str, from_file_provider: bool, config: &TraefikConfig) -> Result<String> {
    let name = text.to_ascii_lowercase();
    match name.strip_suffix("@file").or(from_file_provider.then_some(&name)) {
        _ if name == "default@internal" => Ok(String::new()),
        Some(name) if config.transports.contains_key(name) => Ok(name.to_owned()),
        _ => bail!("{text:?} is unknown: name it as NAME@file, and give its file to `skep route import`"),
    }
}

/// The settings for TLS from the proxy to a task. `transport` names a `serversTransport`, or is `""` for the default, and `host` is that of
/// the server's URL.
pub(super) fn task_tls(
    config: &TraefikConfig,
    transport: &str,
    host: Option<String>,
    skep_labels: &mut Labels,
) -> Result<TaskTls> {
    let transport = config.transports.get(transport).cloned().transpose()?.unwrap_or_default();
    let ca_secret = skep_labels.optional("ca", |name| {
        skep_common::names::check_blob_name(name).map_err(|error| error!("expected the name of a secret: {error}"))?;
        Ok(name.to_owned())
    })?;
    let name = skep_labels.optional("server-name", values::host_name)?.or(transport.server_name).or(host);
    let skip_verify = transport.skip_verify && ca_secret.is_none();
    if !skip_verify && (ca_secret.is_none() || name.is_none()) {
        bail!(
            "the proxy cannot verify the tasks' certificate: set the labels skep.services.NAME.ca and \
             skep.services.NAME.server-name, or import a serversTransport with insecureSkipVerify"
        );
    }
    Ok(TaskTls { server_name: name.unwrap_or_default(), ca_secret, skip_verify, ..TaskTls::default() })
}

/// The port in a label, else the only one that the service publishes.
pub(super) fn container_port(service: &ServiceInput<'_>, labels: &mut Labels, key: &str) -> Result<u16> {
    match service.published_targets.split_first() {
        Some((port, other_ports))
            if !labels.values.contains_key(key) && other_ports.iter().all(|other_port| other_port == port) =>
        {
            Ok(*port)
        }
        _ => labels.required(key, values::port).map_err(|error| error!("{error}: set it to the container's port")),
    }
}

fn sticky(service_name: &str, mut labels: Labels) -> Result<Option<StickyCookie>> {
    if !labels.is_enabled()? || labels.optional("cookie", values::boolean)? == Some(false) {
        return Ok(None);
    }
    let parse_path = |text: &str| Ok(values::path(text)?.replace(';', "%3B"));
    let same_site = |text: &str| match ["None", "Lax", "Strict"]
        .into_iter()
        .find(|same_site_value| same_site_value.eq_ignore_ascii_case(text))
    {
        Some(value) => Ok(format!("SameSite={value}")),
        None => bail!("{text:?} is not none, lax or strict"),
    };
    let name = labels.optional("cookie.name", values::cookie_name)?;
    let mut cookie_attributes =
        vec![format!("Path={}", labels.optional("cookie.path", parse_path)?.as_deref().unwrap_or("/"))];
    let domain = labels.optional("cookie.domain", |text| values::host_name(text.trim_start_matches('.')))?;
    cookie_attributes.extend(domain.map(|domain| format!("Domain={domain}")));
    let max_age = labels.optional("cookie.maxage", values::number::<i64>)?.filter(|seconds| *seconds != 0);
    cookie_attributes.extend(max_age.map(|seconds| format!("Max-Age={}", seconds.max(0))));
    cookie_attributes.extend(labels.flag("cookie.httponly")?.then(|| "HttpOnly".to_owned()));
    cookie_attributes.extend(labels.optional("cookie.samesite", same_site)?);
    labels.not_needed(&["cookie.secure"], "the cookie is Secure exactly over HTTPS");
    labels.finish()?;
    Ok(Some(StickyCookie {
        name: name.unwrap_or_else(|| values::default_cookie_name(service_name)),
        attributes: cookie_attributes.join("; "),
    }))
}
