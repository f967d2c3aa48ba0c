//! The matchers for headers and query parameters.

use super::pattern::{expand_template, translate};
use super::rule::Syntax;
use crate::error::{Result, bail};
use crate::{RequestTest, ValueMatch};

/// Converts one matcher call in a rule to request tests, which must all pass. `name` is in lower case. Errors show no value, because it may
/// be a token.
pub(super) fn tests(name: &str, arguments: &[String], syntax: Syntax) -> Result<Vec<RequestTest>> {
    let to_value_match = |text: &str| match name {
        "headers" if text.is_empty() => ValueMatch::Any,
        _ if name.ends_with("regexp") => ValueMatch::Regex(translate(text)),
        _ => ValueMatch::Exact(text.to_owned()),
    };
    match (name, arguments, syntax == Syntax::Templates) {
        ("header" | "headerregexp", [key, text], false) => Ok(vec![header(key, to_value_match(text))?]),
        ("query" | "queryregexp", [key, text], false) => {
            Ok(vec![RequestTest::Query(key.clone(), to_value_match(text))])
        }
        ("query" | "queryregexp", [key], false) => {
            Ok(vec![RequestTest::Query(key.clone(), ValueMatch::Exact(String::new()))])
        }
        ("headers" | "headersregexp", _, true) => {
            let mut pairs = pairs(arguments.iter().map(String::as_str))?;
            // If the rule lists the same header name more than once, keep only the last value, as Traefik does.
            pairs.reverse();
            pairs.sort_by_key(|(key, _)| *key);
            pairs.dedup_by_key(|(key, _)| *key);
            pairs.into_iter().map(|(key, text)| header(key, to_value_match(text))).collect()
        }
        ("query", _, true) => {
            pairs(arguments.iter().flat_map(|text| text.splitn(2, '=')))?.into_iter().map(query_template).collect()
        }
        (.., true) => bail!("Traefik 2 has Headers(`NAME`, `VALUE`), HeadersRegexp and Query(`NAME=VALUE`): use those"),
        _ => bail!("Traefik 3 has Header, HeaderRegexp, Query and QueryRegexp, with one name and one value: use those"),
    }
}

fn pairs<'a>(mut parts: impl Iterator<Item = &'a str>) -> Result<Vec<(&'a str, &'a str)>> {
    let mut pairs = Vec::new();
    while let Some(key) = parts.next() {
        let Some(value) = parts.next() else { bail!("a header or query parameter has no value: add one") };
        pairs.push((key, value));
    }
    Ok(pairs)
}

fn header(name: &str, value: ValueMatch) -> Result<RequestTest> {
    let Ok(header_name) = http::HeaderName::try_from(name) else { bail!("{name:?} is not a header name") };
    match header_name.as_str() {
        "host" | "transfer-encoding" | "trailer" | "forwarded" | "x-forwarded-server" => {
            bail!("the header {name} has another value here than in Traefik: match something else")
        }
        "x-forwarded-for" => bail!("the header {name} has another value here than in Traefik: use ClientIP"),
        name => Ok(RequestTest::Header(name.to_owned(), value)),
    }
}

fn query_template((key, text): (&str, &str)) -> Result<RequestTest> {
    let value_matcher = match text {
        "" => ValueMatch::Any,
        _ if text.contains('{') => {
            ValueMatch::Regex(translate(&format!("^{}$", expand_template(text, ".*", str::to_owned)?)))
        }
        _ => ValueMatch::Exact(text.to_owned()),
    };
    Ok(RequestTest::FirstQuery(key.to_owned(), value_matcher))
}
