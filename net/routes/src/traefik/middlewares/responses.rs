//! Traefik's middlewares that depend on a response's status or body.

use crate::error::Result;
use crate::options::{status, status_range};
use crate::traefik::labels::{Labels, list, reference};
use crate::{Compression, ErrorPages, Middleware, PageServer, values};

pub(super) fn errors(options: &mut Labels) -> Result<Middleware> {
    let labels = options.subtree("statusrewrites");
    let status_rewrites = labels.values.iter().map(|(from_status, to_status)| {
        status_range(from_status)
            .and_then(|range| Ok((range, status(to_status)?)))
            .map_err(|error| labels.error(from_status, error))
    });
    let query = options.optional("query", values::url_text)?.unwrap_or_default();
    // An empty `errorRequestHeaders` list forwards no request headers.
    let has_header_list = options.values.keys().any(|key| key.starts_with("errorrequestheaders"));
    Ok(Middleware::ErrorPages(ErrorPages {
        statuses: options.required("status", |text| list(text, status_range))?,
        rewrites: status_rewrites.collect::<Result<_>>()?,
        server: PageServer::TraefikService(options.required("service", reference)?),
        target: None,
        path: format!("/{}", query.strip_prefix('/').unwrap_or(&query)),
        request_headers: has_header_list.then_some(options.list("errorrequestheaders", values::header_name)?),
    }))
}

pub(super) fn compress(options: &mut Labels) -> Result<Option<Middleware>> {
    let is_enabled = options.optional("", values::boolean)?.unwrap_or(true);
    let parse_name = |text: &str| Ok(text.split(';').next().unwrap_or_default().trim().to_ascii_lowercase());
    let (content_encodings, default_encoding) =
        (options.list("encodings", parse_name)?, options.list("defaultencoding", parse_name)?);
    for (key, names) in [("encodings", &content_encodings), ("defaultencoding", &default_encoding)] {
        if names.iter().any(|name| name != "gzip") {
            options.warn(key, "the proxy compresses only with gzip");
        }
    }
    let compression = Compression {
        included_types: options.list("includedcontenttypes", parse_name)?,
        excluded_types: options.list("excludedcontenttypes", parse_name)?,
        min_bytes: options
            .or_default("minresponsebodybytes", |labels, key| labels.optional(key, values::number))
            .filter(|bytes| *bytes > 0),
        by_default: default_encoding == ["gzip"],
    };
    let allows_gzip = content_encodings.is_empty() || content_encodings.iter().any(|encoding| encoding == "gzip");
    let middleware = if compression == Compression::default() {
        Middleware::Compress
    } else {
        Middleware::CompressWith(compression)
    };
    Ok((is_enabled && allows_gzip).then_some(middleware))
}

pub(super) fn content_type(options: &mut Labels) -> Result<Option<Middleware>> {
    let is_enabled = options.is_enabled()?;
    let autodetect = options.optional("autodetect", values::boolean)?.unwrap_or(true);
    Ok((is_enabled && autodetect).then_some(Middleware::DetectContentType))
}
