//! The record files of one container's networks, re-read when they change. Used by the server.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use super::records::{self, Answer, RecordFile};
use crate::error::Result;
use crate::state::delta_file;
use crate::state::delta_file::FileStamp;

/// The names that one container can see, in the order of its networks.
#[derive(Debug, Default)]
pub(super) struct Zones {
    files: Vec<CachedFile>,
    /// Link aliases for other containers, in lower case.
    links: BTreeMap<String, String>,
}

#[derive(Debug)]
struct CachedFile {
    path: PathBuf,
    stamp: Option<FileStamp>,
    /// The last observed file metadata of the file that holds incremental DNS record updates. A difference means that there are new updates
    /// to read.
    delta_stamp: Option<FileStamp>,
    records: Option<RecordFile>,
}

impl CachedFile {
    /// Reloads the file if it changed. For a large file, usually only its deltas are read.
    fn reload_if_changed(&mut self) -> Result<()> {
        let delta_stamp = FileStamp::from_path(&delta_file::delta_path(&self.path));
        let file_stamp = FileStamp::from_path(&self.path);
        if file_stamp != self.stamp {
            self.records = records::load(&self.path)?;
        } else if let Some(records) = self.records.as_mut().filter(|_| delta_stamp != self.delta_stamp) {
            records.apply_delta(delta_file::read_delta_entries(&self.path, file_stamp)?);
        }
        (self.stamp, self.delta_stamp) = (file_stamp, delta_stamp);
        Ok(())
    }
}

impl Zones {
    pub(super) fn new(paths: Vec<PathBuf>, links: BTreeMap<String, String>) -> Self {
        let files = paths.into_iter().map(|path| CachedFile { path, stamp: None, delta_stamp: None, records: None });
        Self { files: files.collect(), links }
    }

    /// Reads again the files that have changed. A file that cannot be read keeps its last good content.
    pub(super) fn reload_if_changed(&mut self) {
        for file in &mut self.files {
            if let Err(error) = file.reload_if_changed() {
                tracing::warn!(path = %file.path.display(), %error, "cannot read DNS records");
            }
        }
    }

    /// Looks up a name without final dot: first as a link alias, then as itself.
    pub(super) fn lookup_name(&self, name: &str) -> Option<&Answer> {
        let link_target = self.links.get(&name.to_ascii_lowercase());
        link_target.and_then(|name| self.find_record(name)).or_else(|| self.find_record(name))
    }

    /// Looks up the name as is on every network, then as `NAME.NETWORK`.
    fn find_record(&self, name: &str) -> Option<&Answer> {
        let zones = || self.files.iter().filter_map(|f| f.records.as_ref());
        zones().find_map(|zone| zone.get(name)).or_else(|| {
            zones().find_map(|zone| {
                let dot_index = name.len().checked_sub(zone.network.len() + 1)?;
                let (host, network) = (name.get(..dot_index)?, name.get(dot_index..)?.strip_prefix('.')?);
                if network.eq_ignore_ascii_case(&zone.network) { zone.get(host) } else { None }
            })
        })
    }

    /// Whether an unknown name can only be local, so that forwarding it would just leak it. Note that a single label may name one of the
    /// user's own hosts, and that a network may have the same name as a public domain.
    pub(super) fn is_local_name(&self, name: &str) -> bool {
        let mut zones = self.files.iter().filter_map(|f| f.records.as_ref());
        let has_service_zone = zones.clone().any(|zone| zone.has_services);
        let name = name.to_ascii_lowercase();
        let has_network_suffix = |network: &str| {
            let host = name.strip_suffix(&network.to_ascii_lowercase());
            host.is_some_and(|host| host.ends_with('.')) && !may_be_public_domain(network)
        };
        has_service_zone && name.strip_prefix("tasks.").is_some_and(|service| !service.contains('.'))
            || zones.any(|zone| has_network_suffix(&zone.network))
    }

    /// Whether a local name may also be a public domain.
    pub(super) fn shadows_public_domain(&self, name: &str) -> bool {
        let mut zones = self.files.iter().filter_map(|f| f.records.as_ref());
        let is_local_name =
            self.links.contains_key(&name.to_ascii_lowercase()) || zones.any(|zone| zone.get(name).is_some());
        is_local_name && name.contains('.') && may_be_public_domain(name) && !self.is_local_name(name)
    }

    /// Whether an address belongs to one of the networks.
    pub(super) fn contains_address(&self, address: IpAddr) -> bool {
        let mut subnets = self.files.iter().filter_map(|f| f.records.as_ref()).flat_map(|zone| &zone.subnets);
        subnets.any(|subnet| subnet.contains(&address))
    }

    /// Resolves an address to `NAME.NETWORK`, using only names that have no other address of its family.
    pub(super) fn reverse_lookup(&self, address: IpAddr) -> Option<String> {
        let is_sole_ip = |answer: &Answer| {
            let mut same_family_addresses =
                answer.addresses.iter().filter(|other| other.is_ipv4() == address.is_ipv4());
            same_family_addresses.next() == Some(&address) && same_family_addresses.next().is_none()
        };
        self.files.iter().filter_map(|f| f.records.as_ref()).find_map(|zone| {
            zone.records
                .iter()
                .filter(|(name, answer)| is_sole_ip(answer) && !name.starts_with("tasks."))
                // For the PTR record, prefer a name that is not marked as an alias. The record file may not mark aliases at all, so break
                // ties by the longest name, which is the most informative.
                .max_by_key(|(name, answer)| (!answer.alias_of.contains(&address), name.len()))
                .map(|(name, _)| format!("{name}.{}", zone.network))
        })
    }
}

/// Whether the name could be a public domain: top-level domains are letters only, or punycode (RFC 5890).
fn may_be_public_domain(name: &str) -> bool {
    let name = name.rsplit_once('.').map_or(name, |(_, top_level_domain)| top_level_domain);
    name.starts_with("xn--") || name.bytes().all(|byte| byte.is_ascii_alphabetic())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn network_name_does_not_shadow_public_dns_domain() {
        let directory = tempfile::tempdir().unwrap();
        let names = ["app_1", "app.v2", "com", "example.com"];
        let paths = names.map(|name| directory.path().join(name));
        for (name, path) in names.iter().zip(&paths) {
            records::store(path, &RecordFile::new(*name)).unwrap();
        }
        let mut zones = Zones::new(paths.to_vec(), BTreeMap::new());
        zones.reload_if_changed();
        assert!(zones.is_local_name("db.app_1") && zones.is_local_name("db.app.v2"));
        assert!(!zones.is_local_name("db.com") && !zones.is_local_name("www.example.com"));
    }

    #[test]
    fn dns_zones_reload_replaced_file_and_resolve_network_suffix() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("n.json");
        let mut zones = Zones::new(vec![path.clone()], BTreeMap::from([("db".to_owned(), "web".to_owned())]));
        zones.reload_if_changed();
        assert!(zones.lookup_name("web").is_none());

        let mut file = RecordFile::new("app");
        file.add_name_and_aliases(["web", "a-long-alias", "web"], Ipv4Addr::new(10, 0, 1, 2));
        records::store(&path, &file).unwrap();
        zones.reload_if_changed();
        assert_eq!(zones.lookup_name("WEB").unwrap().addresses, [Ipv4Addr::new(10, 0, 1, 2)]);
        assert_eq!(zones.lookup_name("DB"), zones.lookup_name("web"));
        assert!(zones.lookup_name("web.App").is_some());
        assert!(
            zones.lookup_name("web.other").is_none()
                && zones.lookup_name("app").is_none()
                && zones.lookup_name(".app").is_none()
        );
        assert_eq!(zones.reverse_lookup(Ipv4Addr::new(10, 0, 1, 2).into()).unwrap(), "web.app");

        std::fs::write(&path, "{ torn").unwrap();
        zones.reload_if_changed();
        assert!(zones.lookup_name("web").is_some(), "a broken file must not take the names away");
        std::fs::remove_file(&path).unwrap();
        zones.reload_if_changed();
        assert!(zones.lookup_name("web").is_none());
    }

    #[test]
    fn dns_record_changes_are_written_and_read_as_delta() {
        let directory = tempfile::tempdir().unwrap();
        let (path, mut all) = (directory.path().join("n.json"), RecordFile::new("app"));
        (0..1000).for_each(|number| all.add_address(&format!("task{number}"), Ipv4Addr::from(0x0a00_0000 + number)));
        let mut file = delta_file::DeltaWriter::write_full_file(&path, &all).unwrap();
        let (written, mut zones) = (FileStamp::from_path(&path), Zones::new(vec![path.clone()], BTreeMap::new()));
        let (none, mut one) = (RecordFile::new("app"), RecordFile::new("app"));
        one.add_address("new", Ipv4Addr::new(10, 1, 0, 1));
        for (before, after) in [(&none, &one), (&one, &none), (&none, &one)] {
            zones.reload_if_changed();
            let changes = all.replace_records(before, after, |_| false);
            file.write_changes(&path, &all, all.records.len(), changes).unwrap();
            zones.reload_if_changed();
            assert_eq!((zones.lookup_name("new"), FileStamp::from_path(&path)), (after.get("new"), written));
            assert_eq!(records::load(&path).unwrap().as_ref(), Some(&all));
        }
        // Rewriting the full file supersedes the delta.
        all.replace_records(&one, &none, |_| false);
        delta_file::DeltaWriter::<String, Answer>::write_full_file(&path, &all).unwrap();
        zones.reload_if_changed();
        assert!(zones.lookup_name("new").is_none() && zones.lookup_name("task7").is_some());
    }
}
