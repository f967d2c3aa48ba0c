//! nftables matches on the source addresses that a frame carries, for anti-spoofing.
//!
//! Used to build the nftables rules that restrict senders to their own addresses.

use crate::model::Family;
use crate::model::ruleset::{
    Expression, ICMPV6, LINK_HEADER, NETWORK_HEADER, Rule, TRANSPORT_HEADER, concat_rule, load_protocol,
};

const META_PROTOCOL: u32 = 1;
const ETHERTYPE_IPV4: u16 = 0x0800;
const ETHERTYPE_ARP: u16 = 0x0806;
const ETHERTYPE_IPV6: u16 = 0x86dd;
/// The EtherTypes of VLAN tags (IEEE 802.1Q and 802.1ad).
const ETHERTYPES_TAGGED: [u16; 2] = [0x8100, 0x88a8];
/// Type of a neighbour advertisement (RFC 4861, section 4.4).
const ADVERTISEMENT: u8 = 136;

/// A header field of an Ethernet frame that contains the sender's MAC or IP address, and that the anti-spoofing rules check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SourceField {
    /// The source of an IPv4 packet.
    Ipv4,
    /// The sender of an ARP packet.
    Arp,
    /// The source of an IPv6 packet.
    Ipv6,
    /// The target address of a neighbour advertisement.
    Advertisement,
    /// The source MAC address in the Ethernet header.
    Mac,
}

impl SourceField {
    /// Returns nftables expressions that match only the frames containing this source address field, such as ARP frames for `Arp`.
    pub(crate) fn match_frames(self) -> Rule {
        match self {
            Self::Ipv4 => match_meta_protocol(ETHERTYPE_IPV4),
            Self::Arp => match_meta_protocol(ETHERTYPE_ARP),
            Self::Ipv6 => match_meta_protocol(ETHERTYPE_IPV6),
            Self::Advertisement => concat_rule([
                match_meta_protocol(ETHERTYPE_IPV6),
                vec![load_protocol(0), equals_expression(&[ICMPV6])],
                vec![payload_expression(TRANSPORT_HEADER, 0, 1, 0), equals_expression(&[ADVERTISEMENT])],
            ]),
            Self::Mac => Vec::new(),
        }
    }

    /// Loads the address into the registers starting at `register`.
    pub(crate) fn load_address_expression(self, register: u32) -> Expression {
        match self {
            Self::Ipv4 => payload_expression(NETWORK_HEADER, 12, 4, register),
            Self::Arp => payload_expression(NETWORK_HEADER, 14, 4, register),
            Self::Ipv6 => payload_expression(NETWORK_HEADER, 8, 16, register),
            Self::Advertisement => payload_expression(TRANSPORT_HEADER, 8, 16, register),
            Self::Mac => payload_expression(LINK_HEADER, 6, 6, register),
        }
    }

    /// The field's IP family; `None` for a MAC address.
    pub(crate) fn family(self) -> Option<Family> {
        match self {
            Self::Ipv4 | Self::Arp => Some(Family::Ipv4),
            Self::Ipv6 | Self::Advertisement => Some(Family::Ipv6),
            Self::Mac => None,
        }
    }
}

/// Rules that match double-tagged frames. Their addresses are not at the offsets that rules check, and a receiver
/// strips all tags that name no VLAN.
pub(crate) fn match_double_vlan_tagged() -> impl Iterator<Item = Rule> {
    let with_outer_tag = |outer_tag| {
        ETHERTYPES_TAGGED.map(|inner_tag| concat_rule([match_ethertype(outer_tag, 0), match_ethertype(inner_tag, 1)]))
    };
    ETHERTYPES_TAGGED.into_iter().flat_map(with_outer_tag)
}

/// Matches untagged IPv4 frames, the common case.
pub(crate) fn match_untagged_ipv4() -> Rule {
    match_ethertype(ETHERTYPE_IPV4, 0)
}

/// Matches tagged frames, and all others except IPv4, ARP and, if `with_ipv6`, IPv6.
pub(crate) fn match_other_ethertypes(with_ipv6: bool) -> Rule {
    let allowed_ethertypes = [ETHERTYPE_IPV4, ETHERTYPE_ARP].into_iter().chain(with_ipv6.then_some(ETHERTYPE_IPV6));
    let not_equal_to = |ethertype: u16| Expression::Compare { equal: false, value: ethertype.to_be_bytes().to_vec() };
    allowed_ethertypes
        .flat_map(|ethertype| [payload_expression(LINK_HEADER, 12, 2, 0), not_equal_to(ethertype)])
        .collect()
}

/// Matches the EtherType after this many VLAN tags. The kernel's `meta protocol` is the type after one or two tags.
fn match_ethertype(ethertype: u16, vlan_tag_count: u32) -> Rule {
    vec![payload_expression(LINK_HEADER, 12 + 4 * vlan_tag_count, 2, 0), equals_expression(&ethertype.to_be_bytes())]
}

fn match_meta_protocol(ethertype: u16) -> Rule {
    vec![Expression::Meta { key: META_PROTOCOL, register: 0 }, equals_expression(&ethertype.to_be_bytes())]
}

fn equals_expression(value: &[u8]) -> Expression {
    Expression::Compare { equal: true, value: value.to_vec() }
}

fn payload_expression(base: u32, offset: u32, length: u32, register_index: u32) -> Expression {
    Expression::Payload { base, offset, length, register: register_index }
}
