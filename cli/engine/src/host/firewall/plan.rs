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

/// Plans the rule changes for `flows`. `recorded_rules` holds the rules that skep has added. If `allowed_rules` is set, a rule is added
/// only if a rule in `allowed_rules` covers it.
pub(super) fn plan(ruleset: &Ruleset, flows: &[Flow], recorded_rules: &[Rule], allowed_rules: Option<&[Rule]>) -> Plan {
    let recorded_rules: Vec<Rule> =
        recorded_rules.iter().filter(|rule| rule.firewall == ruleset.firewall).cloned().collect();
    let operator_rules = ruleset.without(&recorded_rules);
    let (mut to_keep, mut to_add) = (Vec::<Rule>::new(), Vec::new());
    for flow in flows {
        let rule = ruleset.rule_for(flow);
        if to_keep.iter().chain(&to_add).any(|planned_rule| planned_rule.covers(&rule)) {
            continue;
        }
        if recorded_rules.contains(&rule) && ruleset.has(&rule) {
            to_keep.push(rule);
        } else if operator_rules.first_match(flow).is_none()
            && (flow.is_from_one_node() || !operator_rules.limits_sources(flow, flows))
            && allowed_rules
                .is_none_or(|allowed_rules| allowed_rules.iter().any(|allowed_rule| allowed_rule.covers(&rule)))
        {
            to_add.push(rule);
        }
    }
    let exceeds_limit = to_keep.len() + to_add.len() > RULES_MAX;
    to_add.truncate(RULES_MAX.saturating_sub(to_keep.len()));
    let mut to_remove = recorded_rules;
    to_remove.retain(|rule| to_add.is_empty() && !to_keep.contains(rule));
    // Keep a rule that opens a port to everyone until the remaining rules admit every node.
    let remaining_rules = ruleset.without(&to_remove);
    let is_rule_needed = |rule: &Rule| {
        flows.iter().any(|traffic_flow| {
            traffic_flow.port == rule.port
                && traffic_flow.is_required
                && traffic_flow.is_from_one_node()
                && !remaining_rules.accepts(traffic_flow)
        })
    };
    to_remove.retain(|rule| !(rule.is_open_to_all() && is_rule_needed(rule)));
    Plan { add: to_add, remove: to_remove, exceeds_limit }
}
