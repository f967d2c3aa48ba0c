//! IPsec for encrypted overlays (linux/xfrm.h): manages the kernel's security associations and policies between nodes.
//!
//! Used by observe and apply. Only skep's own entries are read or changed: associations and templates are recognized by
//! their reqid, and blocking policies by their mark. ESP in transport mode with AES-GCM (RFC 4106).
//!
//! There is no anti-replay window: after a node restarts and loses its sequence number, its packets would be dropped
//! until the next key. A recorded packet can be replayed during the lifetime of a key, but not altered.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;

use crate::kernel::netlink::wire::{Attributes, NLM_F_CREATE};
use crate::kernel::netlink::{Message, NetlinkSocket};
use crate::model::intent::{EncryptedPeer, Seal};
use crate::model::{IpsecSelector, IpsecState, SaId};

/// The mark of packets that must be encrypted.
pub(crate) const MARK: u32 = 0x534b_4550;
/// The `reqid` that identifies skep's associations and templates.
const REQUEST_ID: u32 = 0x534b_4550;

const XFRM_MSG_NEWSA: u16 = 0x10;
const XFRM_MSG_DELSA: u16 = 0x11;
const XFRM_MSG_GETSA: u16 = 0x12;
const XFRM_MSG_DELPOLICY: u16 = 0x14;
const XFRM_MSG_GETPOLICY: u16 = 0x15;
const XFRM_MSG_UPDPOLICY: u16 = 0x19;
const XFRMA_TMPL: u16 = 5;
const XFRMA_ALG_AEAD: u16 = 18;
const XFRMA_MARK: u16 = 21;
const XFRM_POLICY_OUT: u8 = 1;
const XFRM_POLICY_BLOCK: u8 = 1;
const ESP: u8 = 50;
const UDP: u8 = 17;
const IPV4: u16 = nix::libc::AF_INET as u16;
const ALGORITHM: &str = "rfc4106(gcm(aes))";
/// Size of the algorithm name field; `AEAD_HEADER` adds the two length fields after it.
const NAME_LENGTH: usize = 64;
const AEAD_HEADER: usize = NAME_LENGTH + 8;
/// Length of each packet's trailing authentication tag, in bits.
const TAG_BITS: u32 = 128;
/// Size and field offsets of `struct xfrm_usersa_info`.
const ASSOCIATION: usize = 224;
const AT_SPI: usize = 72;
const AT_SOURCE: usize = 80;
const AT_REQUEST_ID: usize = 208;
/// Size and field offsets of `struct xfrm_userpolicy_info`.
const POLICY: usize = 168;
const AT_DIRECTION: usize = 160;
const AT_ACTION: usize = 161;
/// Field offsets in `struct xfrm_user_tmpl`.
const AT_TEMPLATE_SPI: usize = 16;
const AT_TEMPLATE_REQUEST_ID: usize = 44;

/// Serializes a C struct in host byte order with natural alignment.
#[derive(Default)]
struct StructWriter(Vec<u8>);

impl StructWriter {
    fn put_bytes(&mut self, octets: &[u8]) -> &mut Self {
        self.0.extend_from_slice(octets);
        self
    }

    fn put_zeros(&mut self, count: usize) -> &mut Self {
        self.0.resize(self.0.len() + count, 0);
        self
    }

    /// Appends an IPv4 address as an `xfrm_address_t`.
    fn put_address(&mut self, address: Ipv4Addr) -> &mut Self {
        self.put_bytes(&address.octets()).put_zeros(12)
    }

    /// `struct xfrm_selector`: from one address to another, over UDP to a port. Unspecified addresses stand for any.
    fn put_selector(&mut self, selector: IpsecSelector) -> &mut Self {
        let prefix_length = |address: Ipv4Addr| if address.is_unspecified() { 0 } else { 32 };
        let IpsecSelector { from: source_ip, to: destination_ip, port } = selector;
        let port_mask: u16 = if port == 0 { 0 } else { u16::MAX };
        self.put_address(destination_ip).put_address(source_ip);
        self.put_bytes(&port.to_be_bytes()).put_bytes(&port_mask.to_be_bytes()).put_zeros(4);
        self.put_bytes(&IPV4.to_ne_bytes())
            .put_bytes(&[prefix_length(destination_ip), prefix_length(source_ip), if port == 0 { 0 } else { UDP }])
            .put_zeros(3 + 8)
    }

    /// Appends a `struct xfrm_id`, which identifies a security association.
    fn put_association_id(&mut self, sa_id: SaId) -> &mut Self {
        self.put_address(sa_id.to).put_bytes(&sa_id.spi.to_be_bytes()).put_bytes(&[ESP]).put_zeros(3)
    }

    /// An unlimited `struct xfrm_lifetime_cfg`, followed by `struct xfrm_lifetime_cur`.
    fn put_unlimited_lifetimes(&mut self) -> &mut Self {
        self.put_bytes(&[0xff; 32]).put_zeros(32 + 32)
    }
}

fn add_mark_attribute(request: &mut Message) {
    request.put_bytes(XFRMA_MARK, &[MARK.to_ne_bytes(), u32::MAX.to_ne_bytes()].concat());
}

/// Adds a security association that encrypts or decrypts packets in one direction.
pub(crate) fn add_association(socket: &NetlinkSocket, sa_id: SaId, esp_key: &Seal) -> io::Result<()> {
    let mut sa_info = StructWriter::default();
    sa_info
        .put_selector(IpsecSelector { from: sa_id.from, to: sa_id.to, port: 0 })
        .put_association_id(sa_id)
        .put_address(sa_id.from)
        .put_unlimited_lifetimes();
    // Write the rest of `struct xfrm_usersa_info`: zeroed `stats` and `seq`, then `reqid` and `family`. The trailing zeros select transport
    // mode with no replay window and no flags.
    sa_info
        .put_zeros(16)
        .put_bytes(&REQUEST_ID.to_ne_bytes())
        .put_bytes(&IPV4.to_ne_bytes())
        .put_zeros(ASSOCIATION - 214);
    let mut request = Message::new(XFRM_MSG_NEWSA, NLM_F_CREATE, &sa_info.0);
    let mut algorithm = ALGORITHM.as_bytes().to_vec();
    algorithm.resize(NAME_LENGTH, 0);
    let key_bits = u32::try_from(esp_key.0.len() * 8).unwrap_or(0);
    algorithm.extend([key_bits.to_ne_bytes(), TAG_BITS.to_ne_bytes()].concat());
    algorithm.extend(esp_key.0);
    request.put_bytes(XFRMA_ALG_AEAD, &algorithm);
    socket.request_with_ack(request)
}

/// Removes a security association.
pub(crate) fn remove_association(socket: &NetlinkSocket, sa_id: SaId) -> io::Result<()> {
    // `struct xfrm_usersa_id`.
    let mut xfrm_usersa_id = StructWriter::default();
    xfrm_usersa_id
        .put_address(sa_id.to)
        .put_bytes(&sa_id.spi.to_be_bytes())
        .put_bytes(&IPV4.to_ne_bytes())
        .put_bytes(&[ESP, 0]);
    socket.request_with_ack(Message::new(XFRM_MSG_DELSA, 0, &xfrm_usersa_id.0))
}

/// Sets the policy that encrypts marked packets matching the selector with an association; without one, they are
/// blocked.
pub(crate) fn set_policy(socket: &NetlinkSocket, selector: IpsecSelector, spi: Option<u32>) -> io::Result<()> {
    let (action, priority): (u8, u32) = if spi.is_some() { (0, 1) } else { (XFRM_POLICY_BLOCK, 2) };
    let mut policy_info = StructWriter::default();
    policy_info.put_selector(selector).put_unlimited_lifetimes().put_bytes(&priority.to_ne_bytes()).put_zeros(4);
    policy_info.put_bytes(&[XFRM_POLICY_OUT, action]).put_zeros(POLICY - 162);
    let mut request = Message::new(XFRM_MSG_UPDPOLICY, NLM_F_CREATE, &policy_info.0);
    if let Some(spi) = spi {
        let mut xfrm_template = StructWriter::default();
        xfrm_template
            .put_association_id(SaId { from: selector.from, to: selector.to, spi })
            .put_bytes(&IPV4.to_ne_bytes())
            .put_zeros(2);
        xfrm_template
            .put_address(selector.from)
            .put_bytes(&REQUEST_ID.to_ne_bytes())
            .put_zeros(4)
            .put_bytes(&[0xff; 12]);
        request.put_bytes(XFRMA_TMPL, &xfrm_template.0);
    }
    add_mark_attribute(&mut request);
    socket.request_with_ack(request)
}

/// Deletes the kernel's outbound IPsec (XFRM) policy for the traffic that `selector` matches.
pub(crate) fn remove_policy(socket: &NetlinkSocket, selector: IpsecSelector) -> io::Result<()> {
    let mut xfrm_userpolicy_id = StructWriter::default();
    xfrm_userpolicy_id.put_selector(selector).put_zeros(4).put_bytes(&[XFRM_POLICY_OUT]).put_zeros(3);
    let mut request = Message::new(XFRM_MSG_DELPOLICY, 0, &xfrm_userpolicy_id.0);
    add_mark_attribute(&mut request);
    socket.request_with_ack(request)
}

/// Reads skep's associations and policies in the socket's namespace.
pub(crate) fn read_ipsec_state(socket: &NetlinkSocket) -> io::Result<IpsecState> {
    let dump_objects = |kind| socket.dump_all(Message::new(kind, 0, &[]));
    let associations = dump_objects(XFRM_MSG_GETSA)?.iter().filter_map(|reply| parse_association(reply)).collect();
    let policies = dump_objects(XFRM_MSG_GETPOLICY)?.iter().filter_map(|reply| parse_policy(reply)).collect();
    Ok(IpsecState { complete: true, associations, policies })
}

fn four_bytes_at(octets: &[u8], offset: usize) -> Option<[u8; 4]> {
    octets.get(offset..offset + 4)?.try_into().ok()
}

fn parse_association(reply: &[u8]) -> Option<(SaId, Seal)> {
    let has_skep_reqid = u32::from_ne_bytes(four_bytes_at(reply, AT_REQUEST_ID)?) == REQUEST_ID;
    let sa_id = SaId {
        from: four_bytes_at(reply, AT_SOURCE)?.into(),
        to: four_bytes_at(reply, 56)?.into(),
        spi: u32::from_be_bytes(four_bytes_at(reply, AT_SPI)?),
    };
    let algorithm = Attributes::after_header(reply, ASSOCIATION).get(XFRMA_ALG_AEAD)?.payload;
    let key = algorithm.get(AEAD_HEADER..)?.try_into().ok();
    // A caller without permission to read the key gets zeros.
    has_skep_reqid.then_some((sa_id, Seal(key.unwrap_or_default())))
}

fn parse_policy(reply: &[u8]) -> Option<(IpsecSelector, Option<u32>)> {
    let attributes = Attributes::after_header(reply, POLICY);
    let has_mark = attributes.get(XFRMA_MARK).and_then(|mark| mark.u32_attribute()) == Some(MARK);
    let is_outbound = reply.get(AT_DIRECTION) == Some(&XFRM_POLICY_OUT);
    let selector = IpsecSelector {
        from: four_bytes_at(reply, 16)?.into(),
        to: four_bytes_at(reply, 0)?.into(),
        port: u16::from_be_bytes(reply.get(32..34)?.try_into().ok()?),
    };
    let spi = match attributes.get(XFRMA_TMPL) {
        Some(xfrm_template) => {
            let has_our_reqid =
                four_bytes_at(xfrm_template.payload, AT_TEMPLATE_REQUEST_ID)? == REQUEST_ID.to_ne_bytes();
            Some(u32::from_be_bytes(four_bytes_at(xfrm_template.payload, AT_TEMPLATE_SPI)?)).filter(|_| has_our_reqid)
        }
        None if reply.get(AT_ACTION) == Some(&XFRM_POLICY_BLOCK) => None,
        None => return None,
    };
    (has_mark && is_outbound).then_some((selector, spi))
}

/// Whether this kernel can encrypt packets.
///
/// # Errors
/// Why encryption is unsupported.
pub(crate) fn probe_support(socket: &NetlinkSocket) -> io::Result<()> {
    let sa_id = SaId { from: Ipv4Addr::LOCALHOST, to: Ipv4Addr::LOCALHOST, spi: 0x100 };
    match add_association(socket, sa_id, &Seal::default()) {
        // Another process is probing at the same time.
        Err(failure) if failure.raw_os_error() == Some(nix::libc::EEXIST) => Ok(()),
        add_result => add_result.and_then(|()| remove_association(socket, sa_id)),
    }
}

/// Reconciles the kernel's associations and policies with `desired_state`. New keys are installed before packets are encrypted
/// with them.
pub(crate) fn reconcile_ipsec_state(
    socket: &NetlinkSocket,
    current_state: &IpsecState,
    desired_state: &IpsecState,
) -> io::Result<()> {
    let (replaced_sas, unused_sas) = outdated_associations(current_state, desired_state);
    for sa_id in replaced_sas {
        remove_association(socket, sa_id)?;
    }
    for (sa_id, esp_key) in
        desired_state.associations.iter().filter(|(sa_id, esp_key)| !current_state.has_association(**sa_id, esp_key))
    {
        if current_state.associations.contains_key(sa_id) {
            remove_association(socket, *sa_id)?;
        }
        add_association(socket, *sa_id, esp_key)?;
    }
    for (selector, spi) in
        desired_state.policies.iter().filter(|(selector, spi)| current_state.policies.get(selector) != Some(spi))
    {
        set_policy(socket, *selector, *spi)?;
    }
    if desired_state.complete {
        for selector in current_state.policies.keys().filter(|selector| !desired_state.policies.contains_key(selector))
        {
            remove_policy(socket, *selector)?;
        }
        for sa_id in unused_sas {
            remove_association(socket, sa_id)?;
        }
    }
    Ok(())
}

/// Splits the obsolete associations into two lists. The first has those that collide with a desired association from another source
/// address, because the kernel identifies an association by destination and SPI alone. The second has the rest.
fn outdated_associations(current: &IpsecState, desired: &IpsecState) -> (Vec<SaId>, Vec<SaId>) {
    let desired_keys: BTreeSet<_> = desired.associations.keys().map(|sa_id| (sa_id.to, sa_id.spi)).collect();
    let outdated_sas = current.associations.keys().copied().filter(|sa_id| !desired.associations.contains_key(sa_id));
    outdated_sas.partition(|sa_id| desired_keys.contains(&(sa_id.to, sa_id.spi)))
}

/// The desired IPsec state for a node's keys: its associations with peers, and its policies. Peers know the node as
/// `node_address`; locally its packets have the address `local_address`.
pub(crate) fn desired_ipsec_state(
    node_address: Ipv4Addr,
    local_address: Ipv4Addr,
    port: u16,
    peers: Option<&[EncryptedPeer]>,
) -> IpsecState {
    // Block traffic that must be encrypted but cannot be.
    let any_selector = IpsecSelector { from: Ipv4Addr::UNSPECIFIED, to: Ipv4Addr::UNSPECIFIED, port };
    let mut state = IpsecState {
        complete: peers.is_some(),
        associations: BTreeMap::new(),
        policies: [(any_selector, None)].into(),
    };
    for peer in peers.unwrap_or_default() {
        let outbound_sa = SaId {
            from: local_address,
            to: peer.node,
            spi: security_parameter_index(node_address, peer.outgoing.number),
        };
        state.associations.insert(outbound_sa, peer.outgoing.seal);
        state.policies.insert(IpsecSelector { from: local_address, to: peer.node, port }, Some(outbound_sa.spi));
        for inbound_esp_key in &peer.incoming {
            let inbound_sa = SaId {
                from: peer.node,
                to: local_address,
                spi: security_parameter_index(peer.node, inbound_esp_key.number),
            };
            state.associations.insert(inbound_sa, inbound_esp_key.seal);
        }
    }
    state
}

/// Security parameter index (RFC 4303, section 2.1): identifies the sender and which of the last eight keys it uses.
fn security_parameter_index(sender_ip: Ipv4Addr, key_number: u32) -> u32 {
    0x8000_0000 | (key_number & 7) << 28 | u32::from(sender_ip) & 0x0fff_ffff
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::netlink::wire::HEADER_LENGTH;
    use crate::model::intent::NumberedEspKey;

    #[test]
    fn outbound_ipsec_sa_is_replaced_when_local_address_changes() {
        let [node_address, inner, node] = [1, 2, 3].map(|host| Ipv4Addr::new(192, 0, 2, host));
        let key = NumberedEspKey { number: 1, seal: Seal::default() };
        let peers = [EncryptedPeer { node, outgoing: key, incoming: vec![key] }];
        let [before, desired] =
            [node_address, inner].map(|local| desired_ipsec_state(node_address, local, 4789, Some(peers.as_slice())));
        let (replaced, unused) = outdated_associations(&before, &desired);
        assert_eq!(replaced, [SaId { from: node_address, to: node, spi: security_parameter_index(node_address, 1) }]);
        assert_eq!(unused, [SaId { from: node, to: node_address, spi: security_parameter_index(node, 1) }]);
    }

    #[test]
    fn hostile_xfrm_associations_and_policies_are_parsed_or_skipped() {
        let (mut reply, mut attributes) = (vec![0; ASSOCIATION], Message::new(0, 0, &[]));
        reply[AT_REQUEST_ID..AT_REQUEST_ID + 4].copy_from_slice(&REQUEST_ID.to_ne_bytes());
        attributes.put_bytes(XFRMA_ALG_AEAD, &[7; AEAD_HEADER + 20]);
        reply.extend(attributes.finish(1).split_off(HEADER_LENGTH));
        assert!(parse_association(&reply).is_some_and(|(_, seal)| seal == Seal([7; 20])));
        skep_test_support::fuzz_bytes::each(&[reply, vec![0; POLICY + 64]], |reply| {
            let _ = (parse_association(reply), parse_policy(reply));
        });
    }
}
