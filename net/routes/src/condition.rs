//! The conditions of a route beyond one host, one path and the client's address.

use regex::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::{HostMatch, PathMatch, compile_regex};

const REGEX_LENGTH_MAX: usize = 2048;
/// Enough for `.{1,1000}`, the longest repetition that Traefik accepts.
const REGEX_MEMORY_MAX: usize = 2 << 20;

/// An additional matching rule of a route, such as on the HTTP method, a header or the query string. It can be negated.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Condition {
    /// The part of the HTTP request to examine, and the value that it must match.
    pub test: RequestTest,
    /// Inverts the condition: it matches if the request fails the test.
    pub negated: bool,
}

/// A test of one part of a request.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum RequestTest {
    /// Tests the request's host name.
    Host(HostMatch),
    /// Tests the request's normalised path.
    Path(PathMatch),
    /// The request has this method.
    Method(String),
    /// One of the values of the header with this lower-case name matches.
    Header(String, ValueMatch),
    /// One of the decoded values of this query parameter matches.
    Query(String, ValueMatch),
    /// The first decoded value of this query parameter matches.
    FirstQuery(String, ValueMatch),
}

/// A condition on the value of a header or a query parameter.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ValueMatch {
    /// Matches any value.
    Any,
    /// Matches exactly this value.
    Exact(String),
    /// Values in which this regular expression is found.
    Regex(String),
}

impl RequestTest {
    /// Compiles the regular expression, if there is one. It may need more memory than [`compile_regex`] allows.
    ///
    /// # Errors
    /// The regular expression is invalid or too large.
    pub fn regex(&self) -> Result<Option<Regex>> {
        let (Self::Host(HostMatch::Regex(text))
        | Self::Path(PathMatch::Regex(text))
        | Self::Header(_, ValueMatch::Regex(text))
        | Self::Query(_, ValueMatch::Regex(text))
        | Self::FirstQuery(_, ValueMatch::Regex(text))) = self
        else {
            return Ok(None);
        };
        let compile_large = || RegexBuilder::new(text).size_limit(REGEX_MEMORY_MAX).nest_limit(64).build().ok();
        compile_regex(text)
            .or_else(|error| (text.len() <= REGEX_LENGTH_MAX).then(compile_large).flatten().ok_or(error))
            .map(Some)
    }
}
