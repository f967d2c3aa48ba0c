//! Human-readable times and sizes, formatted as in Docker.

use std::sync::OnceLock;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use skep_common::human::duration;
pub(crate) use skep_common::human::{binary_size, ellipsis, size};
pub(crate) use skep_common::names::short_id;
pub(crate) use skep_engine::time::rfc3339;

/// Formats an age, such as `4 seconds ago`.
pub(crate) fn format_time_ago(time: Timestamp, now: Timestamp) -> String {
    format!("{} ago", duration(now.as_second() - time.as_second()))
}

/// The time zone of `TZ`, or else the host's. The host's is read directly from localtime(5): finding its name too would
/// list some twenty directories.
pub(crate) fn local_time_zone() -> TimeZone {
    static ZONE: OnceLock<TimeZone> = OnceLock::new();
    if std::env::var_os("TZ").is_some() {
        return TimeZone::system();
    }
    let read_localtime = || TimeZone::tzif("Local", &std::fs::read("/etc/localtime").ok()?).ok();
    ZONE.get_or_init(|| read_localtime().unwrap_or_else(TimeZone::system)).clone()
}

/// Formats a time as Go does: `2026-01-02 03:04:05 +0000 UTC`.
pub(crate) fn format_local_time(time: Timestamp) -> String {
    time.to_zoned(local_time_zone()).strftime("%Y-%m-%d %H:%M:%S %z %Z").to_string()
}

/// Formats a pair of I/O byte counts: `1.2kB / 648B`.
pub(crate) fn format_io_pair(input_bytes: u64, output_bytes: u64) -> String {
    format!("{} / {}", size(input_bytes as f64, 3), size(output_bytes as f64, 3))
}

/// Quotes a string like Go's `strconv.Quote`, so that it cannot control a terminal.
pub(crate) fn quote_like_go(text: &str) -> String {
    let mut quoted_text = String::from("\"");
    for character in text.chars() {
        match character {
            '"' | '\\' => quoted_text.extend(['\\', character]),
            '\u{7}' => quoted_text.push_str("\\a"),
            '\u{8}' => quoted_text.push_str("\\b"),
            '\u{b}' => quoted_text.push_str("\\v"),
            '\u{c}' => quoted_text.push_str("\\f"),
            '\n' => quoted_text.push_str("\\n"),
            '\r' => quoted_text.push_str("\\r"),
            '\t' => quoted_text.push_str("\\t"),
            '\0'..' ' | '\u{7f}' => quoted_text.push_str(&format!("\\x{:02x}", u32::from(character))),
            // Escape the same characters as Rust: control and format characters, and all whitespace except the space.
            _ if character != '\'' && character.escape_debug().len() > 1 => {
                let code = u32::from(character);
                quoted_text.push_str(&if code > 0xffff { format!("\\U{code:08x}") } else { format!("\\u{code:04x}") });
            }
            _ => quoted_text.push(character),
        }
    }
    quoted_text.push('"');
    quoted_text
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn string_quoting_matches_go_escapes() {
        for (text, quoted) in [
            ("sh -c 'x'", "\"sh -c 'x'\""),
            ("a\"b\\c", "\"a\\\"b\\\\c\""),
            ("a\nb\tc\r\u{7}\u{1b}[31m\u{7f}", "\"a\\nb\\tc\\r\\a\\x1b[31m\\x7f\""),
            ("é…日本", "\"é…日本\""),
            ("\u{85}\u{200b}\u{a0}\u{e0001}", "\"\\u0085\\u200b\\u00a0\\U000e0001\""),
        ] {
            assert_eq!(quote_like_go(text), quoted);
        }
    }

    #[test]
    fn timestamps_are_formatted_as_time_ago() {
        let (earlier, now) = (Timestamp::from_second(1_000).unwrap(), Timestamp::from_second(1_125).unwrap());
        assert_eq!(format_time_ago(earlier, now), "2 minutes ago");
        assert_eq!(format_time_ago(now, earlier), "Less than a second ago");
    }

    #[test]
    fn long_text_is_truncated_with_an_ellipsis() {
        assert_eq!(ellipsis("\"nginx -g 'daemon off;'\"", 20), "\"nginx -g 'daemon o…");
        assert_eq!(ellipsis("ab", 2), "ab");
    }
}
