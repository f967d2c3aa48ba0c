//! Middlewares that change a request's path.

use http::HeaderValue;
use http::request::Parts;
use regex::Regex;

use crate::path::other_readings;
use crate::refusal::Refusal;
use crate::request::with_path;

pub(crate) enum PathRewrite {
    Strip(Vec<String>),
    Add(String),
    Replace(Regex, String),
}

impl PathRewrite {
    pub(super) fn apply(&self, head: &mut Parts) -> Result<(), Refusal> {
        let path = head.uri.path();
        let (new, header) = match self {
            Self::Strip(prefixes) => {
                match prefixes.iter().find_map(|prefix| Some((prefix, path.strip_prefix(prefix)?))) {
                    // `/apiadmin` would reach `/admin` past the route for `/api/admin`.
                    Some((prefix, rest)) if !(rest.is_empty() || rest.starts_with('/') || prefix.ends_with('/')) => {
                        return Err(Refusal::NO_ROUTE);
                    }
                    Some((prefix, rest)) => (rest.to_owned(), Some(("x-forwarded-prefix", prefix.as_str()))),
                    None => return Ok(()),
                }
            }
            Self::Add(prefix) => (format!("{prefix}{path}"), None),
            Self::Replace(regex, replacement) if regex.is_match(path) => {
                (regex.replace_all(path, replacement).into_owned(), Some(("x-replaced-path", path)))
            }
            Self::Replace(..) => return Ok(()),
        };
        // A dot segment would leave the directory that the route exposes.
        if other_readings(&new)
            .iter()
            .chain([&new])
            .any(|path| path.split('/').any(|segment| matches!(segment, "." | "..")))
        {
            return Err(Refusal::BAD_PATH);
        }
        if let Some((name, value)) = header {
            head.headers.append(name, HeaderValue::from_str(value).map_err(|_| Refusal::BAD_PATH)?);
        }
        head.uri = with_path(&head.uri, &new)?;
        Ok(())
    }
}
