//! IP address management (IPAM) as pure functions: no kernel, no files, no clock.
//!
//! Used by the network store (subnets) and by `connect` (addresses). Invariant: an allocated address is never the network or broadcast
//! address, nor one of those passed as used.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use ipnet::Ipv4Net;

/// A range of addresses handed out in blocks of one size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pool {
    base: Ipv4Net,
    block_prefix: u8,
}

impl Pool {
    /// `base` cut into blocks of `/block_prefix`; `None` when the blocks would be larger than it, or have no room for hosts.
    #[must_use]
    pub fn new(base: Ipv4Net, block_prefix: u8) -> Option<Self> {
        (base.prefix_len() <= block_prefix && block_prefix <= 30).then_some(Self { base: base.trunc(), block_prefix })
    }

    /// Returns a pool with the same IP range that allocates subnets of prefix length `block_prefix`. Returns `None` if such subnets do not
    /// fit in the range.
    pub(crate) fn with_block_prefix(&self, block_prefix: u8) -> Option<Self> {
        Self::new(self.base, block_prefix)
    }

    /// Whether this pool's blocks are smaller than `net`.
    pub(crate) fn has_smaller_blocks_than(&self, net: &Ipv4Net) -> bool {
        self.block_prefix > net.prefix_len()
    }

    /// The lowest block that overlaps none of `used_subnets`.
    pub(crate) fn first_free_subnet(&self, used_subnets: &[Ipv4Net]) -> Option<Ipv4Net> {
        let mut candidate_subnet = Ipv4Net::new(self.base.network(), self.block_prefix).ok()?;
        loop {
            if !self.base.contains(&candidate_subnet) {
                return None;
            }
            // Skipping past the overlapping network, not just to the next block, keeps this fast when a whole /8 is routed elsewhere.
            let last_used_address = match used_subnets
                .iter()
                .find(|used_subnet| subnets_overlap(&candidate_subnet, used_subnet))
            {
                None => return Some(candidate_subnet),
                Some(used_subnet) => u32::from(candidate_subnet.broadcast()).max(u32::from(used_subnet.broadcast())),
            };
            candidate_subnet =
                Ipv4Net::new(Ipv4Addr::from(last_used_address.checked_add(1)?), self.block_prefix).ok()?.trunc();
        }
    }
}

/// Docker's default address pools, used for local networks without an explicit subnet.
pub(crate) fn default_pools() -> Vec<Pool> {
    let pools_172 = (17..=31).map(|second_octet| (Ipv4Addr::new(172, second_octet, 0, 0), 16, 16));
    let pool_192 = std::iter::once((Ipv4Addr::new(192, 168, 0, 0), 16, 20));
    pools_172
        .chain(pool_192)
        .filter_map(|(base, prefix, block_prefix)| Pool::new(Ipv4Net::new(base, prefix).ok()?, block_prefix))
        .collect()
}

/// Whether two networks have an address in common.
pub(crate) fn subnets_overlap(a: &Ipv4Net, b: &Ipv4Net) -> bool {
    a.contains(&b.network()) || b.contains(&a.network())
}

/// Whether `address` may be given to a host of `subnet`.
pub(crate) fn is_host_address(subnet: &Ipv4Net, address: Ipv4Addr) -> bool {
    subnet.contains(&address) && address != subnet.network() && address != subnet.broadcast()
}

/// The first host address of a subnet: the gateway unless another is requested.
pub(crate) fn default_gateway(subnet: &Ipv4Net) -> Option<Ipv4Addr> {
    subnet.hosts().next()
}

/// The lowest free address of `range` (a part of `subnet`, or all of it) that is not in `used_addresses`.
pub(crate) fn lowest_free_address(
    subnet: &Ipv4Net,
    range: Option<&Ipv4Net>,
    used_addresses: &BTreeSet<Ipv4Addr>,
) -> Option<Ipv4Addr> {
    let range = range.unwrap_or(subnet);
    let to_number = |address: Ipv4Addr| u128::from(address.to_bits());
    let to_address = |number| u32::try_from(number).ok().map(Ipv4Addr::from_bits);
    let used_addresses = used_addresses.range(range.network()..).map(|address| to_number(*address));
    let is_assignable = |candidate| to_address(candidate).is_some_and(|address| is_host_address(subnet, address));
    lowest_unused_number(to_number(range.network())..=to_number(range.broadcast()), used_addresses, is_assignable)
        .and_then(to_address)
}

/// The lowest acceptable number in `range` that is not in `used_numbers`, which must be sorted.
pub(crate) fn lowest_unused_number(
    range: RangeInclusive<u128>,
    used_numbers: impl Iterator<Item = u128>,
    is_acceptable: impl Fn(u128) -> bool,
) -> Option<u128> {
    // Candidates and used numbers are both sorted, so a single merge pass is enough.
    let mut used_numbers = used_numbers.peekable();
    let mut is_used = |candidate: u128| {
        while used_numbers.next_if(|number| *number < candidate).is_some() {}
        used_numbers.peek() == Some(&candidate)
    };
    range.into_iter().find(|candidate| !is_used(*candidate) && is_acceptable(*candidate))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn net(text: &str) -> Ipv4Net {
        text.parse().unwrap()
    }

    #[test]
    fn default_address_pools_start_with_docker0_subnet() {
        let free = |used: &[Ipv4Net]| default_pools().iter().find_map(|pool| pool.first_free_subnet(used));
        assert_eq!(free(&[]), Some(net("172.17.0.0/16")));
        assert_eq!(free(&[net("172.17.3.0/24")]), Some(net("172.18.0.0/16")));
        assert_eq!(free(&[net("172.16.0.0/12")]), Some(net("192.168.0.0/20")));
        assert_eq!(free(&[net("172.16.0.0/12"), net("192.168.0.1/32")]), Some(net("192.168.16.0/20")));
        assert_eq!(free(&[net("128.0.0.0/1")]), None);
    }

    #[test]
    fn ipam_allocates_addresses_in_ascending_order() {
        let subnet = net("10.0.0.0/29");
        let mut used = BTreeSet::from([Ipv4Addr::new(10, 0, 0, 1)]);
        let mut allocated = Vec::new();
        while let Some(address) = lowest_free_address(&subnet, None, &used) {
            used.insert(address);
            allocated.push(address.octets()[3]);
        }
        assert_eq!(allocated, [2, 3, 4, 5, 6]);
        let range = net("10.0.0.4/30");
        assert_eq!(lowest_free_address(&subnet, Some(&range), &BTreeSet::new()), Some(Ipv4Addr::new(10, 0, 0, 4)));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn allocated_subnet_never_overlaps_used_subnets(
            taken in proptest::collection::vec((any::<u16>(), 9u8..=24), 0..40),
            block in 20u8..=26,
        ) {
            let base = net("10.0.0.0/8");
            let taken: Vec<Ipv4Net> = taken
                .iter()
                .map(|(middle, prefix)| {
                    let [a, b] = middle.to_be_bytes();
                    Ipv4Net::new(Ipv4Addr::new(10, a, b, 0), *prefix).unwrap()
                })
                .collect();
            if let Some(found) = Pool::new(base, block).unwrap().first_free_subnet(&taken) {
                prop_assert!(base.contains(&found));
                prop_assert!(taken.iter().all(|other| !subnets_overlap(&found, other)));
            }
        }

        #[test]
        fn ipam_returns_the_lowest_unused_host_address(
            prefix in 24u8..=30,
            used in proptest::collection::btree_set(any::<u8>(), 0..256),
        ) {
            let subnet = Ipv4Net::new(Ipv4Addr::new(192, 168, 7, 0), prefix).unwrap();
            let used: BTreeSet<Ipv4Addr> = used.iter().map(|last| Ipv4Addr::new(192, 168, 7, *last)).collect();
            let expected = subnet.hosts().find(|address| !used.contains(address));
            prop_assert_eq!(lowest_free_address(&subnet, None, &used), expected);
        }
    }
}
