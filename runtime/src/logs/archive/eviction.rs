//! Chooses what leaves an archive that is too large. Pure.
//!
//! The service that uses the most of the archive loses its oldest logs first, so a noisy service does not evict a quiet one's crash log.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use super::Entry;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Eviction {
    /// Evict all archived logs of one task, by the entry's ID.
    Entry(String),
    /// Evict only the oldest file of an archive entry, given by its rotation index.
    File(String, u32),
}

/// The archived container logs of one swarm service, oldest first.
type Service = VecDeque<Entry>;

pub(super) fn choose_evictions(mut entries: Vec<Entry>, max_entries: u64, max_bytes: u64) -> Vec<Eviction> {
    entries.sort_by_key(|entry| (entry.manifest.archived, entry.manifest.owner.created));
    // Group by service name, so that a service that is recreated repeatedly gets no larger share.
    let mut services: BTreeMap<String, Service> = BTreeMap::new();
    for entry in entries {
        services.entry(entry.manifest.owner.service_name.clone()).or_default().push_back(entry);
    }
    let mut services: Vec<Service> = services.into_values().collect();
    let evict_entry = |service: &mut Service| Some((Eviction::Entry(service.pop_front()?.id), 1));
    let mut evictions = shrink(&mut services, max_entries, |_| 1, evict_entry);
    evictions.extend(shrink(&mut services, max_bytes, Entry::bytes, evict_file));
    evictions
}

fn evict_file(service: &mut Service) -> Option<(Eviction, u64)> {
    let oldest_log = service.front_mut()?;
    let (index, bytes) = oldest_log.files.pop().unwrap_or_default();
    match oldest_log.files.is_empty() {
        true => Some((Eviction::Entry(service.pop_front()?.id), bytes)),
        false => Some((Eviction::File(oldest_log.id.clone(), index), bytes)),
    }
}

/// Evicts archived logs from the largest service until the total weight (entries or bytes) is within `max_total_usage`. `evict` returns the weight
/// that it frees.
fn shrink(
    services: &mut [Service],
    max_total_usage: u64,
    weight_of: fn(&Entry) -> u64,
    evict: fn(&mut Service) -> Option<(Eviction, u64)>,
) -> Vec<Eviction> {
    let age_key = |service: &Service| Reverse(service.front().map(|entry| entry.manifest.archived));
    let eviction_rank =
        |(index, service): (usize, &Service)| (service.iter().map(weight_of).sum::<u64>(), age_key(service), index);
    let mut services_by_weight: BinaryHeap<_> = services.iter().enumerate().map(eviction_rank).collect();
    let mut total_weight: u64 = services_by_weight.iter().map(|(service_usage, ..)| service_usage).sum();
    let mut evictions = Vec::new();
    while total_weight > max_total_usage
        && let Some((service_usage, _, index)) = services_by_weight.pop()
        && let Some((eviction, freed_weight)) = evict(&mut services[index])
    {
        evictions.push(eviction);
        total_weight -= freed_weight;
        services_by_weight.push((service_usage - freed_weight, age_key(&services[index]), index));
    }
    evictions
}

#[cfg(test)]
mod tests {
    use super::super::{LogOwner, Manifest};
    use super::*;

    #[test]
    fn log_archive_evicts_noisy_service_before_quiet_service() {
        let entry = |service: &str, archived, sizes: &[u64]| Entry {
            id: format!("{service}{archived}"),
            manifest: Manifest { owner: LogOwner { service_name: service.into(), ..LogOwner::default() }, archived },
            files: (0..).zip(sizes.iter().copied()).collect(),
        };
        let entries = vec![entry("noisy", 3, &[100, 100]), entry("quiet", 1, &[10]), entry("noisy", 2, &[100])];
        let choose = |count, bytes| choose_evictions(entries.clone(), count, bytes);
        let whole = |id: &str| Eviction::Entry(id.into());
        assert_eq!(choose(3, 310), []);
        assert_eq!(choose(2, 310), [whole("noisy2")]);
        assert_eq!(choose(3, 110), [whole("noisy2"), Eviction::File("noisy3".into(), 1)]);
        assert_eq!(choose(3, 0)[2..], [whole("noisy3"), whole("quiet1")]);
    }
}
