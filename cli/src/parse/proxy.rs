//! Parses the values of the `--proxy…` flags. An empty value is the default.

/// Parses a switch that is off by default, such as `--proxy`.
pub(crate) fn parse_off_by_default(text: &str) -> Result<bool, String> {
    parse_switch(text, "on", "off")
}

/// Parses a switch that is on by default, such as `--proxy-access-log`.
pub(crate) fn parse_on_by_default(text: &str) -> Result<bool, String> {
    Ok(text.is_empty() || parse_off_by_default(text)?)
}

/// `--proxy-labels`: whether Traefik's labels are read.
pub(crate) fn parse_labels(text: &str) -> Result<bool, String> {
    parse_switch(text, "traefik", "none")
}

fn parse_switch(text: &str, on_keyword: &str, off_keyword: &str) -> Result<bool, String> {
    if [on_keyword, off_keyword, ""].contains(&text) {
        Ok(text == on_keyword)
    } else {
        Err(format!("use {on_keyword} or {off_keyword}"))
    }
}

/// Parses a listener's port. An empty value gives 0, which selects the default. An explicit 0 is rejected, because it would not turn the
/// listener off.
pub(crate) fn parse_port(text: &str) -> Result<u32, String> {
    match text.parse() {
        Ok(port @ 1..=65535) => Ok(port),
        _ if text.is_empty() => Ok(0),
        _ => Err("use a port from 1 to 65535, or an empty value for the default".to_owned()),
    }
}
