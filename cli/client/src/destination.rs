//! Parses `ssh://[USER@]HOST[:PORT]`.

/// Where `ssh` connects to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    /// The SSH user name; `None` leaves the choice to the ssh configuration.
    pub user: Option<String>,
    /// A name, an alias of the user's ssh configuration, or an address without brackets.
    pub host: String,
    /// The port, unless the ssh configuration chooses it.
    pub port: Option<u16>,
}

/// Parses an SSH destination. Rejects a user or host that could be mistaken for an option of `ssh`, or for shell syntax in a
/// `ProxyCommand`.
///
/// # Errors
/// The text is not a valid `ssh://[USER@]HOST[:PORT]`.
pub fn parse_ssh_destination(text: &str) -> Result<Destination, String> {
    let syntax_error = || "expected ssh://[USER@]HOST[:PORT]".to_owned();
    let authority = text.strip_prefix("ssh://").ok_or_else(syntax_error)?.trim_end_matches('/');
    let (user, address) = authority.rsplit_once('@').map_or((None, authority), |(user, address)| (Some(user), address));
    let (host, port) = match address.strip_prefix('[') {
        Some(after_bracket) => match after_bracket.split_once(']').ok_or_else(syntax_error)? {
            (host, "") => (host, None),
            (host, port) => (host, Some(port.strip_prefix(':').ok_or_else(syntax_error)?)),
        },
        None => address.split_once(':').map_or((address, None), |(host, port)| (host, Some(port))),
    };
    let has_valid_chars = |name: &str, extra_chars: &str| {
        let is_allowed_char = |character: char| {
            character.is_ascii_alphanumeric() || "._-".contains(character) || extra_chars.contains(character)
        };
        !name.is_empty() && !name.starts_with('-') && name.chars().all(is_allowed_char)
    };
    if !has_valid_chars(host, ":%") || user.is_some_and(|user| !has_valid_chars(user, "@")) {
        return Err(syntax_error());
    }
    let port = port.map(|port| port.parse().ok().filter(|port| *port != 0).ok_or_else(syntax_error)).transpose()?;
    Ok(Destination { user: user.map(str::to_owned), host: host.to_owned(), port })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ssh_url_parser_accepts_valid_hosts_and_rejects_option_injection() {
        let of = |user: Option<&str>, host: &str, port| {
            Ok(Destination { user: user.map(Into::into), host: host.into(), port })
        };
        assert_eq!(parse_ssh_destination("ssh://web-1"), of(None, "web-1", None));
        assert_eq!(
            parse_ssh_destination("ssh://ops@corp@10.0.0.2:2222/"),
            of(Some("ops@corp"), "10.0.0.2", Some(2222))
        );
        assert_eq!(parse_ssh_destination("ssh://root@[fd00::2]:22"), of(Some("root"), "fd00::2", Some(22)));
        for wrong in
            ["host", "ssh://", "ssh://-oX", "ssh://-l@h", "ssh://h;x", "ssh://u:pw@h", "ssh://h:0", "ssh://h/x"]
        {
            assert!(parse_ssh_destination(wrong).is_err(), "{wrong}");
        }
    }
}
