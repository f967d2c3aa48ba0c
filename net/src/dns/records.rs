//! DNS record files: which names a network knows, one file per network.
//!
//! Written by `connect`, `disconnect` and `apply_node` below `RUN_ROOT/dns`, and read by each container's resolver. A file is replaced by
//! rename, so a reader always sees a complete file. Names are lower case. Because the records are in files, they outlive the agent. Changes
//! to a large file go to a delta file next to it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use skep_common::files::load as load_file;

use crate::error::Result;
use crate::files;
use crate::state::delta_file;
use crate::state::delta_file::{DeltaEntry, FileStamp};

/// Version of the format that this module writes.
pub const VERSION: u32 = 1;

/// The DNS records of one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordFile {
    /// Version of this format: [`VERSION`].
    pub version: u32,
    /// The network's name: `NAME.NETWORK` is answered too.
    #[serde(default)]
    pub network: String,
    /// The network's subnets; reverse lookups in them are not forwarded.
    #[serde(default)]
    pub subnets: Vec<IpNet>,
    /// Whether the network has services, whose tasks resolve as `tasks.SERVICE`.
    #[serde(default)]
    pub has_services: bool,
    /// Answers by name, which is lower case and without a final dot.
    pub records: BTreeMap<String, Answer>,
}

/// The addresses that a name resolves to.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Answer {
    /// The addresses, in order. Empty: the name exists and has none at the moment.
    pub addresses: Vec<IpAddr>,
    /// Whether the resolver rotates the order of the addresses from one query to the next.
    #[serde(default)]
    pub shuffled: bool,
    /// The addresses for which this name is an alias rather than the primary name.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub alias_of: BTreeSet<IpAddr>,
}

impl RecordFile {
    /// Creates an empty record file.
    pub fn new(network: impl Into<String>) -> Self {
        Self {
            version: VERSION,
            network: network.into(),
            subnets: Vec::new(),
            has_services: false,
            records: BTreeMap::new(),
        }
    }

    /// Adds an address to a name, in lower case. More than one address makes the answer shuffled.
    pub(crate) fn add_address(&mut self, name: &str, address: impl Into<IpAddr>) {
        let address = address.into();
        let answer = self.records.entry(name.to_ascii_lowercase()).or_default();
        if !answer.addresses.contains(&address) {
            answer.addresses.push(address);
            answer.addresses.sort_unstable();
        }
        answer.shuffled = answer.addresses.len() > 1;
    }

    /// Adds an address to each name. The first is the primary name, the rest are aliases.
    pub(crate) fn add_name_and_aliases(
        &mut self,
        names: impl IntoIterator<Item = impl AsRef<str>>,
        address: impl Into<IpAddr>,
    ) {
        let (address, mut primary_name) = (address.into(), None);
        for name in names.into_iter().map(|name| name.as_ref().to_ascii_lowercase()) {
            self.add_address(&name, address);
            if *primary_name.get_or_insert_with(|| name.clone()) != name {
                self.records.entry(name).or_default().alias_of.insert(address);
            }
        }
    }

    /// Adds a name that currently has no address.
    pub(crate) fn add_name_without_address(&mut self, name: &str) {
        self.records.entry(name.to_ascii_lowercase()).or_default();
    }

    /// Removes the DNS records in `old_records` from this file, adds those in `new_records`, and returns the entries that changed. A name
    /// keeps any addresses that are not in `old_records`. A name left without addresses is deleted unless `should_keep` returns true for
    /// it.
    pub(crate) fn replace_records(
        &mut self,
        old_records: &Self,
        new_records: &Self,
        should_keep: impl Fn(&str) -> bool,
    ) -> Vec<DeltaEntry<String, Answer>> {
        let names: BTreeSet<&String> = old_records.records.keys().chain(new_records.records.keys()).collect();
        let mut changes = Vec::new();
        for name in names {
            let (old_answer, new_answer) = (old_records.records.get(name), new_records.records.get(name));
            if old_answer == new_answer {
                continue;
            }
            let Answer { mut addresses, mut alias_of, .. } = self.records.get(name).cloned().unwrap_or_default();
            alias_of.retain(|address| old_answer.is_none_or(|old_answer| !old_answer.alias_of.contains(address)));
            alias_of.extend(new_answer.iter().flat_map(|new_answer| &new_answer.alias_of));
            addresses.retain(|address| {
                old_answer.is_none_or(|old_answer| old_answer.addresses.binary_search(address).is_err())
            });
            addresses.extend(new_answer.iter().flat_map(|new_answer| &new_answer.addresses));
            addresses.sort_unstable();
            addresses.dedup();
            let name_exists = new_answer.is_some() || !addresses.is_empty() || should_keep(name);
            changes.push((
                name.clone(),
                name_exists.then_some(Answer { shuffled: addresses.len() > 1, addresses, alias_of }),
            ));
        }
        self.apply_delta(changes.clone());
        changes
    }

    /// Applies incremental changes to the DNS records.
    pub(super) fn apply_delta(&mut self, delta: Vec<DeltaEntry<String, Answer>>) {
        for (name, answer) in delta {
            match answer {
                Some(answer) => self.records.insert(name, answer),
                None => self.records.remove(&name),
            };
        }
    }

    /// Looks up a name case-insensitively.
    pub fn get(&self, name: &str) -> Option<&Answer> {
        self.records.get(&name.to_ascii_lowercase())
    }
}

/// Reads a record file and applies its deltas; `None` if it does not exist.
///
/// # Errors
/// The file cannot be read, or is not a DNS record file.
pub fn load(path: &Path) -> Result<Option<RecordFile>> {
    let file_stamp = FileStamp::from_path(path);
    let Some(mut file) = load_file::<RecordFile>(path)? else { return Ok(None) };
    file.apply_delta(delta_file::read_delta_entries(path, file_stamp)?);
    Ok(Some(file))
}

/// Replaces a record file, unless its content is unchanged.
///
/// # Errors
/// The file cannot be written.
pub fn store(path: &Path, file: &RecordFile) -> Result<()> {
    files::store_if_changed(path, file)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use skep_test_support::formats;

    /// Record files are read by shims, which keep running the release that started their container after an upgrade.
    #[test]
    fn dns_record_file_format_is_stable_across_releases() {
        let text = include_str!("../../tests/formats/names.json");
        formats::is_written(&formats::read::<RecordFile>(text), text);
    }

    #[test]
    fn dns_records_are_case_insensitive_and_round_trip_through_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("dns/n.json");
        let mut file = RecordFile::new("app");
        file.add_address("Web", Ipv4Addr::new(10, 0, 0, 3));
        file.add_address("web", Ipv4Addr::new(10, 0, 0, 2));
        file.add_address("one", Ipv4Addr::new(10, 0, 0, 9));
        file.add_name_without_address("tasks.none");
        store(&path, &file).unwrap();
        let read = load(&path).unwrap().unwrap();
        assert_eq!(read, file);
        assert_eq!(read.get("WEB").unwrap().addresses, [Ipv4Addr::new(10, 0, 0, 2), Ipv4Addr::new(10, 0, 0, 3)]);
        assert!(read.get("web").unwrap().shuffled && !read.get("one").unwrap().shuffled);
        assert_eq!(read.get("tasks.none"), Some(&Answer::default()));
        assert_eq!(load(&directory.path().join("absent.json")).unwrap(), None);
    }
}
