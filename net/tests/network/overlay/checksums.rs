//! Tests with network cards whose checksum offload corrupts tunnelled packets.

use skep_net::Net;

use super::{TASKS, apply, intent, leave_quietly, wire};
use crate::common::{inside, on_a_host};

#[test]
fn checksum_offload_is_disabled_when_only_pings_cross_the_tunnel() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let [one, two] = &nodes;
        let desired = intent(&nodes, one, &TASKS);
        let _report = one.run(|net| net.apply_node(&desired)).unwrap();
        assert!(!one.run(Net::probe_and_fix_checksums).unwrap(), "the other node is not there yet");
        apply(&nodes, &TASKS);
        let marker = one.net.paths().root.join("networks/.checksums");
        assert!(one.run(Net::probe_and_fix_checksums).unwrap() && !marker.exists());
        let drop_rules = "add table ip deaf; add chain ip deaf guard { type filter hook input priority 0; }; \
                    add rule ip deaf guard ip protocol udp drop";
        inside(&two.net.paths().namespace_file("ingress_sbox"), "nft", &[drop_rules]);
        assert!(one.run(Net::probe_and_fix_checksums).unwrap() && marker.exists());
        leave_quietly(&nodes);
    });
}
