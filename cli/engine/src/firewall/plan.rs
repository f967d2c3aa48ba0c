//! Decides which rules to add to a firewall and which to remove. It does no I/O.

use super::flows::Flow;
use super::rules::{Rule, Ruleset};

/// The maximum number of skep's rules, enough for 100 nodes outside the subnet. firewalld and ufw both get slow with many rules.
pub(super) const RULES_MAX: usize = 405;

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub add: Vec<Rule>,
    /// The rules to remove. Empty while there are rules to add, so that a rule is removed only after its replacement is confirmed to work.
    pub remove: Vec<Rule>,
    pub exceeds_limit: bool,
}

/// Plans the rule changes for `flows`. `recorded` holds the rules that skep has added. If `ceiling` is set, a rule is added only if a rule
/// in `ceiling` covers it.
pub(super) fn plan(ruleset: &Ruleset, flows: &[Flow], recorded: &[Rule], ceiling: Option<&[Rule]>) -> Plan {
    let recorded: Vec<Rule> = recorded.iter().filter(|rule| rule.firewall == ruleset.firewall).cloned().collect();
    let operator_rules = ruleset.without(&recorded);
    let (mut to_keep, mut to_add) = (Vec::<Rule>::new(), Vec::new());
    for flow in flows {
        let rule = ruleset.rule_for(flow);
        if to_keep.iter().chain(&to_add).any(|planned| planned.covers(&rule)) {
            continue;
        }
        if recorded.contains(&rule) && ruleset.has(&rule) {
            to_keep.push(rule);
        } else if operator_rules.first_match(flow).is_none()
            && (flow.is_from_one_node() || !operator_rules.limits_sources(flow, flows))
            && ceiling.is_none_or(|ceiling| ceiling.iter().any(|ceiling_rule| ceiling_rule.covers(&rule)))
        {
            to_add.push(rule);
        }
    }
    let exceeds_limit = to_keep.len() + to_add.len() > RULES_MAX;
    to_add.truncate(RULES_MAX.saturating_sub(to_keep.len()));
    let mut to_remove = recorded;
    to_remove.retain(|rule| to_add.is_empty() && !to_keep.contains(rule));
    // Keep a rule that opens a port to everyone until the remaining rules admit every node.
    let remaining_rules = ruleset.without(&to_remove);
    let is_needed = |rule: &Rule| {
        flows
            .iter()
            .any(|it| it.port == rule.port && it.is_required && it.is_from_one_node() && !remaining_rules.accepts(it))
    };
    to_remove.retain(|rule| !(rule.is_open_to_all() && is_needed(rule)));
    Plan { add: to_add, remove: to_remove, exceeds_limit }
}
