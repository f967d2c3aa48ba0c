//! Encodes and parses netlink messages and attributes (linux/netlink.h).
//!
//! Used by everything that talks netlink. Invariant: lengths and alignment are right by
//! construction, and parsing never reads beyond what was received.

use std::net::Ipv4Addr;

/// Length of `struct nlmsghdr`.
pub(crate) const HEADER_LENGTH: usize = 16;

pub(crate) const NLM_F_REQUEST: u16 = 0x1;
pub(crate) const NLM_F_ACK: u16 = 0x4;
pub(crate) const NLM_F_DUMP_INTR: u16 = 0x10;
pub(crate) const NLM_F_DUMP: u16 = 0x300;
pub(crate) const NLM_F_CREATE: u16 = 0x400;
pub(crate) const NLM_F_APPEND: u16 = 0x800;

const NLA_F_NESTED: u16 = 0x8000;
const NLA_TYPE_MASK: u16 = 0x3fff;

/// A netlink message that is being encoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Message {
    octets: Vec<u8>,
}

impl Message {
    /// A message of this type, with its family's fixed header.
    pub(crate) fn new(message_type: u16, flags: u16, family_header: &[u8]) -> Self {
        let mut octets = vec![0; HEADER_LENGTH];
        octets[4..6].copy_from_slice(&message_type.to_ne_bytes());
        octets[6..8].copy_from_slice(&flags.to_ne_bytes());
        let mut message = Self { octets };
        message.octets.extend_from_slice(family_header);
        message.pad_to_alignment();
        message
    }

    /// Sets the address family, the first byte of the family header.
    pub(crate) fn with_address_family(mut self, address_family: u8) -> Self {
        if let Some(octet) = self.octets.get_mut(HEADER_LENGTH) {
            *octet = address_family;
        }
        self
    }

    pub(crate) fn put_bytes(&mut self, attribute_type: u16, payload: &[u8]) {
        let length = u16::try_from(payload.len() + 4).unwrap_or(u16::MAX);
        self.octets.extend_from_slice(&length.to_ne_bytes());
        self.octets.extend_from_slice(&attribute_type.to_ne_bytes());
        self.octets.extend_from_slice(payload);
        self.pad_to_alignment();
    }

    pub(crate) fn u16_attribute(&mut self, attribute_type: u16, value: u16) {
        self.put_bytes(attribute_type, &value.to_ne_bytes());
    }

    pub(crate) fn put_u16_be(&mut self, attribute_type: u16, value: u16) {
        self.put_bytes(attribute_type, &value.to_be_bytes());
    }

    pub(crate) fn u32_attribute(&mut self, attribute_type: u16, value: u32) {
        self.put_bytes(attribute_type, &value.to_ne_bytes());
    }

    pub(crate) fn u32_be_attribute(&mut self, attribute_type: u16, value: u32) {
        self.put_bytes(attribute_type, &value.to_be_bytes());
    }

    /// Appends a NUL-terminated string attribute.
    pub(crate) fn string_attribute(&mut self, attribute_type: u16, value: &str) {
        let mut octets = value.as_bytes().to_vec();
        octets.push(0);
        self.put_bytes(attribute_type, &octets);
    }

    pub(crate) fn put_nested(&mut self, attribute_type: u16, write_contents: impl FnOnce(&mut Self)) {
        self.put_nested_without_flag(attribute_type | NLA_F_NESTED, write_contents);
    }

    /// Appends a nested attribute without `NLA_F_NESTED`, for families that predate the flag.
    pub(crate) fn put_nested_without_flag(&mut self, attribute_type: u16, write_contents: impl FnOnce(&mut Self)) {
        let start_offset = self.octets.len();
        self.put_bytes(attribute_type, &[]);
        write_contents(self);
        let length = u16::try_from(self.octets.len() - start_offset).unwrap_or(u16::MAX);
        self.octets[start_offset..start_offset + 2].copy_from_slice(&length.to_ne_bytes());
    }

    pub(crate) fn add_flags(&mut self, flags: u16) {
        let old_flags = u16::from_ne_bytes([self.octets[6], self.octets[7]]);
        self.octets[6..8].copy_from_slice(&(old_flags | flags).to_ne_bytes());
    }

    /// Finishes the message and returns its bytes.
    pub(crate) fn finish(mut self, sequence: u32) -> Vec<u8> {
        let length = u32::try_from(self.octets.len()).unwrap_or(u32::MAX);
        self.octets[0..4].copy_from_slice(&length.to_ne_bytes());
        self.octets[8..12].copy_from_slice(&sequence.to_ne_bytes());
        self.octets
    }

    fn pad_to_alignment(&mut self) {
        self.octets.resize(self.octets.len().next_multiple_of(4), 0);
    }
}

/// A netlink message received from the kernel.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Received<'a> {
    pub(crate) kind: u16,
    pub(crate) flags: u16,
    pub(crate) sequence: u32,
    pub(crate) payload: &'a [u8],
}

/// The messages of one datagram.
pub(crate) fn parse_datagram_messages(mut datagram: &[u8]) -> impl Iterator<Item = Received<'_>> {
    std::iter::from_fn(move || {
        let header = datagram.get(..HEADER_LENGTH)?;
        let length = u32::from_ne_bytes([header[0], header[1], header[2], header[3]]) as usize;
        let payload = datagram.get(HEADER_LENGTH..length)?;
        let message = Received {
            kind: u16::from_ne_bytes([header[4], header[5]]),
            flags: u16::from_ne_bytes([header[6], header[7]]),
            sequence: u32::from_ne_bytes([header[8], header[9], header[10], header[11]]),
            payload,
        };
        datagram = datagram.get(length.next_multiple_of(4)..).unwrap_or(&[]);
        Some(message)
    })
}

/// A reader of netlink attributes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Attributes<'a>(&'a [u8]);

/// One attribute of a received netlink message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Attribute<'a> {
    pub(crate) kind: u16,
    pub(crate) payload: &'a [u8],
}

impl<'a> Attributes<'a> {
    /// The attributes after a fixed header of `header_len` bytes.
    pub(crate) fn after_header(payload: &'a [u8], header_len: usize) -> Self {
        Self(payload.get(header_len.next_multiple_of(4)..).unwrap_or(&[]))
    }

    /// The first attribute of this type.
    pub(crate) fn get(self, attribute_type: u16) -> Option<Attribute<'a>> {
        self.into_iter().find(|attribute| attribute.kind == attribute_type)
    }
}

impl<'a> Iterator for Attributes<'a> {
    type Item = Attribute<'a>;

    fn next(&mut self) -> Option<Attribute<'a>> {
        let header = self.0.get(..4)?;
        let length = usize::from(u16::from_ne_bytes([header[0], header[1]]));
        let attribute_type = u16::from_ne_bytes([header[2], header[3]]) & NLA_TYPE_MASK;
        let payload = self.0.get(4..length)?;
        self.0 = self.0.get(length.next_multiple_of(4)..).unwrap_or(&[]);
        Some(Attribute { kind: attribute_type, payload })
    }
}

impl<'a> Attribute<'a> {
    pub(crate) fn nested(self) -> Attributes<'a> {
        Attributes(self.payload)
    }

    pub(crate) fn u16_attribute(self) -> Option<u16> {
        self.payload.get(..2)?.try_into().ok().map(u16::from_ne_bytes)
    }

    pub(crate) fn u32_attribute(self) -> Option<u32> {
        self.payload.get(..4)?.try_into().ok().map(u32::from_ne_bytes)
    }

    pub(crate) fn u32_be_attribute(self) -> Option<u32> {
        self.payload.get(..4)?.try_into().ok().map(u32::from_be_bytes)
    }

    pub(crate) fn ipv4(self) -> Option<Ipv4Addr> {
        let octets: [u8; 4] = self.payload.get(..4)?.try_into().ok()?;
        Some(octets.into())
    }

    /// Reads a NUL-terminated string attribute.
    pub(crate) fn string_attribute(self) -> String {
        let nul_offset = self.payload.iter().position(|octet| *octet == 0).unwrap_or(self.payload.len());
        String::from_utf8_lossy(&self.payload[..nul_offset]).into_owned()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn netlink_attributes_are_padded_and_nested_lengths_are_set() {
        let mut message = Message::new(16, NLM_F_REQUEST, &[7; 3]);
        message.string_attribute(1, "eth0");
        message.put_nested(2, |nest| nest.u16_attribute(3, 0x1234));
        let octets = message.finish(9);
        assert_eq!(octets.len(), HEADER_LENGTH + 4 + 12 + 12);
        let received = parse_datagram_messages(&octets).next().unwrap();
        assert_eq!((received.kind, received.sequence), (16, 9));
        let attributes = Attributes::after_header(received.payload, 3);
        assert_eq!(attributes.get(1).unwrap().string_attribute(), "eth0");
        assert_eq!(attributes.get(2).unwrap().nested().get(3).unwrap().u16_attribute(), Some(0x1234));
    }

    proptest! {
        #[test]
        fn hostile_netlink_datagrams_are_parsed_within_bounds(octets in proptest::collection::vec(any::<u8>(), 0..200)) {
            for received in parse_datagram_messages(&octets) {
                for attribute in Attributes::after_header(received.payload, 16) {
                    for inner in attribute.nested() {
                        prop_assert!(inner.payload.len() <= octets.len());
                    }
                }
            }
        }
    }
}
