//! Encodes the records of PAX extended headers.

use crate::tree::attributes::NANOSECONDS_PER_SECOND;

const XATTR_PREFIX: &[u8] = b"SCHILY.xattr.";

/// The keys and values of PAX header records, in archive order. Both may be binary.
#[derive(Debug, Default)]
pub(super) struct Records(pub(super) Vec<(Vec<u8>, Vec<u8>)>);

impl Records {
    pub(super) fn push(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.0.push((key.into(), value.into()));
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (pax_keyword, value) in &self.0 {
            // A PAX record's length field includes its own digits.
            let base_length = pax_keyword.len() + value.len() + " =\n".len();
            let count_digits = |number: usize| number.ilog10() as usize + 1;
            let length = base_length + count_digits(base_length + count_digits(base_length));
            bytes.extend([length.to_string().as_bytes(), b" ", pax_keyword, b"=", value, b"\n"].concat());
        }
        bytes
    }
}

pub(super) fn format_time(nanoseconds: i128) -> String {
    let (sign, value) = (if nanoseconds < 0 { "-" } else { "" }, nanoseconds.abs());
    format!("{sign}{}.{:09}", value / NANOSECONDS_PER_SECOND, value % NANOSECONDS_PER_SECOND)
}

/// The PAX record key for an extended attribute, escaped as GNU tar does.
pub(super) fn xattr_key(name: &[u8]) -> Vec<u8> {
    let escaped_name = name.iter().flat_map(|byte| match byte {
        b'%' => b"%25",
        b'=' => b"%3D",
        _ => std::slice::from_ref(byte),
    });
    XATTR_PREFIX.iter().chain(escaped_name).copied().collect()
}

/// Reverses the escaping of [`xattr_key`].
pub(super) fn unescape_xattr_name(mut escaped_name: &[u8]) -> Vec<u8> {
    let mut name = Vec::new();
    loop {
        let (byte, length) = match escaped_name {
            [] => return name,
            [b'%', b'2', b'5', ..] => (b'%', 3),
            [b'%', b'3', b'D', ..] => (b'=', 3),
            [byte, ..] => (*byte, 1),
        };
        name.push(byte);
        escaped_name = &escaped_name[length..];
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skep_common::archive::{Archive, Options};

    use super::*;
    use crate::tree::attributes::nanoseconds;

    proptest! {
        #[test]
        fn pax_xattr_records_and_times_round_trip(name in "[a%=3D25\n ]{0,12}", value: Vec<u8>, time: i64) {
            let (mut records, mut builder) = (Records::default(), tar::Builder::new(Vec::new()));
            records.push(xattr_key(name.as_bytes()), value.clone());
            records.push("mtime", format_time(time.into()));
            for (kind, data) in [(tar::EntryType::XHeader, records.encode()), (tar::EntryType::Regular, Vec::new())] {
                let mut header = tar::Header::new_ustar();
                header.set_entry_type(kind);
                header.set_size(data.len() as u64);
                builder.append_data(&mut header, "name", &data[..]).unwrap();
            }
            let bytes = builder.into_inner().unwrap();
            let entry = Archive::new(&bytes[..], Options::VOLUME).next_entry().unwrap().unwrap();
            prop_assert_eq!(unescape_xattr_name(&entry.xattrs[0].0), name.into_bytes());
            prop_assert_eq!(&entry.xattrs[0].1, &value);
            prop_assert_eq!(nanoseconds(entry.mtime.0, entry.mtime.1.into()), i128::from(time));
        }
    }
}
