//! Parses a registry's `WWW-Authenticate` challenges (RFC 9110, 11.6.1; distribution `token.md`). Does no I/O.

use std::collections::BTreeMap;

/// An authentication challenge from a registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Challenge {
    /// Send user and password with each request.
    Basic,
    /// Fetch a bearer token from `realm` first.
    Bearer { realm: String, service: Option<String>, scope: Option<String> },
}

/// Parses all headers and returns the challenges with a supported scheme.
pub(super) fn parse_challenge_headers<'a>(headers: impl Iterator<Item = &'a str>) -> Vec<Challenge> {
    headers.flat_map(parse_header).collect()
}

fn parse_header(text: &str) -> Vec<Challenge> {
    let mut challenges: Vec<(String, BTreeMap<String, String>)> = Vec::new();
    let mut remaining_text = text.trim_start_matches([' ', ',', '\t']);
    while !remaining_text.is_empty() {
        let (token, remainder) = split_token(remaining_text);
        if token.is_empty() {
            break;
        }
        if let Some(value) = remainder.trim_start().strip_prefix('=') {
            let (value, remainder) = split_parameter_value(value.trim_start());
            if let Some((_, parameters)) = challenges.last_mut() {
                parameters.entry(token.to_ascii_lowercase()).or_insert(value);
            }
            remaining_text = remainder;
        } else {
            challenges.push((token.to_ascii_lowercase(), BTreeMap::new()));
            remaining_text = remainder;
        }
        remaining_text = remaining_text.trim_start_matches([' ', ',', '\t']);
    }
    challenges.into_iter().filter_map(|(scheme, parameters)| build_challenge(&scheme, parameters)).collect()
}

fn build_challenge(scheme: &str, mut parameters: BTreeMap<String, String>) -> Option<Challenge> {
    match scheme {
        "basic" => Some(Challenge::Basic),
        "bearer" => Some(Challenge::Bearer {
            realm: parameters.remove("realm")?,
            service: parameters.remove("service"),
            scope: parameters.remove("scope"),
        }),
        _ => None,
    }
}

fn split_token(text: &str) -> (&str, &str) {
    let is_token_char = |c: char| c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~/".contains(c);
    text.split_at(text.find(|c| !is_token_char(c)).unwrap_or(text.len()))
}

fn split_parameter_value(text: &str) -> (String, &str) {
    let Some(quoted_text) = text.strip_prefix('"') else {
        let value_end = text.find([',', ' ', '\t']).unwrap_or(text.len());
        return (text[..value_end].to_owned(), &text[value_end..]);
    };
    let mut value = String::new();
    let mut characters = quoted_text.char_indices();
    while let Some((position, character)) = characters.next() {
        match character {
            '"' => return (value, &quoted_text[position + 1..]),
            '\\' => value.extend(characters.next().map(|(_, escaped_char)| escaped_char)),
            literal_char => value.push(literal_char),
        }
    }
    (value, "")
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use super::*;

    #[test]
    fn www_authenticate_challenges_are_parsed() {
        let hub = r#"Bearer realm="https://auth.docker.io/token",service="registry.docker.io",scope="repository:a/b:pull,push""#;
        let expected = Challenge::Bearer {
            realm: "https://auth.docker.io/token".into(),
            service: Some("registry.docker.io".into()),
            scope: Some("repository:a/b:pull,push".into()),
        };
        assert_eq!(parse_challenge_headers([hub].into_iter()), [expected]);
        assert_eq!(parse_challenge_headers(["basic realm=\"x\""].into_iter()), [Challenge::Basic]);
        assert_eq!(parse_challenge_headers(["Negotiate, Basic realm=x, Bearer realm=\"a\\\"b\""].into_iter()).len(), 2);
        assert_eq!(parse_challenge_headers(["Negotiate", "Basic"].into_iter()), [Challenge::Basic]);
        assert!(parse_challenge_headers(["Bearer service=\"x\"", "", "=,=", "Bearer realm=\""].into_iter()).len() <= 1);
    }

    proptest::proptest! {
        #[test]
        fn www_authenticate_parser_never_panics_or_loops(text in "[a-zA-Z=\", \\\\é]{0,60}") {
            parse_challenge_headers([text.as_str()].into_iter());
        }
    }
}
