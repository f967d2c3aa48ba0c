//! The one list of a host's checks. `system check` and `network doctor` each show a part, and the agent reports all to `status`.

use std::sync::atomic::{AtomicBool, Ordering};

use skep_cluster_model::problem_kind::Kind;
use skep_net::{Finding, Net};
use skep_runtime::kernel::selinux;

use crate::engine::Engine;
use crate::error::{Result, chain_of};
use crate::host::firewall::UNKNOWN_PEER;

/// A command that shows some of the checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Command {
    SystemCheck,
    /// It gets its other findings from `Net::diagnose_and_repair`, which includes the checks of the network below.
    NetworkDoctor,
}

struct Check {
    /// The kind of problem in `status`. Every check has one.
    kind: Kind,
    shown_by: &'static [Command],
    run: fn(&Engine) -> Result<Vec<Finding>>,
}

const BOTH: &[Command] = &[Command::SystemCheck, Command::NetworkDoctor];
const SYSTEM: &[Command] = &[Command::SystemCheck];

static CHECKS: [Check; 7] = [
    Check { kind: Kind::NodeNetwork, shown_by: SYSTEM, run: |it| Ok(it.runtime()?.net().diagnose_host_settings()?) },
    Check {
        kind: Kind::NodeNetwork,
        shown_by: SYSTEM,
        run: |it| Ok(it.runtime()?.net().diagnose_swarm_networks(false)?),
    },
    Check { kind: Kind::NodeNetwork, shown_by: BOTH, run: |it| Ok(it.diagnose_firewall()) },
    Check { kind: Kind::NodeNetwork, shown_by: BOTH, run: |_| Ok(check_default_route()) },
    Check { kind: Kind::Proxy, shown_by: BOTH, run: |it| Ok(skep_net::diagnose_proxy_ports(&it.proxy_ports())) },
    Check { kind: Kind::FeatureFailed, shown_by: SYSTEM, run: |_| Ok(check_selinux()) },
    Check { kind: Kind::FeatureFailed, shown_by: SYSTEM, run: |it| Ok((it.installation_check)()) },
];

/// A host may have no default route by design, so only an agent that has seen one reports its loss.
fn check_default_route() -> Vec<Finding> {
    static HAD_ROUTE: AtomicBool = AtomicBool::new(false);
    let has_route = Net::find_route_link(UNKNOWN_PEER).is_some();
    let is_lost = HAD_ROUTE.fetch_or(has_route, Ordering::Relaxed) && !has_route;
    let remedy = "restore it with `ip route add default via GATEWAY`; if the host needs none, restart the agent";
    Vec::from_iter(is_lost.then(|| Finding::new("the host has lost its default route", remedy)))
}

fn check_selinux() -> Vec<Finding> {
    Vec::from_iter(selinux::configuration_problem().map(|(problem, remedy)| Finding::new(problem, remedy)))
}

impl Engine {
    /// Runs the checks that a command shows. Blocks.
    pub(crate) fn check_host_for(&self, command: Command) -> Result<Vec<Finding>> {
        let checks = CHECKS.iter().filter(|check| check.shown_by.contains(&command));
        Ok(checks.map(|check| (check.run)(self)).collect::<Result<Vec<_>>>()?.concat())
    }

    /// Runs every check. One that cannot run is a finding too. Blocks.
    pub(crate) fn check_host(&self) -> Vec<(Kind, Finding)> {
        let failure = |error| {
            vec![Finding::new(format!("cannot check this host: {}", chain_of(&error)), "run `skep system check`")]
        };
        let run =
            |check: &'static Check| (check.run)(self).unwrap_or_else(failure).into_iter().map(|it| (check.kind, it));
        CHECKS.iter().flat_map(run).collect()
    }
}
