//! Key rotation for encrypted overlay networks. The first keys are created with the first such network.
//!
//! ```text
//! older keys, for decryption only | the key that nodes encrypt with | the next key, distributed before any node uses it
//! ```

use std::time::Duration;

use skep_cluster_model::{Cluster, NetworkKey};
use skep_cluster_store::{View, update};
use skep_common::duration::nanoseconds;

use crate::reconciler::{Decision, IdSource};

/// ESP sequence numbers have 32 bits (RFC 4303, section 2.2), and a key expires when they run out. This period allows a
/// million packets per second.
const ROTATION_PERIOD: Duration = Duration::from_secs(3600);
/// The number of overlay encryption keys retained, so that traffic from a node that cannot reach a manager can be decrypted for at least
/// two rotation periods.
const RETAINED_KEYS: usize = 4;

/// Generates new network keys when they are due.
pub(super) fn rotate_network_keys(view: &View, now_ns: i64, ids: IdSource<'_>, decision: &mut Decision) {
    let Some(cluster) = view.cluster() else { return };
    if !view.networks().values().any(|network| network.is_encrypted()) {
        return;
    }
    let mut keys = cluster.network_keys.clone();
    // Clamp a creation time from a clock that was ahead, which would otherwise extend the key's lifetime by the clock's error.
    if let Some(newest_key) = keys.last_mut().filter(|newest_key| newest_key.made_at_ns > now_ns) {
        newest_key.made_at_ns = now_ns;
        return decision.push_action(update(Cluster { network_keys: keys, ..Cluster::clone(cluster) }));
    }
    let due_ns =
        keys.last().map_or(now_ns, |newest_key| newest_key.made_at_ns.saturating_add(nanoseconds(ROTATION_PERIOD)));
    if due_ns > now_ns {
        return decision.schedule_wakeup(due_ns);
    }
    while keys.len() < 2 || keys.last().is_some_and(|newest_key| newest_key.made_at_ns != now_ns) {
        let number = keys.last().map_or(0, |newest_key| newest_key.number).wrapping_add(1);
        // The secret is two generated IDs, which together have more than 256 bits.
        keys.push(NetworkKey { number, secret: format!("{}{}", ids(), ids()), made_at_ns: now_ns });
    }
    keys.drain(..keys.len().saturating_sub(RETAINED_KEYS));
    decision.schedule_wakeup(now_ns.saturating_add(nanoseconds(ROTATION_PERIOD)));
    decision.push_action(update(Cluster { network_keys: keys, ..Cluster::clone(cluster) }));
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::StoreTransaction;
    use skep_cluster_model::{Network, NetworkSpec};
    use skep_cluster_store::create;

    use super::*;

    #[test]
    fn overlay_key_rotation_distributes_new_key_before_encrypting_with_it() {
        let mut view = View::default();
        let apply = |actions, view: &mut View| {
            let version = view.version() + 1;
            view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, version).unwrap();
        };
        apply(vec![create(Cluster { id: "c".into(), ..Cluster::default() })], &mut view);
        let mut next = 0;
        let mut decide = |view: &View, now_ns| {
            let mut decision = Decision::default();
            let mut ids = || {
                next += 1;
                next.to_string()
            };
            rotate_network_keys(view, now_ns, &mut ids, &mut decision);
            decision
        };
        assert!(decide(&view, 1).changes.is_empty(), "nobody needs one");
        let driver_options = [("encrypted".to_owned(), String::new())].into();
        let network = Network {
            id: "n".into(),
            spec: NetworkSpec { driver_options, ..Default::default() },
            ..Default::default()
        };
        apply(vec![create(network)], &mut view);
        let period = nanoseconds(ROTATION_PERIOD);
        let mut now = 1;
        let mut used = None;
        for rotation in 0..8 {
            let decision = decide(&view, now);
            assert_eq!(decision.wake_at, Some(now + period));
            let previous_keys = view.cluster().unwrap().network_keys.clone();
            apply(decision.changes.concat(), &mut view);
            let keys = view.cluster().unwrap().network_keys.clone();
            let sending = keys[keys.len() - 2].clone();
            assert!(rotation == 0 || previous_keys.contains(&sending), "{keys:?}");
            assert_ne!(used.replace(sending.number), Some(sending.number));
            assert!(keys.len() <= RETAINED_KEYS);
            assert!(decide(&view, now + 1).changes.is_empty());
            now += period;
        }
        let secrets: std::collections::BTreeSet<String> =
            view.cluster().unwrap().network_keys.iter().map(|key| key.secret.clone()).collect();
        assert_eq!(secrets.len(), RETAINED_KEYS);
        // The clock was ahead until now, and is set back.
        let last = |view: &View| view.cluster().unwrap().network_keys.last().unwrap().number;
        let before = last(&view);
        for (now, added) in [(1, 0), (1 + period, 1)] {
            apply(decide(&view, now).changes.concat(), &mut view);
            assert_eq!(last(&view), before + added);
        }
    }
}
