//! Deprecated names, which keep programs written for earlier releases compiling.

use std::net::Ipv4Addr;

use crate::network_key::ESP_KEY_LENGTH;
use crate::{AssignedBlob, BlobReference, NetworkKey, NodeAuthority, RootCa};

impl BlobReference {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `updates_in_running_task`")]
    pub fn is_live(&self) -> bool {
        self.updates_in_running_task()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `reload_signal`")]
    pub fn signal<'a>(&'a self, new: &'a AssignedBlob) -> Option<&'a str> {
        self.reload_signal(new)
    }
}

impl NetworkKey {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `derive_esp_key`")]
    pub fn between(&self, from: Ipv4Addr, to: Ipv4Addr) -> [u8; ESP_KEY_LENGTH] {
        self.derive_esp_key(from, to)
    }
}

impl RootCa {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `desired_node_authority`")]
    pub fn wanted(&self) -> NodeAuthority {
        self.desired_node_authority()
    }
}
