//! Middlewares that change a request's path.

use http::HeaderValue;
use http::request::Parts;
use regex::Regex;

use crate::path::other_readings;
use crate::refusal::Refusal;
use crate::request::with_path;

pub(crate) enum PathRewrite {
    Strip(Vec<String>),
    StripRegex(Vec<Regex>),
    Add(String),
    Replace(Regex, String),
}

/// The values of `X-Forwarded-Prefix` that the proxy has added itself, as an extension of the request.
#[derive(Clone, Default)]
pub(super) struct StrippedPrefixes(pub Vec<HeaderValue>);

impl PathRewrite {
    /// The length of the prefix to remove.
    fn prefix_length(&self, path: &str) -> Option<usize> {
        match self {
            Self::Strip(prefixes) => prefixes.iter().find(|prefix| path.starts_with(*prefix)).map(String::len),
            Self::StripRegex(regexes) => {
                let mut matches = regexes.iter().filter_map(|regex| regex.find(path));
                matches
                    .find(|regex_match| !regex_match.is_empty() && path.starts_with(regex_match.as_str()))
                    .map(|regex_match| regex_match.len())
            }
            Self::Add(_) | Self::Replace(..) => None,
        }
    }

    pub(super) fn apply(&self, head: &mut Parts) -> Result<(), Refusal> {
        let path = head.uri.path();
        let (new_path, header) = match self {
            Self::Strip(_) | Self::StripRegex(_) => {
                let Some(length) = self.prefix_length(path) else { return Ok(()) };
                let (prefix, rest) = path.split_at(length);
                // Strip only whole path segments. Otherwise `/apiadmin` would reach `/admin` and bypass the route for `/api/admin`.
                if !(rest.is_empty() || rest.starts_with('/') || prefix.ends_with('/')) {
                    return Err(Refusal::NO_ROUTE);
                }
                head.extensions.get_or_insert_default::<StrippedPrefixes>().0.extend(HeaderValue::from_str(prefix));
                (rest.to_owned(), Some(("x-forwarded-prefix", prefix)))
            }
            Self::Add(prefix) => (format!("{prefix}{path}"), None),
            Self::Replace(regex, replacement) if regex.is_match(path) => {
                (regex.replace_all(path, replacement).into_owned(), Some(("x-replaced-path", path)))
            }
            Self::Replace(..) => return Ok(()),
        };
        // A dot segment would leave the directory that the route exposes.
        if other_readings(&new_path)
            .iter()
            .chain([&new_path])
            .any(|path| path.split('/').any(|segment| matches!(segment, "." | "..")))
        {
            return Err(Refusal::BAD_PATH);
        }
        if let Some((name, value)) = header {
            head.headers.append(name, HeaderValue::from_str(value).map_err(|_| Refusal::BAD_PATH)?);
        }
        head.uri = with_path(&head.uri, &new_path)?;
        Ok(())
    }
}
