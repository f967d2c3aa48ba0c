//! nftables by netlink: our table, changed in one transaction.
//!
//! `ruleset` are the types plans are made of, `encode` turns them into messages, `table` reads and
//! replaces tables, `change` changes what of one differs, `claims` are what frames say of their senders, `conntrack` forgets
//! connections, `barrier` finds other programs' chains that stand in the way, and `foreign` gets past the one where that can be done.

pub(crate) mod change;
pub(crate) mod conntrack;
mod encode;
pub(crate) mod foreign;
pub(crate) mod foreign_chains;
pub(crate) mod source_match;
pub(crate) mod table;

pub(crate) use crate::model::ruleset::{Chain, Data, Expression as E, Hook, Key, Map, Rule, TimeOut};
