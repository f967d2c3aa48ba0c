//! Whether a task that is to replace a serving one accepts connections yet.

use std::time::Duration;

use itertools::Itertools;
use skep_cluster_model::executor::Controller;
use skep_cluster_model::{PORT_REFUSED, TunnelEnd};
use skep_common::duration::SECOND_NS;

pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Most servers need a moment to open their port, which is not worth a report.
pub(super) const REPORT_DELAY_NS: i64 = 3 * SECOND_NS;

/// False only if the container refuses the proxy's connections on all of `ports`, and there is one.
pub(super) async fn is_any_open(controller: &dyn Controller, ports: &[u32]) -> bool {
    for port in ports.iter().filter_map(|port| u16::try_from(*port).ok()) {
        match controller.open(&TunnelEnd::Port(port)).await {
            // The only warning of a port is that the server listens on the loopback address alone.
            Ok(tunnel) if !tunnel.warnings.is_empty() => {}
            Err(error) if error.exit_code == PORT_REFUSED => {}
            _ => return true,
        }
    }
    ports.is_empty()
}

pub(super) fn describe_closed(ports: &[u32]) -> String {
    format!(
        "waits until its server listens on 0.0.0.0, port {}; the old task serves until then",
        ports.iter().join(" or ")
    )
}
