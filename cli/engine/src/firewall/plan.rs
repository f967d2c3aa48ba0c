//! Decides which rules to add to a firewall and which to remove. It does no I/O.

use super::flows::Flow;
use super::rules::{Rule, Ruleset};

/// Enough for 100 nodes outside the subnet. Both firewalls get slow with many rules.
pub(super) const RULES_MAX: usize = 405;

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub add: Vec<Rule>,
    /// Empty while there is something to add, so that a rule goes only after its replacement is seen to work.
    pub remove: Vec<Rule>,
    pub exceeds_limit: bool,
}

/// `recorded` has skep's rules. With a `ceiling`, only what one of its rules covers is added.
pub(super) fn plan(ruleset: &Ruleset, flows: &[Flow], recorded: &[Rule], ceiling: Option<&[Rule]>) -> Plan {
    let recorded: Vec<Rule> = recorded.iter().filter(|rule| rule.firewall == ruleset.firewall).cloned().collect();
    let of_operator = ruleset.without(&recorded);
    let (mut keep, mut add) = (Vec::<Rule>::new(), Vec::new());
    for flow in flows {
        let rule = ruleset.rule_for(flow);
        if keep.iter().chain(&add).any(|planned| planned.covers(&rule)) {
            continue;
        }
        if recorded.contains(&rule) && ruleset.has(&rule) {
            keep.push(rule);
        } else if of_operator.first_match(flow).is_none()
            && (flow.is_from_one_node() || !of_operator.limits_sources(flow, flows))
            && ceiling.is_none_or(|ceiling| ceiling.iter().any(|earlier| earlier.covers(&rule)))
        {
            add.push(rule);
        }
    }
    let exceeds_limit = keep.len() + add.len() > RULES_MAX;
    add.truncate(RULES_MAX.saturating_sub(keep.len()));
    let mut remove = recorded;
    remove.retain(|rule| add.is_empty() && !keep.contains(rule));
    // An open port stays until every node gets in without it.
    let rest = ruleset.without(&remove);
    let is_needed = |rule: &Rule| {
        flows.iter().any(|it| it.port == rule.port && it.is_required && it.is_from_one_node() && !rest.accepts(it))
    };
    remove.retain(|rule| !(rule.is_open_to_all() && is_needed(rule)));
    Plan { add, remove, exceeds_limit }
}
