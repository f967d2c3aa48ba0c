//! Limits the number of concurrent unauthenticated clients, by evicting old ones.
//!
//! The number of permits is fixed and no client waits for one. When all are taken, a new client evicts the oldest
//! holder from the address that holds the most. So a client that floods the port evicts itself, and one that needs a
//! permit only briefly still gets it.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// A pool of permits that evicts an existing holder when it is full. Clones share the pool.
#[derive(Debug, Clone)]
pub struct EvictingLimiter {
    state: Arc<Mutex<LimiterState>>,
    max: usize,
}

#[derive(Debug, Default)]
struct LimiterState {
    next: u64,
    holders: BTreeMap<u64, PermitHolder>,
}

#[derive(Debug)]
struct PermitHolder {
    from: IpAddr,
    out: CancellationToken,
}

/// A permit, released on drop.
#[derive(Debug)]
pub struct EvictablePermit {
    number: u64,
    state: Arc<Mutex<LimiterState>>,
    out: CancellationToken,
}

impl EvictingLimiter {
    /// Creates a pool of `max_permits` permits.
    pub fn new(max_permits: usize) -> Self {
        Self { state: Arc::default(), max: max_permits }
    }

    /// Takes a permit, evicting another holder if none is free.
    pub fn acquire(&self, client_ip: IpAddr) -> EvictablePermit {
        let mut state = lock_state(&self.state);
        if state.holders.len() >= self.max
            && let Some(holder_id) = state.eviction_candidate()
            && let Some(evicted_holder) = state.holders.remove(&holder_id)
        {
            evicted_holder.out.cancel();
        }
        let holder_id = state.next;
        state.next += 1;
        let eviction_token = CancellationToken::new();
        state
            .holders
            .insert(holder_id, PermitHolder { from: client_address_prefix(client_ip), out: eviction_token.clone() });
        EvictablePermit { number: holder_id, state: self.state.clone(), out: eviction_token }
    }
}

impl EvictablePermit {
    /// Completes when this permit has been evicted.
    pub fn wait_until_evicted(&self) -> WaitForCancellationFutureOwned {
        self.out.clone().cancelled_owned()
    }
}

impl Drop for EvictablePermit {
    fn drop(&mut self) {
        lock_state(&self.state).holders.remove(&self.number);
    }
}

impl LimiterState {
    fn eviction_candidate(&self) -> Option<u64> {
        let mut permits_by_ip: HashMap<IpAddr, usize> = HashMap::new();
        self.holders.values().for_each(|permit_holder| *permits_by_ip.entry(permit_holder.from).or_default() += 1);
        let max_count = permits_by_ip.values().max()?;
        self.holders
            .iter()
            .find(|(_, permit_holder)| permits_by_ip.get(&permit_holder.from) == Some(max_count))
            .map(|(holder_id, _)| *holder_id)
    }
}

fn lock_state(state: &Mutex<LimiterState>) -> MutexGuard<'_, LimiterState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The prefix that identifies a client: a single host may own a whole IPv6 /64.
fn client_address_prefix(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(ip) => IpAddr::V6(Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64)),
        ip => ip,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lost(permit: &EvictablePermit) -> bool {
        permit.out.is_cancelled()
    }

    #[test]
    fn handshake_limiter_evicts_client_with_most_permits() {
        let limiter = EvictingLimiter::new(4);
        let (flood, quiet): (IpAddr, IpAddr) = ([10, 0, 0, 1].into(), [10, 0, 0, 2].into());
        let first = limiter.acquire(quiet);
        let mut flooding: Vec<EvictablePermit> = (0..100).map(|_| limiter.acquire(flood)).collect();
        assert!(!lost(&first), "it was there before, and holds one");
        assert_eq!(flooding.iter().filter(|permit| !lost(permit)).count(), 3);
        let second = limiter.acquire(quiet);
        assert!(!lost(&first) && !lost(&second));
        assert_eq!(flooding.iter().filter(|permit| !lost(permit)).count(), 2);
        flooding.clear();
        drop(first);
        assert_eq!(lock_state(&limiter.state).holders.len(), 1);
        // Addresses in one IPv6 prefix count as one host.
        let six = |host: u16| IpAddr::from([0x2001, 0xdb8, 0, 1, 0, 0, 0, host]);
        let many: Vec<EvictablePermit> = (0..9).map(|host| limiter.acquire(six(host))).collect();
        assert!(!lost(&second));
        assert_eq!(many.iter().filter(|permit| !lost(permit)).count(), 3);
    }
}
