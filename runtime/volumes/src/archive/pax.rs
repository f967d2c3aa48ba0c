//! The records of PAX extended headers.

use std::io;

use crate::error::invalid_data;
use crate::tree::attributes::NANOSECONDS_PER_SECOND;

const XATTR_PREFIX: &[u8] = b"SCHILY.xattr.";

/// Keys and values in the order of the archive. Both may be binary.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Records(pub(super) Vec<(Vec<u8>, Vec<u8>)>);

impl Records {
    pub(super) fn push(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.0.push((key.into(), value.into()));
    }

    /// The last value of a key. An empty value unsets it.
    pub(super) fn get(&self, key: &str) -> Option<&[u8]> {
        let (_, value) = self.0.iter().rfind(|(name, _)| name == key.as_bytes())?;
        (!value.is_empty()).then_some(value)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (key, value) in &self.0 {
            // The length counts its own digits.
            let rest = key.len() + value.len() + " =\n".len();
            let digits = |number: usize| number.ilog10() as usize + 1;
            let length = rest + digits(rest + digits(rest));
            bytes.extend([length.to_string().as_bytes(), b" ", key, b"=", value, b"\n"].concat());
        }
        bytes
    }

    /// Adds the records of an extended header.
    pub(super) fn decode(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            bytes = self.decode_record(bytes).ok_or_else(|| invalid_data("an extended header is malformed"))?;
        }
        Ok(())
    }

    fn decode_record<'a>(&mut self, bytes: &'a [u8]) -> Option<&'a [u8]> {
        let (record, rest) = bytes.split_at_checked(parse_decimal(split_once(bytes, b' ')?.0).ok()? as usize)?;
        let (key, value) = split_once(split_once(record, b' ')?.1.strip_suffix(b"\n")?, b'=')?;
        self.push(key, value);
        Some(rest)
    }
}

fn split_once(bytes: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    bytes.iter().position(|byte| *byte == separator).map(|at| (&bytes[..at], &bytes[at + 1..]))
}

pub(super) fn parse_decimal(text: &[u8]) -> io::Result<u64> {
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or_else(invalid_number)
}

pub(super) fn invalid_number() -> io::Error {
    invalid_data("a header has an invalid number")
}

pub(super) fn format_time(nanoseconds: i128) -> String {
    let (sign, value) = (if nanoseconds < 0 { "-" } else { "" }, nanoseconds.abs());
    format!("{sign}{}.{:09}", value / NANOSECONDS_PER_SECOND, value % NANOSECONDS_PER_SECOND)
}

pub(super) fn parse_time(text: &[u8]) -> io::Result<i128> {
    let (sign, text) = text.strip_prefix(b"-").map_or((1, text), |rest| (-1, rest));
    let (seconds, fraction) = split_once(text, b'.').unwrap_or((text, b""));
    let fraction: [u8; 9] = std::array::from_fn(|index| fraction.get(index).copied().unwrap_or(b'0'));
    Ok(sign * (i128::from(parse_decimal(seconds)?) * NANOSECONDS_PER_SECOND + i128::from(parse_decimal(&fraction)?)))
}

/// The key for an extended attribute, escaped as GNU tar does.
pub(super) fn xattr_key(name: &[u8]) -> Vec<u8> {
    let escaped = name.iter().flat_map(|byte| match byte {
        b'%' => b"%25",
        b'=' => b"%3D",
        _ => std::slice::from_ref(byte),
    });
    XATTR_PREFIX.iter().chain(escaped).copied().collect()
}

/// The inverse of [`xattr_key`]; `None` for other keys.
pub(super) fn xattr_name(key: &[u8]) -> Option<Vec<u8>> {
    let (mut name, mut rest) = (Vec::new(), key.strip_prefix(XATTR_PREFIX)?);
    loop {
        let (byte, length) = match rest {
            [] => return Some(name),
            [b'%', b'2', b'5', ..] => (b'%', 3),
            [b'%', b'3', b'D', ..] => (b'=', 3),
            [byte, ..] => (*byte, 1),
        };
        name.push(byte);
        rest = &rest[length..];
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn records_and_times_round_trip(name in "[a%=3D25\n ]{0,12}", value: Vec<u8>, time: i64) {
            let (mut records, mut decoded) = (Records::default(), Records::default());
            records.push(xattr_key(name.as_bytes()), value);
            decoded.decode(&records.encode()).unwrap();
            prop_assert_eq!(&decoded, &records);
            prop_assert_eq!(xattr_name(&decoded.0[0].0), Some(name.into_bytes()));
            prop_assert_eq!(parse_time(format_time(time.into()).as_bytes()).unwrap(), i128::from(time));
        }

        #[test]
        fn malformed_records_do_not_panic(text in "[0-9 =a\n.-]{0,30}") {
            let _ = (Records::default().decode(text.as_bytes()), parse_time(text.as_bytes()));
        }
    }
}
