//! iptables-legacy: rules of another kind, to which only its own program adds. Where they keep containers' traffic back, that can
//! only be told.

use std::fs::{self, File};
use std::io;

use crate::kernel::sys;
use crate::net::Net;

pub(crate) const PROBLEM: &str = "the FORWARD chain of iptables-legacy has the policy DROP: containers reach nothing outside of \
                                  their network, and nobody outside reaches their ports";
/// What its owner can do about it.
pub(crate) const REMEDY: &str = "iptables-legacy -P FORWARD ACCEPT";

/// The hook of what is forwarded, by number.
const FORWARD: usize = 2;
/// Where the verdict is in a rule without conditions: behind `struct ipt_entry` and `struct xt_entry_target`.
const VERDICT: usize = 112 + 32;
/// As it is written there: -`NF_DROP` - 1.
const DROP: i32 = -1;
/// Whoever has written a rule about our bridges knows of them.
const OURS: &[u8] = b"skep";

impl Net {
    /// What keeps back the traffic of containers and can only be changed by the machine's owner. It is said once after each boot.
    pub fn warning(&self) -> Option<String> {
        let is_said = || {
            let made = File::create_new(self.paths.warned());
            made.is_err_and(|failure| failure.kind() == io::ErrorKind::AlreadyExists)
        };
        // An ordinary user's containers have a network of his own.
        let is_news = self.uplink.is_none() && keeps_back() && !is_said();
        is_news.then(|| format!("{PROBLEM}. `{REMEDY}` lets them through"))
    }
}

/// Whether it drops what is forwarded, whoever it is for.
pub(crate) fn keeps_back() -> bool {
    // Asking for a table that is not there makes it.
    let tables = fs::read_to_string("/proc/thread-self/net/ip_tables_names").unwrap_or_default();
    tables.lines().any(|table| table == "filter")
        && sys::legacy_filter().is_ok_and(|(policies, rules)| drops(&rules, policies[FORWARD]))
}

/// Whether the policy that is at this place among the rules does so, and none of them is about us.
fn drops(rules: &[u8], policy: u32) -> bool {
    let at = policy as usize + VERDICT;
    rules.get(at..at + 4).is_some_and(|verdict| verdict == DROP.to_ne_bytes())
        && !rules.windows(OURS.len()).any(|octets| octets == OURS)
}
