//! Writes the DNS record files of the node's overlay networks, as their only writer.

use std::collections::{BTreeMap, BTreeSet};

use super::PartialPlan;
use crate::dns::records::{Answer, RecordFile};
use crate::error::Result;
use crate::files::{self, NetPaths};
use crate::model::ids::NetworkId;
use crate::model::intent::OverlayIntent;
use crate::plan::{EndpointIndex, dns_records};
use crate::state::delta_file;
use crate::state::delta_file::DeltaWriter;
use crate::state::{NodeRecord, State};

/// For each overlay network, an in-memory copy of its DNS record file and the writer that saves changes to that file.
#[derive(Debug, Default)]
pub(super) struct OverlayDnsFiles(BTreeMap<NetworkId, (RecordFile, DeltaWriter<String, Answer>)>);

impl OverlayDnsFiles {
    /// Writes the DNS records of every overlay whose members differ from `previous_record`; of all overlays if that is `None`.
    ///
    /// # Errors
    /// A file cannot be written, or a removed network's file cannot be deleted.
    pub(super) fn write_record_files(
        &mut self,
        paths: &NetPaths,
        state: &State,
        previous_record: Option<&NodeRecord>,
    ) -> Result<()> {
        let mut previous_files = std::mem::take(&mut self.0);
        if let Some(node) = &state.node {
            let (new_index, old_index) =
                (EndpointIndex::new(&node.intent), previous_record.map(|record| EndpointIndex::new(&record.intent)));
            for network in &node.intent.networks {
                let are_members_unchanged =
                    old_index.as_ref().is_some_and(|old_index| new_index.has_same_members(old_index, &network.id));
                let records_and_writer = match previous_files.remove(&network.id).filter(|_| are_members_unchanged) {
                    Some(records_and_writer) => records_and_writer,
                    None => {
                        let dns_entries = overlay_records(state, &new_index, network);
                        let file = DeltaWriter::write_full_file(&paths.dns_records(&network.id), &dns_entries)?;
                        (dns_entries, file)
                    }
                };
                self.0.insert(network.id.clone(), records_and_writer);
            }
        }
        let known_networks: BTreeSet<&str> =
            state.networks.keys().chain(self.0.keys()).map(NetworkId::as_str).collect();
        let directory = paths.run_root.join("dns");
        for name in files::list_directory(&directory)? {
            let network = name.strip_suffix(".json").filter(|network| !network.starts_with('.'));
            if network.is_some_and(|network| !known_networks.contains(network)) {
                delta_file::remove_file_and_delta(&directory.join(&name))?;
            }
        }
        Ok(())
    }

    /// Updates the overlay DNS record files for only the endpoints and services that an incremental network update changed. `full_record`
    /// is the node's complete network state.
    ///
    /// # Errors
    /// A file cannot be written; all files must then be rewritten next time.
    pub(super) fn write_changed_records(
        &mut self,
        paths: &NetPaths,
        full_record: &NodeRecord,
        partial_plan: &PartialPlan,
    ) -> Result<()> {
        let Some((old_record, new_record)) = partial_plan.before.node.as_ref().zip(partial_plan.after.node.as_ref())
        else {
            return Ok(());
        };
        let (old_index, new_index) = (EndpointIndex::new(&old_record.intent), EndpointIndex::new(&new_record.intent));
        for network in partial_plan.networks.iter().filter_map(|id| full_record.overlay_network(id)) {
            let Some((names, file)) = self.0.get_mut(&network.id) else { continue };
            let should_keep =
                |name: &str| dns_records::is_service_name(&full_record.intent.services, &network.id, name);
            let changes = names.replace_records(
                &overlay_records(&partial_plan.before, &old_index, network),
                &overlay_records(&partial_plan.after, &new_index, network),
                should_keep,
            );
            file.write_changes(&paths.dns_records(&network.id), names, names.records.len(), changes)?;
        }
        Ok(())
    }
}

fn overlay_records(state: &State, endpoints: &EndpointIndex<'_>, network: &OverlayIntent) -> RecordFile {
    let mut names = dns_records::overlay_records(endpoints, network, state.usable_ipv6_subnet(network));
    // Containers on an overlay reach the outside through this bridge.
    names.subnets.extend(state.gateway_bridge().map(dns_records::authoritative_subnets).unwrap_or_default());
    names
}
