//! Batches concurrent changes into transactions that fit in a Raft log entry.

use prost::Message;
use skep_cluster_api::StoreAction;

/// Maximum number of actions batched into one Raft entry. The atomic switchover of a volume move with many slots and volumes may exceed it.
pub const TRANSACTION_ACTIONS_MAX: usize = 200;
/// Maximum bytes of actions batched into one Raft entry; well below the store's limit.
pub const TRANSACTION_BYTES_MAX: usize = 2 << 20;

/// The changes that are batched into one transaction.
#[derive(Debug, Default)]
pub struct TransactionBatch {
    pub actions: Vec<StoreAction>,
    /// The number of atomic action groups in the transaction.
    pub units: usize,
}

/// Batches atomic action groups into transactions of at most `max_actions` actions and [`TRANSACTION_BYTES_MAX`] bytes. A
/// single group may exceed either.
pub fn batch_into_transactions(
    groups: impl IntoIterator<Item = Vec<StoreAction>>,
    max_actions: usize,
) -> Vec<TransactionBatch> {
    let mut transactions: Vec<TransactionBatch> = Vec::new();
    let mut batch_bytes = 0;
    for action_group in groups.into_iter().filter(|action_group| !action_group.is_empty()) {
        let bytes: usize = action_group.iter().map(Message::encoded_len).sum();
        match transactions.last_mut() {
            Some(last_batch)
                if last_batch.actions.len() + action_group.len() <= max_actions
                    && batch_bytes + bytes <= TRANSACTION_BYTES_MAX =>
            {
                last_batch.actions.extend(action_group);
                last_batch.units += 1;
                batch_bytes += bytes;
            }
            _ => {
                transactions.push(TransactionBatch { actions: action_group, units: 1 });
                batch_bytes = bytes;
            }
        }
    }
    transactions
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::ObjectKind;

    use super::*;
    use crate::remove;

    #[test]
    fn transaction_batching_never_splits_an_atomic_unit() {
        let unit = |n: usize| vec![remove(ObjectKind::Task, "t"); n];
        let sizes = |units: Vec<_>, limit| {
            batch_into_transactions(units, limit).iter().map(|p| p.actions.len()).collect::<Vec<_>>()
        };
        assert_eq!(sizes(vec![unit(2), unit(2), unit(2)], 4), [4, 2]);
        assert_eq!(sizes(vec![unit(3), unit(0), unit(1)], 1), [3, 1]);
        let large = || vec![remove(ObjectKind::Task, "t".repeat(TRANSACTION_BYTES_MAX / 2 - 100))];
        assert_eq!(sizes(vec![large(), large(), large(), unit(1)], 200), [2, 2]);
    }
}
