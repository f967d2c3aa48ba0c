//! Parses signals by name or number, as Docker does.

/// First and last real-time signal, as glibc and docker count them: the first two of the kernel's are glibc's own.
const REAL_TIME: (i32, i32) = (34, 64);

/// Linux's signals from 1 to 31. A client on another system must not use its own names and numbers.
const NAMES: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP TSTP TTIN \
                     TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";

/// The text is not a valid signal name or number.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid signal: {0}")]
pub struct SignalError(pub String);

/// Parses a signal such as `KILL`, `SIGKILL`, `9` or `RTMIN+3` into its number.
///
/// # Errors
/// The text is not a valid signal.
pub fn parse(text: &str) -> Result<i32, SignalError> {
    let invalid_error = || SignalError(text.to_owned());
    if let Ok(number) = text.parse::<i32>() {
        return if (1..=64).contains(&number) { Ok(number) } else { Err(invalid_error()) };
    }
    let uppercase_text = text.to_ascii_uppercase();
    let name = uppercase_text.strip_prefix("SIG").unwrap_or(&uppercase_text);
    if let Some(rest) = name.strip_prefix("RTMIN") {
        let offset = if rest.is_empty() {
            Some(0)
        } else {
            rest.strip_prefix('+').and_then(|offset_text| offset_text.parse::<i32>().ok())
        };
        return offset
            .filter(|offset| (0..=30).contains(offset))
            .map(|offset| REAL_TIME.0 + offset)
            .ok_or_else(invalid_error);
    }
    if let Some(rest) = name.strip_prefix("RTMAX") {
        let offset = if rest.is_empty() {
            Some(0)
        } else {
            rest.strip_prefix('-').and_then(|offset_text| offset_text.parse::<i32>().ok())
        };
        return offset
            .filter(|offset| (0..=30).contains(offset))
            .map(|offset| REAL_TIME.1 - offset)
            .ok_or_else(invalid_error);
    }
    let canonical_name = match name {
        "CLD" => "CHLD",
        "IOT" => "ABRT",
        "POLL" => "IO",
        signal_name => signal_name,
    };
    NAMES
        .split(' ')
        .zip(1..)
        .find_map(|(name, number)| (name == canonical_name).then_some(number))
        .ok_or_else(invalid_error)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn signal_names_parse_to_the_system_signal_numbers() {
        for signal in nix::sys::signal::Signal::iterator() {
            assert_eq!(parse(signal.as_str()), Ok(signal as i32));
        }
    }

    #[test]
    fn signals_are_parsed_by_name_or_number() {
        for (text, number) in
            [("KILL", 9), ("sigterm", 15), ("9", 9), ("RTMIN+3", 37), ("SIGRTMAX", 64), ("cld", 17), ("RTMAX-1", 63)]
        {
            assert_eq!(parse(text).unwrap(), number, "{text}");
        }
        for text in ["", "0", "65", "FOO", "SIGNOPE", "RTMIN+99", "-9"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
