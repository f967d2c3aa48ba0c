//! Deprecated names, which keep programs written for earlier releases compiling.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use skep_net::PublishedPort;

use crate::kernel::inherited_sockets;
use crate::records::config::ContainerRecord;
use crate::records::state::ContainerState;
use crate::{
    Ahead, Error, FarEnd, Journal, Result, Runtime, Session, generate_name, pack_host_path, unpack_to_host_path,
};

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `pack_host_path`")]
pub fn pack_here(path: &str, follow: bool, archive: &mut dyn Write) -> io::Result<()> {
    pack_host_path(path, follow, archive)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `unpack_to_host_path`")]
pub fn unpack_here(path: &str, keep_owners: bool, archive: &mut dyn Read) -> io::Result<usize> {
    unpack_to_host_path(path, keep_owners, archive)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `inherited_sockets`")]
pub fn handed_over(count: u32) -> io::Result<Vec<OwnedFd>> {
    inherited_sockets(count)
}

/// Does nothing.
#[deprecated(since = "0.2.0", note = "stacks are no longer trimmed")]
pub fn trim_stack() {}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `generate_name`")]
pub fn made_up_name(attempt: usize) -> String {
    generate_name(attempt)
}

impl Journal {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `record_container_event`")]
    pub fn container(&self, record: &ContainerRecord, action: &str, extra: &[(&str, &str)]) {
        self.record_container_event(record, action, extra)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `record_image_event`")]
    pub fn image(&self, action: &str, id: &str, name: &str, labels: &BTreeMap<String, String>) {
        self.record_image_event(action, id, name, labels)
    }
}

impl Runtime {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `set_ingress_ports`")]
    pub fn publish(&self, name_or_id: &str, network: &str, ports: &[PublishedPort]) -> Result<()> {
        self.set_ingress_ports(name_or_id, network, ports)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `repair_crashed_state`")]
    pub fn heal(&self) -> Result<()> {
        self.repair_crashed_state()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `cached_container_record`")]
    pub fn known_record(&self, name_or_id: &str) -> Result<(Arc<ContainerRecord>, ContainerState)> {
        self.cached_container_record(name_or_id)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `restart_containers_after_reboot`")]
    pub fn recover(&self) -> Result<Vec<(String, Error)>> {
        self.restart_containers_after_reboot()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `start_containers_awaiting_overlay`")]
    pub fn recover_waiting(&self) -> Result<usize> {
        self.start_containers_awaiting_overlay()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `ignored_docker_settings`")]
    pub fn unheeded_settings(&self) -> Vec<String> {
        self.ignored_docker_settings()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `containers_with_label`")]
    pub fn labelled(&self, label: &str) -> Result<Vec<(String, String)>> {
        self.containers_with_label(label)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `wait_for_next_exit`")]
    pub fn end_ahead(&self, name_or_id: &str) -> Result<Ahead> {
        self.wait_for_next_exit(name_or_id)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `resolve_exec_target`")]
    pub fn ready_for_exec(&self, name_or_id: &str) -> Result<String> {
        self.resolve_exec_target(name_or_id)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `wait_for_container_change`")]
    pub fn changed(&self, name_or_id: &str, timeout: Duration) -> Result<()> {
        self.wait_for_container_change(name_or_id, timeout)
    }
}

impl Session {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `remote`")]
    pub fn elsewhere(
        socket: UnixStream,
        remote_end: Arc<dyn FarEnd>,
        terminal: bool,
        takes_input: bool,
    ) -> Result<Self> {
        Self::remote(socket, remote_end, terminal, takes_input)
    }
}
