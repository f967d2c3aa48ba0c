//! Detects iptables-legacy rules that block container traffic. Only the iptables-legacy program changes those rules, so
//! skep can only warn.

use std::fs::{self, File};
use std::io;

use crate::kernel::sys;
use crate::net::Net;

pub(crate) const PROBLEM: &str = "the FORWARD chain of iptables-legacy has the policy DROP: containers reach nothing outside of \
                                  their network, and nobody outside reaches their ports";
/// The fix suggested to the administrator.
pub(crate) const REMEDY: &str = "iptables-legacy -P FORWARD ACCEPT";

/// The number of the netfilter FORWARD hook.
const FORWARD: usize = 2;
/// Offset of the verdict in an unconditional rule: after `struct ipt_entry` and `struct xt_entry_target`.
const VERDICT_OFFSET: usize = 112 + 32;
/// The encoded DROP verdict: `-NF_DROP - 1`.
const DROP: i32 = -1;
/// A rule that mentions skep's bridges shows that the administrator has accounted for them.
const BRIDGE_NAME_PREFIX: &[u8] = b"skep";

impl Net {
    /// A warning about blocked container traffic that only the administrator can fix. Returned once per boot.
    pub fn take_legacy_firewall_warning(&self) -> Option<String> {
        let already_warned = || {
            let marker_file = File::create_new(self.paths.firewall_warning_marker());
            marker_file.is_err_and(|failure| failure.kind() == io::ErrorKind::AlreadyExists)
        };
        // Do not warn in rootless mode, where containers are in the user's own network namespace.
        let should_warn = self.uplink.is_none() && blocks_forwarding() && !already_warned();
        should_warn.then(|| format!("{PROBLEM}. `{REMEDY}` lets them through"))
    }
}

/// Whether iptables-legacy drops all forwarded traffic.
pub(crate) fn blocks_forwarding() -> bool {
    // Check that the table exists first, because querying a missing table creates it.
    let tables = fs::read_to_string("/proc/thread-self/net/ip_tables_names").unwrap_or_default();
    tables.lines().any(|table| table == "filter")
        && sys::read_legacy_filter_table().is_ok_and(|(policies, rules)| has_drop_policy(&rules, policies[FORWARD]))
}

/// Whether the iptables chain policy at byte `policy_offset` of the raw rule table is DROP, and no rule in the table names one of skep's
/// bridge interfaces.
fn has_drop_policy(rules: &[u8], policy_offset: u32) -> bool {
    let verdict_offset = policy_offset as usize + VERDICT_OFFSET;
    rules.get(verdict_offset..verdict_offset + 4).is_some_and(|verdict| verdict == DROP.to_ne_bytes())
        && !rules.windows(BRIDGE_NAME_PREFIX.len()).any(|octets| octets == BRIDGE_NAME_PREFIX)
}
