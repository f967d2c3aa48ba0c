//! Traefik's middlewares that limit clients, rates and sizes.

use crate::error::{Result, bail, error};
use crate::options::status;
use crate::traefik::labels::{Labels, list};
use crate::{AllowList, BUFFERED_BODY_BYTES, IpStrategy, Middleware, RateLimit, RequestSource, values};

const FORBIDDEN: u16 = 403;

pub(super) fn allow_list(options: &mut Labels) -> Result<Middleware> {
    let reject_status = options.or_default("rejectstatuscode", |labels, label_key| {
        labels.optional(label_key, |text| if text == "0" { Ok(FORBIDDEN) } else { status(text) })
    });
    let reject_status = reject_status.unwrap_or(FORBIDDEN);
    let strategy = ip_strategy(options.subtree("ipstrategy"))?.unwrap_or_default();
    let networks = options.required("sourcerange", |text| list(text, values::network))?;
    Ok(if reject_status == FORBIDDEN && strategy == IpStrategy::default() {
        Middleware::Allow(networks)
    } else {
        Middleware::AllowList(AllowList { networks, strategy, status: reject_status })
    })
}

fn ip_strategy(mut options: Labels) -> Result<Option<IpStrategy>> {
    if !options.is_enabled()? {
        return options.finish().map(|()| None);
    }
    let depth = options.optional("depth", values::number::<i32>)?.and_then(|it| it.try_into().ok()).unwrap_or(0);
    if depth > 0 {
        options.no_effect(&["excludedips"], "depth takes precedence, as in Traefik");
    }
    let excluded_networks = options.list("excludedips", values::network)?;
    if !excluded_networks.is_empty() {
        options.no_effect(&["ipv6subnet"], "it does not apply together with excludedips, as in Traefik");
    }
    let ipv6_subnet = options.optional("ipv6subnet", |text| match text.parse() {
        Ok(prefix_len @ 1..=128) => Ok(prefix_len),
        _ => bail!("{text:?} is not a prefix length from 1 to 128"),
    })?;
    options.finish()?;
    Ok(Some(IpStrategy { depth, excluded: excluded_networks, ipv6_subnet }))
}

fn source(options: &mut Labels) -> Result<Option<RequestSource>> {
    let source_criteria = [
        ip_strategy(options.subtree("sourcecriterion.ipstrategy"))?.map(RequestSource::Address),
        options.optional("sourcecriterion.requestheadername", values::header_name)?.map(RequestSource::Header),
        options.flag("sourcecriterion.requesthost")?.then_some(RequestSource::Host),
    ];
    if source_criteria.iter().flatten().count() > 1 {
        let error = error!("set only one of ipstrategy, requestheadername and requesthost");
        return Err(options.error("sourcecriterion", error));
    }
    Ok(source_criteria.into_iter().flatten().next())
}

pub(super) fn rate_limit(options: &mut Labels) -> Result<Option<Middleware>> {
    let parse_period = |text: &str| {
        if values::is_digits(text) { values::milliseconds(&format!("{text}s")) } else { values::milliseconds(text) }
    };
    let limit = RateLimit {
        requests: options.optional("average", values::number)?.unwrap_or(0),
        period_ms: options.optional("period", parse_period)?.filter(|period| *period > 0).unwrap_or(1000),
        burst: options.optional("burst", values::number::<u32>)?.unwrap_or(1).max(1),
    };
    let middleware = match source(options)? {
        Some(source) if source != RequestSource::default() => Middleware::RateLimitBy { limit, source },
        _ => Middleware::RateLimit(limit),
    };
    Ok((limit.requests > 0).then_some(middleware))
}

pub(super) fn in_flight(options: &mut Labels) -> Result<Middleware> {
    Ok(Middleware::InFlight {
        requests: options.required("amount", values::number)?,
        source: source(options)?.unwrap_or(RequestSource::Host),
    })
}

pub(super) fn buffering(options: &mut Labels) -> Result<Vec<Middleware>> {
    if !options.is_enabled()? {
        return Ok(Vec::new());
    }
    options.no_effect(&["memrequestbodybytes", "memresponsebodybytes"], "the proxy buffers in memory only");
    options.no_effect(&["retryexpression"], super::RETRIES);
    let mut read_limit =
        |key| options.optional(key, values::number::<u64>).map(|bytes| bytes.filter(|bytes| *bytes > 0));
    let (max_request_bytes, max_response_bytes) =
        (read_limit("maxrequestbodybytes")?, read_limit("maxresponsebodybytes")?);
    let (is_too_large, limit_mib) = (|bytes| bytes > BUFFERED_BODY_BYTES as u64, BUFFERED_BODY_BYTES >> 20);
    if max_request_bytes.is_none_or(is_too_large) {
        let message = format!(
            "a request without Content-Length gets 413 above {limit_mib} MiB: remove the middleware to stream larger ones"
        );
        options.warn("", message);
    }
    if max_response_bytes.is_some_and(is_too_large) {
        let message = format!("a response without Content-Length is limited to {limit_mib} MiB");
        options.warn("maxresponsebodybytes", message);
    }
    let body_limit = max_request_bytes.map(Middleware::MaxBody);
    Ok(body_limit.into_iter().chain([Middleware::Buffer { max_response_bytes }]).collect())
}
