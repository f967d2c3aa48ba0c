//! Limits the number of concurrent unauthenticated clients, by evicting old ones.
//!
//! The number of permits is fixed and no client waits for one. When all are taken, a new client evicts the oldest
//! holder from the address that holds the most. So a client that floods the port evicts itself, and one that needs a
//! permit only briefly still gets it.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// A pool of permits. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct EvictingLimiter {
    taken: Arc<Mutex<LimiterState>>,
    max: usize,
}

#[derive(Debug, Default)]
struct LimiterState {
    next: u64,
    guests: BTreeMap<u64, PermitHolder>,
}

#[derive(Debug)]
struct PermitHolder {
    from: IpAddr,
    out: CancellationToken,
}

/// A permit, released on drop.
#[derive(Debug)]
pub(crate) struct EvictablePermit {
    number: u64,
    taken: Arc<Mutex<LimiterState>>,
    out: CancellationToken,
}

impl EvictingLimiter {
    /// Creates a pool of `max` permits.
    pub(crate) fn new(max: usize) -> Self {
        Self { taken: Arc::default(), max }
    }

    /// Takes a permit, evicting another holder if none is free.
    pub(crate) fn acquire(&self, from: IpAddr) -> EvictablePermit {
        let mut taken = lock_state(&self.taken);
        if taken.guests.len() >= self.max
            && let Some(number) = taken.eviction_candidate()
            && let Some(guest) = taken.guests.remove(&number)
        {
            guest.out.cancel();
        }
        let number = taken.next;
        taken.next += 1;
        let out = CancellationToken::new();
        taken.guests.insert(number, PermitHolder { from: client_address_prefix(from), out: out.clone() });
        EvictablePermit { number, taken: self.taken.clone(), out }
    }
}

impl EvictablePermit {
    /// Completes when this permit has been evicted.
    pub(crate) fn wait_until_evicted(&self) -> WaitForCancellationFutureOwned {
        self.out.clone().cancelled_owned()
    }
}

impl Drop for EvictablePermit {
    fn drop(&mut self) {
        lock_state(&self.taken).guests.remove(&self.number);
    }
}

impl LimiterState {
    fn eviction_candidate(&self) -> Option<u64> {
        let mut held: HashMap<IpAddr, usize> = HashMap::new();
        self.guests.values().for_each(|guest| *held.entry(guest.from).or_default() += 1);
        let most = held.values().max()?;
        self.guests.iter().find(|(_, guest)| held.get(&guest.from) == Some(most)).map(|(number, _)| *number)
    }
}

fn lock_state(taken: &Mutex<LimiterState>) -> MutexGuard<'_, LimiterState> {
    taken.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The prefix that identifies a client: a single host may own a whole IPv6 /64.
fn client_address_prefix(from: IpAddr) -> IpAddr {
    match from.to_canonical() {
        IpAddr::V6(from) => IpAddr::V6(Ipv6Addr::from_bits(from.to_bits() >> 64 << 64)),
        from => from,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lost(place: &EvictablePermit) -> bool {
        place.out.is_cancelled()
    }

    #[test]
    fn who_takes_most_places_makes_room() {
        let places = EvictingLimiter::new(4);
        let (flood, quiet): (IpAddr, IpAddr) = ([10, 0, 0, 1].into(), [10, 0, 0, 2].into());
        let first = places.acquire(quiet);
        let mut flooding: Vec<EvictablePermit> = (0..100).map(|_| places.acquire(flood)).collect();
        assert!(!lost(&first), "it was there before, and holds one");
        assert_eq!(flooding.iter().filter(|place| !lost(place)).count(), 3);
        let second = places.acquire(quiet);
        assert!(!lost(&first) && !lost(&second));
        assert_eq!(flooding.iter().filter(|place| !lost(place)).count(), 2);
        flooding.clear();
        drop(first);
        assert_eq!(lock_state(&places.taken).guests.len(), 1);
        // One machine, however many addresses it has.
        let six = |host: u16| IpAddr::from([0x2001, 0xdb8, 0, 1, 0, 0, 0, host]);
        let many: Vec<EvictablePermit> = (0..9).map(|host| places.acquire(six(host))).collect();
        assert!(!lost(&second));
        assert_eq!(many.iter().filter(|place| !lost(place)).count(), 3);
    }
}
