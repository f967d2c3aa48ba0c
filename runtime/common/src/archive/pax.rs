//! Parses the records of PAX extended headers.

use super::error::ArchiveError::{self, Malformed};
use super::sparse::Sparse;

/// The records that override or extend an entry's header.
#[derive(Debug, Clone, Default)]
pub(super) struct Pax {
    pub(super) path: Option<Vec<u8>>,
    pub(super) link: Option<Vec<u8>>,
    pub(super) size: Option<u64>,
    pub(super) uid: Option<i128>,
    pub(super) gid: Option<i128>,
    pub(super) mtime: Option<(i64, u32)>,
    pub(super) xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    pub(super) access_acl: Option<Vec<u8>>,
    pub(super) default_acl: Option<Vec<u8>>,
    pub(super) sparse: Option<Sparse>,
}

/// Adds `LENGTH KEY=VALUE\n` records to `pax`, where LENGTH counts the whole record.
pub(super) fn parse_pax(mut pax: Pax, mut bytes: &[u8]) -> Result<Pax, ArchiveError> {
    while !bytes.is_empty() {
        let malformed_error = || Malformed("a PAX record is malformed");
        let space_index =
            bytes.iter().position(|byte| *byte == b' ').filter(|space_index| *space_index > 0 && *space_index < 10);
        let space_index = space_index.ok_or_else(malformed_error)?;
        let length: usize = parse_ascii_number(&bytes[..space_index])
            .and_then(|record_length| record_length.try_into().ok())
            .ok_or_else(malformed_error)?;
        let record = bytes.get(space_index + 1..length).ok_or_else(malformed_error)?;
        let record = record.strip_suffix(b"\n").ok_or_else(malformed_error)?;
        let equals_index = record
            .iter()
            .position(|byte| *byte == b'=')
            .filter(|equals_index| *equals_index > 0)
            .ok_or_else(malformed_error)?;
        apply_pax_record(&mut pax, &record[..equals_index], &record[equals_index + 1..])?;
        bytes = &bytes[length..];
    }
    Ok(pax)
}

fn apply_pax_record(pax: &mut Pax, key: &[u8], value: &[u8]) -> Result<(), ArchiveError> {
    if let Some(name) = key.strip_prefix(b"SCHILY.xattr.") {
        pax.xattrs.push((name.to_vec(), value.to_vec()));
        return Ok(());
    }
    // An empty value unsets the key, which a global header may have set.
    let value = (!value.is_empty()).then_some(value);
    if let (Some(key), Some(value)) = (key.strip_prefix(b"GNU.sparse."), value) {
        return pax.sparse.get_or_insert_default().apply_record(key, value);
    }
    let parse_number = |text| parse_ascii_number(text).ok_or(Malformed("a PAX number is malformed"));
    let parse_id = |text| parse_signed_number(text).ok_or(Malformed("a PAX number is malformed"));
    let parse_time = |text| parse_pax_time(text).ok_or(Malformed("a PAX time is malformed"));
    match key {
        b"path" => pax.path = value.map(Vec::from),
        b"linkpath" => pax.link = value.map(Vec::from),
        b"size" => pax.size = value.map(parse_number).transpose()?,
        b"uid" => pax.uid = value.map(parse_id).transpose()?,
        b"gid" => pax.gid = value.map(parse_id).transpose()?,
        b"mtime" => pax.mtime = value.map(parse_time).transpose()?,
        b"SCHILY.acl.access" => pax.access_acl = value.map(Vec::from),
        b"SCHILY.acl.default" => pax.default_acl = value.map(Vec::from),
        _ => {}
    }
    Ok(())
}

pub(super) fn parse_ascii_number(digits: &[u8]) -> Option<u64> {
    let is_all_digits = !digits.is_empty() && digits.iter().all(u8::is_ascii_digit);
    is_all_digits.then(|| std::str::from_utf8(digits).ok()?.parse().ok()).flatten()
}

/// Parses a number that may be negative, as the ID of `nobody` is on macOS. A negative ID is an error only for callers that keep the
/// archive's owners.
fn parse_signed_number(text: &[u8]) -> Option<i128> {
    let (sign, digits) = text.strip_prefix(b"-").map_or((1, text), |digits| (-1, digits));
    Some(sign * i128::from(parse_ascii_number(digits)?))
}

/// Parses `[-]SECONDS[.FRACTION]`, rounding towards the past.
fn parse_pax_time(text: &[u8]) -> Option<(i64, u32)> {
    let text = std::str::from_utf8(text).ok()?;
    // Python's tarfile writes a very small or large time with an exponent.
    if text.contains('e') {
        return parse_pax_time(format!("{:.9}", text.parse::<f64>().ok()?).as_bytes());
    }
    let (is_negative, text) = text.strip_prefix('-').map_or((false, text), |rest| (true, rest));
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    if !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let seconds = i128::from(parse_ascii_number(seconds.as_bytes())?);
    let digits: String = fraction.chars().chain("000000000".chars()).take(9).collect();
    let nanoseconds: u32 = digits.parse().ok()?;
    let (seconds, nanoseconds) = match (is_negative, nanoseconds) {
        (false, _) => (seconds, nanoseconds),
        (true, 0) => (-seconds, 0),
        (true, _) => (-seconds - 1, 1_000_000_000 - nanoseconds),
    };
    Some((seconds.try_into().ok()?, nanoseconds))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use super::*;

    #[test]
    fn pax_timestamps_parse_with_fractional_seconds() {
        assert_eq!(parse_pax_time(b"12.5"), Some((12, 500_000_000)));
        assert_eq!(parse_pax_time(b"12"), Some((12, 0)));
        assert_eq!(parse_pax_time(b"-1.25"), Some((-2, 750_000_000)));
        assert_eq!(parse_pax_time(b"1.1234567899"), Some((1, 123_456_789)));
        assert_eq!(parse_pax_time(b"99999999999999999"), Some((99_999_999_999_999_999, 0)));
        for text in ["", "x", "1.x", "--1", "1.2.3", "\u{e9}"] {
            assert_eq!(parse_pax_time(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn pax_records_are_split_by_their_lengths() {
        let pax = parse_pax(Pax::default(), b"12 path=a\nb\n9 uid=12\n").unwrap();
        assert_eq!(pax.path.unwrap(), b"a\nb");
        assert_eq!(pax.uid, Some(12));
        for bytes in [&b"x"[..], b"99 a=b\n", b"0 a=b\n", b"6 a=bc", b"6 =abc\n", b"-6 a=b\n"] {
            assert!(parse_pax(Pax::default(), bytes).is_err(), "{bytes:?}");
        }
    }

    proptest::proptest! {
        #[test]
        fn hostile_pax_records_do_not_panic(text in "[0-9 =a\n.-]{0,30}") {
            let _ = (parse_pax(Pax::default(), text.as_bytes()), parse_pax_time(text.as_bytes()));
        }
    }
}
