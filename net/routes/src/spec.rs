//! The syntax of `--route`: `HOST[/PATH]:PORT` and options, separated by commas.

use std::fmt::{self, Display, Formatter};
use std::str::FromStr;

use skep_common::suggest::closest_match;

use crate::error::{Error, Result, bail, error};
use crate::{
    BasicAuth, ForwardAuth, Headers, HostMatch, Matcher, Middleware, PathMatch, RateLimit, Redirect, Route, Schemes,
    StickyCookie, Target, Tls, values,
};

/// All options, in canonical order.
const OPTIONS: [&str; 21] = [
    "host",
    "path",
    "target",
    "protocol",
    "tls",
    "https-redirect",
    "sticky",
    "idle-timeout",
    "allow",
    "rate-limit",
    "rate-burst",
    "max-body",
    "basic-auth",
    "forward-auth",
    "forward-auth-header",
    "redirect",
    "permanent",
    "strip-prefix",
    "request-header",
    "header",
    "compress",
];
const FLAGS: [&str; 5] = ["https-redirect", "sticky", "permanent", "strip-prefix", "compress"];
const REPEATABLE: [&str; 4] = ["allow", "forward-auth-header", "request-header", "header"];
/// Options that have no effect without another.
const REQUIREMENTS: [(&str, &str); 8] = [
    ("rate-burst", "rate-limit"),
    ("forward-auth-header", "forward-auth"),
    ("permanent", "redirect"),
    ("strip-prefix", "path"),
    ("strip-prefix", "target"),
    ("protocol", "target"),
    ("sticky", "target"),
    ("request-header", "target"),
];
const OPTIONS_MAX: usize = 1000;

/// A valid route as a user declares it. `Display` gives its canonical text, which parses to an equal value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteSpec {
    /// Normalised, in canonical order, and without those that are at their default.
    options: Vec<(&'static str, String)>,
}

impl RouteSpec {
    /// From names and values. A flag's value is `true`, `false`, or empty for `true`.
    ///
    /// # Errors
    /// An option is unknown, invalid, missing or repeated, or contradicts another.
    pub fn from_options(options: &[(String, String)]) -> Result<Self> {
        let spec = Self::normalize(options)?;
        spec.check_combination()?;
        Ok(spec)
    }

    /// `HOST[/PATH]`, which identifies the route.
    pub fn name(&self) -> String {
        values::bracketed(self.get("host").unwrap_or_default()) + self.get("path").unwrap_or_default()
    }

    /// The options in canonical order, as [`from_options`](Self::from_options) takes them.
    pub fn options(&self) -> Vec<(String, String)> {
        self.options.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect()
    }

    /// The names of the secrets that it uses.
    pub fn secrets(&self) -> Vec<String> {
        let names = self.options.iter().filter_map(|(name, value)| split_secret(name, value));
        let mut names: Vec<String> = names.map(|(_, secret)| secret.to_owned()).collect();
        names.dedup();
        names
    }

    /// Replaces the name of each secret, as a stack does to add its namespace.
    pub fn rename_secrets(&mut self, rename: impl Fn(&str) -> String) {
        for (name, value) in &mut self.options {
            if let Some((prefix, secret)) = split_secret(name, value) {
                *value = format!("{prefix}{}", rename(secret));
            }
        }
    }

    fn all(&self, wanted: &'static str) -> impl Iterator<Item = &str> {
        self.options.iter().filter(move |(name, _)| *name == wanted).map(|(_, value)| value.as_str())
    }

    fn get(&self, name: &'static str) -> Option<&str> {
        self.all(name).next()
    }

    pub(crate) fn has(&self, name: &'static str) -> bool {
        self.get(name).is_some()
    }

    fn parsed<T>(&self, name: &'static str, parse: impl Fn(&str) -> Result<T>) -> Result<Option<T>> {
        self.get(name).map(parse).transpose()
    }

    /// Checks each option on its own.
    fn normalize(given: &[(String, String)]) -> Result<Self> {
        if given.len() > OPTIONS_MAX {
            bail!("a route is limited to {OPTIONS_MAX} options");
        }
        if let Some((name, _)) =
            given.iter().find(|(name, _)| !OPTIONS.iter().any(|known| known.eq_ignore_ascii_case(name)))
        {
            return Err(unknown_option(name));
        }
        let mut options = Vec::new();
        for name in OPTIONS {
            for (index, (_, value)) in given.iter().filter(|(key, _)| key.eq_ignore_ascii_case(name)).enumerate() {
                if index > 0 && !REPEATABLE.contains(&name) {
                    bail!("the route option {name} is given twice");
                }
                let value = match value.trim() {
                    "" if FLAGS.contains(&name) => "true",
                    "" => bail!("the route option {name} needs a value"),
                    value => value,
                };
                let value = normalize_value(name, value).map_err(|error| error.context(format!("invalid {name}")))?;
                options.extend(value.map(|value| (name, value)));
            }
        }
        let spec = Self { options };
        if !spec.has("host") {
            bail!("the route has no host: write HOST[/PATH]:PORT, or * as the host for all names");
        }
        Ok(spec)
    }

    fn check_combination(&self) -> Result<()> {
        match (self.has("target"), self.has("redirect")) {
            (false, false) => {
                bail!("the route has no target: add the container's port, as in {}:8080, or redirect=URL", self.name())
            }
            (true, true) => bail!("the route has both a target port and a redirect: remove one"),
            _ => {}
        }
        if let Some((name, needed)) = REQUIREMENTS.iter().find(|(name, needed)| self.has(name) && !self.has(needed)) {
            bail!("the route option {name} needs {needed}: add that, or remove {name}");
        }
        let host = self.matcher()?.host;
        let is_name = matches!(&host, HostMatch::Exact(name) if !values::is_address(name));
        let needs_acme = self.get("tls").map_or_else(|| values::default_tls(&host) == Tls::Off, |tls| tls == "acme");
        if needs_acme && !is_name {
            bail!(
                "skep orders no ACME certificate for a wildcard or an IP address: give {host} tls=secret:NAME, tls=internal or tls=off"
            );
        }
        Ok(())
    }

    /// Reads only the host and the path, so that a route with an invalid option can still be named.
    pub(crate) fn parse_name(text: &str) -> Result<Self> {
        let mut options = split_options(text)?;
        options.retain(|(name, _)| name == "host" || name == "path");
        Self::normalize(&options)
    }

    pub(crate) fn matcher(&self) -> Result<Matcher> {
        let schemes = match (self.get("tls"), self.get("https-redirect")) {
            (Some("off"), _) => Schemes::Http,
            (_, Some("false")) => Schemes::Both,
            _ => Schemes::Https,
        };
        Ok(Matcher {
            host: values::host(self.get("host").unwrap_or_default())?,
            path: self.get("path").map_or(PathMatch::Any, |path| PathMatch::Segments(path.to_owned())),
            schemes,
            ..Matcher::default()
        })
    }

    /// The route, without the default certificate source and the forward-auth target, which depend on other services.
    pub(crate) fn to_route(&self, service_id: &str, service_name: &str) -> Result<Route> {
        let protocol = self.parsed("protocol", values::protocol)?.unwrap_or_default();
        Ok(Route {
            matcher: self.matcher()?,
            tls: self.parsed("tls", tls)?.unwrap_or_default(),
            target: self.parsed("target", values::port)?.map(|port| Target {
                service_id: service_id.to_owned(),
                port,
                protocol,
            }),
            middlewares: self.middlewares()?,
            sticky: self.get("sticky").map(|name| StickyCookie {
                name: if name == "true" { values::default_cookie_name(service_name) } else { name.to_owned() },
                attributes: "Path=/; HttpOnly; SameSite=Lax".to_owned(),
            }),
            idle_timeout_seconds: self.parsed("idle-timeout", seconds)?,
            error: None,
        })
    }

    fn middlewares(&self) -> Result<Vec<Middleware>> {
        let networks = self.all("allow").map(values::network).collect::<Result<_>>()?;
        let burst = self.parsed("rate-burst", count)?;
        let rate =
            self.parsed("rate-limit", rate)?.map(|rate| RateLimit { burst: burst.unwrap_or(rate.burst), ..rate });
        let basic_auth = self.get("basic-auth").map(|secret| BasicAuth {
            secret: Some(secret.to_owned()),
            realm: "Restricted".to_owned(),
            remove_header: true,
            ..BasicAuth::default()
        });
        let forward_auth = self.get("forward-auth").map(|url| ForwardAuth {
            url: url.to_owned(),
            response_headers: self.all("forward-auth-header").map(str::to_owned).collect(),
            ..ForwardAuth::default()
        });
        let headers = Headers {
            request: self.all("request-header").map(values::header_line).collect::<Result<_>>()?,
            response: self.all("header").map(values::header_line).collect::<Result<_>>()?,
        };
        let steps = [
            self.has("allow").then_some(Middleware::Allow(networks)),
            rate.map(Middleware::RateLimit),
            self.parsed("max-body", size)?.map(Middleware::MaxBody),
            basic_auth.map(Middleware::BasicAuth),
            forward_auth.map(Middleware::ForwardAuth),
            self.get("strip-prefix").and(self.get("path")).map(|path| Middleware::StripPrefix(vec![path.to_owned()])),
            (headers != Headers::default()).then_some(Middleware::Headers(headers)),
            self.has("compress").then_some(Middleware::Compress),
            // In the place of the target, so that its response gets the headers.
            self.parsed("redirect", redirect)?.map(|to| Middleware::Redirect { to, permanent: self.has("permanent") }),
        ];
        Ok(steps.into_iter().flatten().collect())
    }
}

impl FromStr for RouteSpec {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::from_options(&split_options(text)?)
    }
}

impl Display for RouteSpec {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        let mut fields = Vec::from_iter(self.get("target").map(|port| format!("{}:{port}", self.name())));
        for (name, value) in &self.options {
            match *name {
                "host" | "path" | "target" if self.has("target") => {}
                flag if FLAGS.contains(&flag) && value == "true" => fields.push(flag.to_owned()),
                _ => fields.push(format!("{name}={value}")),
            }
        }
        for field in fields.iter_mut().filter(|field| field.contains([',', '"'])) {
            *field = format!("\"{}\"", field.replace('"', "\"\""));
        }
        formatter.write_str(&fields.join(","))
    }
}

/// The normalised `HOST[/PATH]` of a route's name or of a whole route.
///
/// # Errors
/// The host or the path is invalid.
pub fn route_name(text: &str) -> Result<String> {
    RouteSpec::parse_name(text).map(|spec| spec.name())
}

fn unknown_option(name: &str) -> Error {
    match if name == "port" { Some("target") } else { closest_match(name, OPTIONS) } {
        Some(known) => error!("unknown route option {name:?}: did you mean {known}?"),
        None if values::network(name).is_ok() => {
            error!("unknown route option {name:?}: repeat allow= for each network")
        }
        None => error!(
            "unknown route option {name:?}: put an option that contains a comma in double quotes. The options are {}",
            OPTIONS.join(", ")
        ),
    }
}

/// The text before a secret's name in an option's value, and that name.
fn split_secret<'a>(option: &str, value: &'a str) -> Option<(&'static str, &'a str)> {
    match option {
        "basic-auth" => Some(("", value)),
        "tls" => Some(("secret:", value.strip_prefix("secret:")?)),
        _ => None,
    }
}

/// Splits at commas, as CSV. Quotes may also enclose only the value; elsewhere they are literal.
fn split_fields(text: &str) -> Result<Vec<String>> {
    let mut fields = Vec::new();
    let mut rest = text;
    loop {
        rest = rest.trim_start();
        let (plain, after) = rest.split_at(rest.find(',').unwrap_or(rest.len()));
        let start = if plain.starts_with('"') { 0 } else { plain.find('=').map_or(0, |equals| equals + 1) };
        let (head, tail) = if plain[start..].starts_with('"') { rest.split_at(start) } else { (plain, after) };
        let mut field = head.to_owned();
        let mut parts = Vec::new();
        rest = tail;
        while let Some(quoted) = rest.strip_prefix('"') {
            let (part, after) =
                quoted.split_once('"').ok_or_else(|| error!("a double quote in the route is not closed"))?;
            parts.push(part);
            rest = after;
        }
        field.push_str(&parts.join("\""));
        fields.push(field);
        match rest.trim_start().strip_prefix(',') {
            Some(next) => rest = next,
            None if rest.trim().is_empty() => return Ok(fields),
            None => bail!("a comma must follow a closing double quote: write \"\" for a quote within quotes"),
        }
    }
}

fn split_options(text: &str) -> Result<Vec<(String, String)>> {
    let fields = split_fields(text)?;
    let mut options = Vec::new();
    for (index, field) in fields.iter().map(|field| field.trim()).enumerate() {
        if field.is_empty() {
            bail!("the route or one of its options is empty: write HOST[/PATH]:PORT[,OPTION...]");
        }
        let (name, value) = field.split_once('=').unwrap_or((field, ""));
        let is_option =
            if field.contains('=') { !name.contains('/') } else { FLAGS.contains(&name) && fields.len() > 1 };
        // An unset variable must not turn a flag on.
        if field.contains('=') && value.is_empty() && FLAGS.iter().any(|flag| flag.eq_ignore_ascii_case(name.trim())) {
            bail!("the route option {name} needs a value after =: write true or false");
        }
        if index > 0 || is_option {
            options.push((name.trim().to_ascii_lowercase(), value.to_owned()));
        } else {
            options.extend(split_short_form(field)?);
        }
    }
    Ok(options)
}

/// `HOST[/PATH][:PORT]`.
fn split_short_form(text: &str) -> Result<Vec<(String, String)>> {
    if text.contains("://") {
        bail!("a route has no scheme: write HOST[/PATH]:PORT, and add tls=off for plain HTTP");
    }
    let (server, path) = text.split_at(text.find('/').unwrap_or(text.len()));
    let (host, port) = values::split_port(server)?;
    let (path, port) = match (port, path.rsplit_once(':')) {
        _ if path.is_empty() => (None, port),
        (Some(port), _) => bail!("the container's port comes last: write {host}{path}:{port}"),
        (None, Some((path, port))) if values::is_digits(port) => (Some(path), Some(port)),
        (None, _) => (Some(path), None),
    };
    let options = [("host", Some(host)), ("path", path), ("target", port)];
    Ok(options.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned()))).collect())
}

/// `None` for the default. Sizes, rates and durations keep the user's units.
fn normalize_value(name: &str, text: &str) -> Result<Option<String>> {
    let lower = text.to_ascii_lowercase();
    let value = match name {
        "host" => values::host(text)?.to_string(),
        "path" if text.contains('*') => {
            bail!("{text:?} has a wildcard: leave it out, since a path also matches everything below it")
        }
        "path" => values::path(text)?.trim_end_matches('/').to_owned(),
        "target" => values::port(text)?.to_string(),
        "protocol" => values::protocol(text).and(Ok(lower))?,
        "tls" => tls(text)?.to_string(),
        "sticky" if ["yes", "no", "on", "off"].contains(&lower.as_str()) => {
            bail!("write true, false or a cookie's name")
        }
        "sticky" if values::boolean(text).is_err() => values::cookie_name(text)?,
        "idle-timeout" => seconds(text).map(|_| text.to_owned())?,
        "allow" => values::network(text)?.to_string(),
        "rate-limit" => rate(text).map(|_| text.to_owned())?,
        "rate-burst" => count(text)?.to_string(),
        "max-body" => size(text).map(|_| text.to_owned())?,
        "basic-auth" => secret_name(text)?,
        "forward-auth" => values::url(text)?.text,
        "forward-auth-header" => values::header_name(text)?,
        "redirect" => redirect(text).map(|_| text.to_owned())?,
        "request-header" | "header" => values::header_line(text).map(|(name, value)| format!("{name}:{value}"))?,
        _ => values::boolean(text)?.to_string(),
    };
    let default = match name {
        "protocol" => "http",
        "https-redirect" => "true",
        flag if FLAGS.contains(&flag) => "false",
        _ => "",
    };
    Ok((value != default).then_some(value))
}

fn tls(text: &str) -> Result<Tls> {
    match (text, text.strip_prefix("secret:")) {
        (_, Some(name)) => secret_name(name).map(Tls::Secret),
        ("acme", _) => Ok(Tls::Acme),
        ("internal", _) => Ok(Tls::Internal),
        ("off", _) => Ok(Tls::Off),
        _ => bail!("{text:?} is none of acme, internal, secret:NAME and off"),
    }
}

/// The error does not show the text, which may be a password.
fn secret_name(text: &str) -> Result<String> {
    skep_common::names::check_blob_name(text).map_err(|error| error!("expected the name of a secret: {error}"))?;
    Ok(text.to_owned())
}

fn seconds(text: &str) -> Result<u32> {
    let milliseconds = values::milliseconds(text)?;
    let seconds =
        u32::try_from(milliseconds / 1000).ok().filter(|seconds| *seconds > 0 && milliseconds.is_multiple_of(1000));
    seconds.ok_or_else(|| error!("{text:?} is not a whole number of seconds from 1 to {}", u32::MAX))
}

fn count(text: &str) -> Result<u32> {
    text.parse()
        .ok()
        .filter(|count| *count > 0)
        .ok_or_else(|| error!("{text:?} is not a whole number from 1 to {}", u32::MAX))
}

fn rate(text: &str) -> Result<RateLimit> {
    let (requests, period_ms) = match text.split_once('/') {
        Some((requests, "s")) => (count(requests)?, 1000),
        Some((requests, "m")) => (count(requests)?, 60_000),
        Some((requests, "h")) => (count(requests)?, 3_600_000),
        _ => bail!("{text:?} is not a rate: write N/s, N/m or N/h"),
    };
    Ok(RateLimit { requests, period_ms, burst: requests })
}

fn size(text: &str) -> Result<u64> {
    match skep_common::human::parse_binary_size(text) {
        Ok(0) => bail!("the size must be at least 1 byte: leave the option out for no limit"),
        Ok(bytes) => Ok(bytes.unsigned_abs()),
        Err(_) => bail!("{text:?} is not a size, such as 512k or 10m"),
    }
}

fn redirect(text: &str) -> Result<Redirect> {
    if text.starts_with('/') && !text.starts_with("//") {
        return values::url_text(text).map(Redirect::Location);
    }
    let url = values::url(text)?;
    Ok(if url.is_origin { Redirect::Origin(url.text) } else { Redirect::Location(url.text) })
}
