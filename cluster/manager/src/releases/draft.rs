//! A private copy of the state, whose changes are merged into one transaction.

use std::collections::BTreeMap;

use prost::Message;
use skep_cluster_api::store_action::Action;
use skep_cluster_api::{Meta, Object, StoreAction, object};
use skep_cluster_model::Service;
use skep_cluster_store::{ObjectId, View, create, update};

/// Once the pending store transaction reaches this size in bytes, the remaining deploy steps are deferred to the next transaction. This is
/// half the maximum size of a Raft entry.
const BYTES_MAX: usize = 4 << 20;

#[derive(Clone)]
pub(crate) struct Draft {
    view: View,
    now_ns: i64,
    actions: BTreeMap<ObjectId, StoreAction>,
    bytes: usize,
}

impl Draft {
    pub(crate) fn new(view: &View, now_ns: i64) -> Self {
        Self { view: view.clone(), now_ns, actions: BTreeMap::new(), bytes: 0 }
    }

    /// Returns the swarm state as it will be once the changes collected so far are committed.
    pub(crate) fn view(&self) -> &View {
        &self.view
    }

    pub(crate) fn now_ns(&self) -> i64 {
        self.now_ns
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes > BYTES_MAX
    }

    pub(super) fn has_capacity_for(&self, actions: &[StoreAction]) -> bool {
        self.bytes == 0 || self.bytes + actions.iter().map(Message::encoded_len).sum::<usize>() <= BYTES_MAX
    }

    /// Adds actions that were decided on [`Self::view`]. An object that they remove must not be created again.
    pub(crate) fn apply(&mut self, actions: impl IntoIterator<Item = StoreAction>) {
        for mut action in actions {
            let Some(id) = ObjectId::from_action(&action) else { continue };
            self.view.apply_speculatively(std::slice::from_ref(&action), self.now_ns);
            if let Some(earlier_action) = self.actions.remove(&id) {
                self.bytes -= earlier_action.encoded_len();
                action = merge(earlier_action, action);
            }
            self.bytes += action.encoded_len();
            self.actions.insert(id, action);
        }
    }

    pub(crate) fn put_service(&mut self, service: Service) {
        let service_exists = self.view.services().contains_key(&service.id);
        self.apply([if service_exists { update(service) } else { create(service) }]);
    }

    pub(super) fn remove_service(&mut self, id: &str) {
        if let Some(service) = super::live_service(&self.view, id) {
            // Record which of the service's volumes are external to its stack, but skip any deletion of such records. A later step may need
            // the record again, and a `Draft` cannot recreate an object that it has deleted.
            let volume_records = self.view.record_external_volumes(&service).into_iter();
            self.apply(volume_records.filter(|it| matches!(it.action, Some(Action::Create(_)))));
            self.put_service(Service { pending_delete: true, ..Service::clone(&service) });
        }
    }

    pub(crate) fn into_actions(self) -> Vec<StoreAction> {
        self.actions.into_values().collect()
    }
}

/// Merges two actions on the same object. The store checks every action against the state before the transaction, so the result keeps the
/// kind and version of the earlier action.
fn merge(mut earlier_action: StoreAction, mut later_action: StoreAction) -> StoreAction {
    let (Some(Action::Create(old) | Action::Update(old)), Some(Action::Update(new))) =
        (&mut earlier_action.action, &mut later_action.action)
    else {
        return later_action;
    };
    if let Some((old, new)) = meta_of(old).zip(meta_of(new)) {
        *new = *old;
    }
    std::mem::swap(old, new);
    earlier_action
}

/// An object's metadata. Only the kinds of objects that releases write are supported.
fn meta_of(object: &mut Object) -> Option<&mut Option<Meta>> {
    match &mut object.object {
        Some(object::Object::Service(service)) => Some(&mut service.meta),
        Some(object::Object::Network(network)) => Some(&mut network.meta),
        Some(object::Object::Blob(blob)) => Some(&mut blob.meta),
        _ => object.record.as_mut().map(|record| &mut record.meta),
    }
}
