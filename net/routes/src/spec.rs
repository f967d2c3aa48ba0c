//! The syntax of `--route`: `HOST[/PATH]:PORT` and options, separated by commas.

use std::fmt::{self, Display, Formatter};
use std::str::FromStr;

use skep_common::suggest::closest_match;

use crate::error::{Error, Result, bail, error};
use crate::options::status_range;
use crate::{
    BasicAuth, ErrorPages, ForwardAuth, Headers, HostMatch, Matcher, Middleware, PageServer, PathMatch, Protocol,
    RateLimit, Redirect, Route, Schemes, StickyCookie, Target, TaskTls, Tls, values,
};

/// All options, in canonical order.
const OPTIONS: [&str; 27] = [
    "host",
    "path",
    "target",
    "protocol",
    "target-ca",
    "target-name",
    "target-verify",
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
    "error-page",
    "error-status",
    "buffer",
];
const FLAGS: [&str; 7] =
    ["https-redirect", "sticky", "permanent", "strip-prefix", "compress", "buffer", "target-verify"];
const REPEATABLE: [&str; 5] = ["allow", "forward-auth-header", "request-header", "header", "error-status"];
/// Pairs of an option and the other option that it requires in order to have an effect.
const REQUIREMENTS: [(&str, &str); 11] = [
    ("error-status", "error-page"),
    ("error-page", "target"),
    ("buffer", "target"),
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
    /// The options, normalised and in canonical order. Options at their default value are omitted.
    options: Vec<(&'static str, String)>,
}

impl RouteSpec {
    /// Builds a route from option names and values. A flag's value is `true`, `false`, or empty for `true`.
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

    /// The route's authentication and allow lists.
    pub fn protection(&self) -> crate::Protection {
        self.middlewares().unwrap_or_default().into_iter().collect()
    }

    /// The options in canonical order, as [`from_options`](Self::from_options) takes them.
    pub fn options(&self) -> Vec<(String, String)> {
        self.options.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect()
    }

    /// The names of the secrets that the route uses.
    pub fn secrets(&self) -> Vec<String> {
        let names = self.options.iter().filter_map(|(name, value)| split_secret(name, value));
        let mut names: Vec<String> = names.map(|(_, secret)| secret.to_owned()).collect();
        names.sort();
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

    fn all(&self, option_name: &'static str) -> impl Iterator<Item = &str> {
        self.options.iter().filter(move |(name, _)| *name == option_name).map(|(_, value)| value.as_str())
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
    fn normalize(input: &[(String, String)]) -> Result<Self> {
        if input.len() > OPTIONS_MAX {
            bail!("a route is limited to {OPTIONS_MAX} options");
        }
        if let Some((name, _)) =
            input.iter().find(|(name, _)| !OPTIONS.iter().any(|option_name| option_name.eq_ignore_ascii_case(name)))
        {
            return Err(unknown_option(name));
        }
        let mut options = Vec::new();
        for name in OPTIONS {
            for (index, (_, value)) in input.iter().filter(|(key, _)| key.eq_ignore_ascii_case(name)).enumerate() {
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
        if let Some((name, required_option)) =
            REQUIREMENTS.iter().find(|(name, required_option)| self.has(name) && !self.has(required_option))
        {
            bail!("the route option {name} needs {required_option}: add that, or remove {name}");
        }
        let host = self.matcher()?.host;
        let is_dns_name = matches!(&host, HostMatch::Exact(name) if !values::is_address(name));
        let has_no_default = values::default_tls(&host) == Tls::Off;
        let is_public_wildcard = has_no_default && matches!(host, HostMatch::Wildcard(_));
        match self.get("tls") {
            None if is_public_wildcard => bail!(
                "a wildcard has no default certificate: give {host} tls=acme (which needs --acme-dns), tls=secret:NAME, \
                 tls=internal or tls=off"
            ),
            tls if tls.map_or(has_no_default, |tls| tls == "acme") && !is_dns_name && !is_public_wildcard => {
                bail!("skep orders no ACME certificate for {host}: give it tls=secret:NAME, tls=internal or tls=off")
            }
            _ => self.task_tls().map(drop),
        }
    }

    fn task_tls(&self) -> Result<Option<TaskTls>> {
        if self.get("protocol") != Some("https") {
            return match ["target-ca", "target-name", "target-verify"].into_iter().find(|name| self.has(name)) {
                Some(name) => bail!("the route option {name} needs protocol=https: add that, or remove {name}"),
                None => Ok(None),
            };
        }
        let (ca_secret, skip_verify) = (self.get("target-ca").map(str::to_owned), self.has("target-verify"));
        if ca_secret.is_some() == skip_verify {
            bail!(
                "protocol=https needs either target-ca=SECRET, with the CA of the task's certificate, or target-verify=false"
            );
        }
        let server_name = match (self.get("target-name"), self.matcher()?.host) {
            (Some(name), _) => name.to_owned(),
            (None, HostMatch::Exact(name)) => name,
            _ if skip_verify => String::new(),
            _ => bail!("a wildcard route with target-ca needs target-name=NAME, a name in the task's certificate"),
        };
        Ok(Some(TaskTls { server_name, ca_secret, roots_pem: String::new(), skip_verify }))
    }

    fn error_pages(&self) -> Result<Option<ErrorPages>> {
        let Some((server, path)) = self.parsed("error-page", error_page)? else { return Ok(None) };
        let default_statuses = (!self.has("error-status")).then_some("502-504");
        Ok(Some(ErrorPages {
            statuses: self.all("error-status").chain(default_statuses).map(status_range).collect::<Result<_>>()?,
            rewrites: Vec::new(),
            server,
            target: None,
            path,
            // The service that serves the error pages does not need the client's credentials.
            request_headers: Some(vec!["accept".to_owned(), "accept-language".to_owned()]),
        }))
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
        let protocol = self.parsed("protocol", protocol)?.unwrap_or_default();
        let tls = self.task_tls()?;
        Ok(Route {
            matcher: self.matcher()?,
            tls: self.parsed("tls", tls_source)?.unwrap_or_default(),
            target: self.parsed("target", values::port)?.map(|port| Target {
                service_id: service_id.to_owned(),
                port,
                protocol,
                tls,
            }),
            middlewares: self.middlewares()?,
            sticky: self.get("sticky").map(|name| StickyCookie {
                name: if name == "true" { values::default_cookie_name(service_name) } else { name.to_owned() },
                attributes: "Path=/; HttpOnly; SameSite=Lax".to_owned(),
            }),
            idle_timeout_seconds: self.parsed("idle-timeout", seconds)?,
            task_as_host: false,
            error: None,
        })
    }

    fn middlewares(&self) -> Result<Vec<Middleware>> {
        let networks = self.all("allow").map(values::network).collect::<Result<_>>()?;
        let burst = self.parsed("rate-burst", count)?;
        let rate_limit = self
            .parsed("rate-limit", rate)?
            .map(|rate_limit| RateLimit { burst: burst.unwrap_or(rate_limit.burst), ..rate_limit });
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
        let middlewares = [
            self.has("allow").then_some(Middleware::Allow(networks)),
            rate_limit.map(Middleware::RateLimit),
            self.parsed("max-body", size)?.map(Middleware::MaxBody),
            basic_auth.map(Middleware::BasicAuth),
            forward_auth.map(Middleware::ForwardAuth),
            self.get("strip-prefix").and(self.get("path")).map(|path| Middleware::StripPrefix(vec![path.to_owned()])),
            (headers != Headers::default()).then_some(Middleware::Headers(headers)),
            self.has("compress").then_some(Middleware::Compress),
            self.error_pages()?.map(Middleware::ErrorPages),
            // Buffer after authentication, so that only authenticated clients use memory.
            self.has("buffer").then_some(Middleware::Buffer { max_response_bytes: None }),
            // The redirect comes last, in place of the target, so that the configured headers are added to its response.
            self.parsed("redirect", redirect)?.map(|to| Middleware::Redirect { to, permanent: self.has("permanent") }),
        ];
        Ok(middlewares.into_iter().flatten().collect())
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
        Some(suggestion) => error!("unknown route option {name:?}: did you mean {suggestion}?"),
        None if values::network(name).is_ok() => {
            error!("unknown route option {name:?}: repeat allow= for each network")
        }
        None => error!(
            "unknown route option {name:?}: put an option that contains a comma in double quotes. The options are {}",
            OPTIONS.join(", ")
        ),
    }
}

/// If a `--route` option refers to a swarm secret, splits its value into a prefix and the secret's name. For example, `tls=secret:cert`
/// gives `("secret:", "cert")`.
fn split_secret<'a>(option: &str, value: &'a str) -> Option<(&'static str, &'a str)> {
    match option {
        "basic-auth" | "target-ca" => Some(("", value)),
        "tls" => Some(("secret:", value.strip_prefix("secret:")?)),
        _ => None,
    }
}

/// Splits at commas, as CSV. Quotes may also enclose only the value; elsewhere they are literal.
fn split_fields(text: &str) -> Result<Vec<String>> {
    let mut fields = Vec::new();
    let mut unparsed_text = text;
    loop {
        unparsed_text = unparsed_text.trim_start();
        let (raw_field, remainder) = unparsed_text.split_at(unparsed_text.find(',').unwrap_or(unparsed_text.len()));
        let value_start =
            if raw_field.starts_with('"') { 0 } else { raw_field.find('=').map_or(0, |equals| equals + 1) };
        let (head, tail) = if raw_field[value_start..].starts_with('"') {
            unparsed_text.split_at(value_start)
        } else {
            (raw_field, remainder)
        };
        let mut field = head.to_owned();
        let mut quoted_parts = Vec::new();
        unparsed_text = tail;
        while let Some(quoted_text) = unparsed_text.strip_prefix('"') {
            let (quoted_content, remainder) =
                quoted_text.split_once('"').ok_or_else(|| error!("a double quote in the route is not closed"))?;
            quoted_parts.push(quoted_content);
            unparsed_text = remainder;
        }
        field.push_str(&quoted_parts.join("\""));
        fields.push(field);
        match unparsed_text.trim_start().strip_prefix(',') {
            Some(next) => unparsed_text = next,
            None if unparsed_text.trim().is_empty() => return Ok(fields),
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
        let is_named_option =
            if field.contains('=') { !name.contains('/') } else { FLAGS.contains(&name) && fields.len() > 1 };
        // Reject a flag with `=` and an empty value, so that an unset variable does not turn the flag on.
        if field.contains('=') && value.is_empty() && FLAGS.iter().any(|flag| flag.eq_ignore_ascii_case(name.trim())) {
            bail!("the route option {name} needs a value after =: write true or false");
        }
        if index > 0 || is_named_option {
            options.push((name.trim().to_ascii_lowercase(), value.to_owned()));
        } else {
            options.extend(split_short_form(field)?);
        }
    }
    Ok(options)
}

/// Converts the short form `HOST[/PATH][:PORT]` to route options.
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

/// Normalises an option's value; `None` if it is the default. Sizes, rates and durations keep the user's units.
fn normalize_value(name: &str, text: &str) -> Result<Option<String>> {
    let lowercase_text = text.to_ascii_lowercase();
    let value = match name {
        "host" => values::host(text)?.to_string(),
        "path" if text.contains('*') => {
            bail!("{text:?} has a wildcard: leave it out, since a path also matches everything below it")
        }
        "path" => values::path(text)?.trim_end_matches('/').to_owned(),
        "target" => values::port(text)?.to_string(),
        "protocol" => protocol(text).and(Ok(lowercase_text))?,
        "tls" => tls_source(text)?.to_string(),
        "sticky" if ["yes", "no", "on", "off"].contains(&lowercase_text.as_str()) => {
            bail!("write true, false or a cookie's name")
        }
        "sticky" if values::boolean(text).is_err() => values::cookie_name(text)?,
        "idle-timeout" => seconds(text).map(|_| text.to_owned())?,
        "allow" => values::network(text)?.to_string(),
        "rate-limit" => rate(text).map(|_| text.to_owned())?,
        "rate-burst" => count(text)?.to_string(),
        "max-body" => size(text).map(|_| text.to_owned())?,
        "basic-auth" | "target-ca" => secret_name(text)?,
        "target-name" => values::host_name(text)?,
        "error-page" => error_page(text).map(|_| text.to_owned())?,
        "error-status" => status_range(text).map(|_| text.to_owned())?,
        "forward-auth" => values::url(text)?.text,
        "forward-auth-header" => values::header_name(text)?,
        "redirect" => redirect(text).map(|_| text.to_owned())?,
        "request-header" | "header" => values::header_line(text).map(|(name, value)| format!("{name}:{value}"))?,
        _ => values::boolean(text)?.to_string(),
    };
    let default_value = match name {
        "protocol" => "http",
        "https-redirect" | "target-verify" => "true",
        flag if FLAGS.contains(&flag) => "false",
        _ => "",
    };
    Ok((value != default_value).then_some(value))
}

fn protocol(text: &str) -> Result<Protocol> {
    match text.to_ascii_lowercase().as_str() {
        "http" | "https" => Ok(Protocol::Http),
        "h2c" => Ok(Protocol::H2c),
        _ => bail!("the proxy does not speak {text:?} to tasks: use http, https, or h2c for gRPC"),
    }
}

/// The service and the path of `http://SERVICE[:PORT][/PATH]`.
fn error_page(text: &str) -> Result<(PageServer, String)> {
    let syntax_error = || error!("write http://SERVICE[:PORT]/PATH, with the name of a service in the swarm");
    let rest = text.strip_prefix("http://").ok_or_else(syntax_error)?;
    let (server, path) = rest.split_once('/').unwrap_or((rest, ""));
    let url = values::url(&format!("http://{server}"))?;
    if !url.is_origin || url.host.contains(['.', ':']) {
        return Err(syntax_error());
    }
    if values::url_text(path)?.replace("{status}", "").contains(['{', '}']) {
        bail!("the only placeholder is {{status}}");
    }
    Ok((PageServer::Url(url.text), format!("/{path}")))
}

pub(crate) fn tls_source(text: &str) -> Result<Tls> {
    match (text, text.strip_prefix("secret:")) {
        (_, Some(name)) => secret_name(name).map(Tls::Secret),
        ("acme", _) => Ok(Tls::Acme),
        ("internal", _) => Ok(Tls::Internal),
        ("off", _) => Ok(Tls::Off),
        _ => bail!("{text:?} is none of acme, internal, secret:NAME and off"),
    }
}

/// Validates a secret's name. The error does not show the text, which may be a password.
fn secret_name(text: &str) -> Result<String> {
    skep_common::names::check_blob_name(text).map_err(|error| error!("expected the name of a secret: {error}"))?;
    Ok(text.to_owned())
}

pub(crate) fn seconds(text: &str) -> Result<u32> {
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
