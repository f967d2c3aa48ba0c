//! A set of used IPv4 addresses, stored as merged ranges, so that finding a free subnet is as cheap among thousands of
//! networks as among few.

use std::collections::BTreeMap;

use ipnet::Ipv4Net;

/// Half-open address ranges. No two overlap or are adjacent.
#[derive(Debug, Default, Clone)]
pub(super) struct AddressRanges(BTreeMap<u64, u64>);

impl AddressRanges {
    /// Marks a subnet as used.
    pub(super) fn insert_subnet(&mut self, subnet: &Ipv4Net) {
        let (mut start_address, mut end_address) = subnet_address_bounds(subnet);
        while let Some((range_start, range_end)) =
            self.last_range_starting_by(end_address).filter(|(_, range_end)| *range_end >= start_address)
        {
            self.0.remove(&range_start);
            (start_address, end_address) = (start_address.min(range_start), end_address.max(range_end));
        }
        self.0.insert(start_address, end_address);
    }

    /// The pool's first, or optionally last, free subnet with this prefix length.
    pub(super) fn find_free_subnet(&self, pool: &Ipv4Net, prefix_length: u8, from_end: bool) -> Option<Ipv4Net> {
        let (pool_start, pool_end) = subnet_address_bounds(pool);
        let prefix_length = prefix_length.max(pool.prefix_len());
        let subnet_size = 1_u64 << (32 - prefix_length);
        let mut candidate_start = if from_end { pool_end - subnet_size } else { pool_start };
        while let Some((range_start, range_end)) = self
            .last_range_starting_by(candidate_start + subnet_size - 1)
            .filter(|(_, range_end)| *range_end > candidate_start)
        {
            candidate_start = if from_end {
                (range_start / subnet_size * subnet_size).checked_sub(subnet_size)?
            } else {
                range_end.next_multiple_of(subnet_size)
            };
            if candidate_start < pool_start || candidate_start >= pool_end {
                return None;
            }
        }
        Ipv4Net::new(u32::try_from(candidate_start).ok()?.into(), prefix_length).ok()
    }

    /// Returns the bounds of the used IPv4 address range with the highest start that is not above `address`.
    fn last_range_starting_by(&self, address: u64) -> Option<(u64, u64)> {
        self.0.range(..=address).next_back().map(|(first, end)| (*first, *end))
    }
}

fn subnet_address_bounds(subnet: &Ipv4Net) -> (u64, u64) {
    (u64::from(u32::from(subnet.network())), u64::from(u32::from(subnet.broadcast())) + 1)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skep_cluster_model::subnet::subnets_overlap;

    use super::*;

    proptest! {
        #[test]
        fn free_subnet_search_returns_only_unused_subnets(
            taken in proptest::collection::vec((any::<u8>(), 20..=32_u8), 0..40),
            size in 18..=30_u8,
            is_last in any::<bool>(),
        ) {
            let pool: Ipv4Net = "255.255.240.0/20".parse().unwrap();
            let part = |(place, size): (u8, u8)| {
                Ipv4Net::new((u32::from(pool.network()) + u32::from(place) * 16).into(), size).unwrap().trunc()
            };
            let taken: Vec<Ipv4Net> = taken.into_iter().map(part).collect();
            let mut parts = AddressRanges::default();
            taken.iter().for_each(|part| parts.insert_subnet(part));
            let mut free = pool.subnets(size.max(20)).unwrap().filter(|part| !taken.iter().any(|other| subnets_overlap(other, part)));
            let expected = if is_last { free.last() } else { free.next() };
            prop_assert_eq!(parts.find_free_subnet(&pool, size, is_last), expected);
        }
    }
}
