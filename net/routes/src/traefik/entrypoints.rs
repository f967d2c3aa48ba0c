//! Traefik's entrypoints: which of them the proxy's two listeners replace, and what they add to their routers.

use std::collections::BTreeMap;

use super::labels::{Labels, TEXT, reference};
use super::tls::{RouterTls, report_parameters};
use crate::error::{Error, Result, bail, error};
use crate::{Schemes, values};

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Entrypoint {
    /// The proxy listener that replaces this entrypoint; `None` for a private or additional port.
    pub(super) listener: Option<Schemes>,
    pub(super) is_default: bool,
    pub(super) redirect: Option<Redirection>,
    pub(super) middlewares: Vec<String>,
    pub(super) tls: Option<RouterTls>,
    /// A semicolon does not separate query parameters.
    pub(super) encodes_semicolons: bool,
    /// Errors that cause all of this entrypoint's routers to be rejected.
    pub(super) errors: Vec<Error>,
}

/// A redirect to HTTPS, for the requests of all routers up to a priority.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Redirection {
    pub(super) port: Option<u16>,
    pub(super) permanent: bool,
    pub(super) priority: i64,
}

/// The listener that an entrypoint's name usually stands for.
pub(super) fn by_name(name: &str) -> Result<Schemes> {
    match name.to_ascii_lowercase().replace(['-', '_'], "").as_str() {
        "web" | "http" | "insecure" | "webinsecure" => Ok(Schemes::Http),
        "websecure" | "https" | "secure" | "websecured" => Ok(Schemes::Https),
        _ => bail!(
            "the entrypoint {name:?} is unknown, and may be a private port: give Traefik's static configuration to \
             `skep route import`, or use web or websecure if the route is public"
        ),
    }
}

pub(super) fn read(options: &mut Labels) -> Result<BTreeMap<String, Entrypoint>> {
    let default_entrypoints = options.list("defaultentrypoints", |name| Ok(name.to_ascii_lowercase()))?;
    let mut entrypoint_options = options.subtree("entrypoints");
    entrypoint_options.accept_default("", "true");
    entrypoint_options.optional::<()>("", |_| bail!("write each option as entrypoints.NAME.OPTION"))?;
    let mut sections = entrypoint_options.children();
    let listeners = assign_listeners(&mut sections)?;
    let mut entrypoints = BTreeMap::new();
    for (name, mut section) in sections {
        let listener = listeners.get(&name).copied();
        let mut entrypoint =
            Entrypoint { listener, is_default: default_entrypoints.contains(&name), ..Entrypoint::default() };
        entrypoint.is_default |= section.flag("asdefault")?;
        if listener.is_some() {
            entrypoint.read_options(section, &listeners);
        } else {
            section.warn("", "it is not served, since it is not port 80 or 443 of all addresses");
        }
        entrypoints.insert(name, entrypoint);
    }
    if entrypoints.values().all(|parsed_entrypoint| !parsed_entrypoint.is_default) {
        entrypoints
            .values_mut()
            .for_each(|parsed_entrypoint| parsed_entrypoint.is_default = parsed_entrypoint.listener.is_some());
    }
    Ok(entrypoints)
}

/// Assigns each of the proxy's listeners to the entrypoint that matches it best: by published port, then by listening port, then by name.
fn assign_listeners(sections: &mut [(String, Labels)]) -> Result<BTreeMap<String, Schemes>> {
    let listener_for_port = |port: Option<u16>| match port? {
        80 => Some(Schemes::Http),
        443 => Some(Schemes::Https),
        _ => None,
    };
    let mut entrypoint_candidates = Vec::new();
    for (name, section) in sections {
        let address = section.optional("address", TEXT)?.unwrap_or_default().to_ascii_lowercase();
        let published_port = section.optional("publishedport", values::number::<u16>)?;
        let (host, port) = address.trim_end_matches("/tcp").rsplit_once(':').unwrap_or((&address, ""));
        let is_public = matches!(host, "" | "0.0.0.0" | "[::]") && published_port != Some(0);
        let listener_guesses =
            [listener_for_port(published_port), listener_for_port(port.parse().ok()), by_name(name).ok()];
        let best_guess = listener_guesses.into_iter().enumerate().find_map(|(rank, listener)| Some((rank, listener?)));
        if let Some((rank, listener)) =
            best_guess.filter(|(rank, _)| !port.ends_with("/udp") && (is_public || *rank == 0))
        {
            let other_port =
                published_port.or(port.parse().ok()).filter(|port| listener_for_port(Some(*port)).is_none());
            entrypoint_candidates.push(((other_port.is_some(), rank), listener, other_port, &*name, &*section));
        }
    }
    let mut listeners = BTreeMap::new();
    for (listener, flag) in [(Schemes::Http, "--proxy-http-port"), (Schemes::Https, "--proxy-https-port")] {
        let listener_candidates = entrypoint_candidates.iter().filter(|candidate| candidate.1 == listener);
        let Some((rank, _, port, name, section)) = listener_candidates.clone().min_by_key(|candidate| candidate.0)
        else {
            continue;
        };
        if listener_candidates.filter(|candidate| candidate.0 == *rank).count() > 1 {
            return Err(
                section.error("", error!("another entrypoint may be the public one: set publishedPort on that"))
            );
        }
        if let Some(port) = port {
            section.warn("", format!("its routers move from port {port} to the port that {flag} sets"));
        }
        listeners.insert((*name).clone(), listener);
    }
    Ok(listeners)
}

impl Entrypoint {
    fn read_options(&mut self, mut section: Labels, listeners: &BTreeMap<String, Schemes>) {
        // `route check` turns `forwardedheaders` and `proxyprotocol` into flags of `swarm update`.
        section.ignore(&["", "forwardedheaders", "proxyprotocol"]);
        section.accept_default("http", "true");
        section.accept_default("http.sanitizepath", "true");
        section.accept_default("http.underscoreheadersstrategy", "keep");
        section
            .values
            .retain(|key, value| !key.starts_with("http.encodedcharacters") || values::boolean(value) != Ok(true));
        section.not_needed(&["reuseport", "allowacmebypass", "observability", "udp"], "it concerns Traefik itself");
        section.no_effect(&["http3", "enablehttp3"], "the proxy speaks HTTP/1.1 and HTTP/2");
        section.no_effect(&["http2", "http.maxheaderbytes"], "the proxy's limits are fixed");
        section.no_effect(&["transport"], "set a router's timeout with the label skep.routers.NAME.idle-timeout");
        section.no_effect(&["http.sanitizepath"], "paths are always normalised for routing");
        section.no_effect(&["compress"], "use a compress middleware");
        let parse_results = [
            section.list("http.middlewares", reference).map(|names| self.middlewares = names),
            section.flag("http.encodequerysemicolons").map(|flag| self.encodes_semicolons = flag),
            RouterTls::read(section.subtree("http.tls")).map(|tls| self.tls = tls),
            self.read_v1_tls(section.subtree("tls")),
            self.read_redirect(section.subtree("http.redirections.entrypoint"), "to", listeners),
            self.read_redirect(section.subtree("redirect"), "entrypoint", listeners),
            section.finish(),
        ];
        if self.encodes_semicolons {
            section.warn("http.encodequerysemicolons", "queries reach the tasks unchanged");
        }
        self.errors = parse_results.into_iter().filter_map(Result::err).collect();
    }

    fn read_v1_tls(&mut self, mut tls: Labels) -> Result<()> {
        if !tls.is_empty() {
            self.tls = Some(RouterTls::default());
        }
        tls.ignore(&[""]);
        report_parameters(&mut tls);
        tls.no_effect(
            &["certificates", "defaultcertificate"],
            "put the certificate in a secret for --proxy-fallback-cert",
        );
        tls.finish()
    }

    /// Reads an entrypoint's redirect. `key` is the option that names the destination: `to`, or `entrypoint` in Traefik 1, whose redirects
    /// are temporary by default.
    fn read_redirect(&mut self, mut section: Labels, key: &str, listeners: &BTreeMap<String, Schemes>) -> Result<()> {
        if section.is_empty() {
            return Ok(());
        }
        let port = section.required(key, |redirect_target| match redirect_target.strip_prefix(':') {
            _ if self.listener != Some(Schemes::Http) => {
                bail!("only HTTP can be redirected: use a redirectregex middleware")
            }
            Some(port) => Ok(Some(values::port(port)?).filter(|port| *port != 443)),
            None if listeners.get(&redirect_target.to_ascii_lowercase()) == Some(&Schemes::Https) => Ok(None),
            None => bail!("{redirect_target:?} is not the entrypoint on port 443: name that, or write :PORT"),
        })?;
        section.accept_default("scheme", "https");
        let is_permanent = section.optional("permanent", values::boolean)?.unwrap_or(key == "to");
        let priority = section.optional("priority", values::number)?.unwrap_or(i64::MAX - 1);
        if !is_permanent || port.is_some() {
            section.warn(
                "",
                "a router that is not on this entrypoint is redirected permanently, to the proxy's HTTPS port",
            );
        }
        // As for any Traefik router, priority 0 means that the length of the rule is used as the priority.
        let priority = if priority == 0 { "HostRegexp(`^.+$`)".len() as i64 } else { priority };
        self.redirect = Some(Redirection { port, permanent: is_permanent, priority });
        section.finish()
    }
}
