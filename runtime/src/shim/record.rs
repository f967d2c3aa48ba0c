//! Writes the container's state file and events to disk. While the container runs, the shim performs each action immediately and queues the
//! write for a background thread. The reply to a client's request is delayed until all earlier writes have completed.

use super::Shim;
use crate::error::Result;
use crate::events::Journal;
use crate::files::Durability;

impl Shim {
    /// Writes state.json. A write failure must not stop the container.
    pub(super) fn save_state(&mut self) {
        self.record_state(Durability::Durable);
    }

    /// Like [`Self::save_state`], but a power failure may restore the previous state.json.
    pub(super) fn save_state_unsynced(&mut self) {
        self.record_state(Durability::Whole);
    }

    fn record_state(&mut self, durability: Durability) {
        self.is_state_unsaved = self.disk.is_full();
        let (state, paths, id) = (self.state.clone(), self.context.paths.clone(), self.context.id.clone());
        let durability = self.needed_durability(durability);
        self.record(move || log_write_error(&id, state.store(&paths, durability)));
    }

    /// Writes state.json and waits for it. The disk thread must be idle.
    pub(super) fn write_state_file(&self, durability: Durability) -> Result<()> {
        self.state.store(&self.context.paths, self.needed_durability(durability))
    }

    /// Skips the disk sync for a container that is removed on exit: it is also removed after a power cut, whatever its
    /// recorded state.
    fn needed_durability(&self, durability: Durability) -> Durability {
        if self.rules.auto_remove || self.is_being_removed { Durability::Volatile } else { durability }
    }

    pub(super) fn log_write_error(&mut self, write_result: Result<()>) {
        if write_result.is_err() {
            let id = self.context.id.clone();
            self.record(move || log_write_error(&id, write_result));
        }
    }

    pub(super) fn log_warning(&mut self, message: &'static str) {
        let id = self.context.id.clone();
        self.record(move || tracing::warn!(container.id = %id, "{message}"));
    }

    /// Writes a container event to the journal.
    pub(super) fn emit_event(&mut self, action: &str, extra_attributes: &[(&'static str, &str)]) {
        let (journal, container_paths, action) =
            (Journal::new(&self.context.roots), self.context.paths.clone(), action.to_owned());
        let extra_attributes: Vec<_> =
            extra_attributes.iter().map(|(key, value)| (*key, (*value).to_owned())).collect();
        self.record(move || {
            let extra_attributes: Vec<_> = extra_attributes.iter().map(|(key, value)| (*key, value.as_str())).collect();
            journal.record_container_event_from_disk(&container_paths, &action, &extra_attributes);
        });
    }

    /// Queues a state or event write for the disk thread. If the disk hangs until the queue is full, events are dropped and the state is
    /// saved later.
    fn record(&mut self, write_record: impl FnOnce() + Send + 'static) {
        if self.phase.current_run().is_none() {
            write_record();
        } else if !self.disk.is_full() {
            self.last_record = self.disk.submit(write_record);
        }
    }

    /// Sends a client its last frame once all state changes and events so far have been written to disk.
    pub(super) fn reply_when_recorded(&mut self, client_index: usize, frame_kind: u8, payload: Vec<u8>) {
        self.clients.client_mut(client_index).pending_reply = Some((self.last_record, frame_kind, payload));
        self.send_recorded_replies();
    }

    pub(super) fn send_recorded_replies(&mut self) {
        for index in self.clients.indices() {
            let client = self.clients.client_mut(index);
            if let Some((_, frame_kind, payload)) = client.pending_reply.take_if(|reply| self.disk.is_complete(reply.0))
            {
                client.send_final_frame(frame_kind, &payload);
            }
        }
    }

    pub(super) fn on_disk_progress(&mut self) {
        self.disk.collect_completions();
        if self.is_state_unsaved {
            self.save_state();
        }
        self.send_recorded_replies();
    }
}

fn log_write_error(container_id: &str, write_result: Result<()>) {
    if let Err(error) = write_result {
        tracing::error!(container.id = %container_id, %error, "cannot write the container's state");
    }
}
