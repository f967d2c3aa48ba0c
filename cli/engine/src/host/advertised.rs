//! The engine labels and generic resources that this host advertises to its swarm. They belong to the host, so they
//! persist across restarts and when it moves to another swarm.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use skep_cluster_api::{ResourceUnits, Resources};
use skep_common::files::{self, Durability};

use crate::ErrorKind;
use crate::convert::generic_resources;
use crate::docker::swarm::Advertised;
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};

/// The name of the settings file in the data root directory.
const FILE: &str = "advertised.json";
const VERSION: u32 = 1;

/// The advertised settings as they are stored on disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AdvertisedState {
    version: u32,
    /// The engine labels, which constraints refer to as `engine.labels.…`.
    pub(crate) labels: BTreeMap<String, String>,
    counted: BTreeMap<String, i64>,
    named: BTreeMap<String, Vec<String>>,
}

impl AdvertisedState {
    /// Loads this host's stored engine labels and generic resources, or empty ones if there are none.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(crate) fn load(root: &Path) -> Result<Self> {
        let state = files::load(&root.join(FILE)).map_err(|error| Error::new(ErrorKind::Internal, chain_of(&error)))?;
        Ok(state.unwrap_or_default())
    }

    /// Returns the generic resources that this host advertises.
    pub(crate) fn generic_resources(&self) -> Resources {
        let to_named_units =
            |(kind, names): (&String, &Vec<String>)| (kind.clone(), ResourceUnits { names: names.clone() });
        Resources {
            generic: self.counted.clone(),
            named: self.named.iter().map(to_named_units).collect(),
            ..Resources::default()
        }
    }

    /// Replaces the settings that `advertised_update` specifies, and keeps the others.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] for invalid resources.
    pub(crate) fn apply_changes(&mut self, advertised_update: &Advertised) -> Result<()> {
        if let Some(labels) = &advertised_update.engine_labels {
            self.labels.clone_from(labels);
        }
        if let Some(resources) = &advertised_update.generic_resources {
            let resources = generic_resources::parse_advertised_resources(resources)?;
            self.counted = resources.generic;
            self.named = resources.named.into_iter().map(|(kind, units)| (kind, units.names)).collect();
        }
        Ok(())
    }
}

impl Engine {
    /// Stores what this host advertises; its agent reports it to the managers within 30 seconds. Settings that are not
    /// given are kept.
    ///
    /// # Errors
    /// [`ErrorKind::Forbidden`] for non-root callers, [`ErrorKind::BadArgument`] for invalid resources; the file cannot
    /// be written.
    pub(crate) fn store_advertised_settings(&self, changes: &Advertised) -> Result<()> {
        if *changes == Advertised::default() {
            return Ok(());
        }
        self.require_root()?;
        let root = &self.roots().root;
        let mut state = AdvertisedState::load(root)?;
        state.apply_changes(changes)?;
        state.version = VERSION;
        let to_internal_error = |error: files::FileError| Error::new(ErrorKind::Internal, chain_of(&error));
        files::make_directory_for_all(root).map_err(to_internal_error)?;
        files::store(&root.join(FILE), &state, Durability::Durable).map_err(to_internal_error)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::docker::service::{DiscreteResource, GenericResource};

    #[test]
    fn updating_engine_labels_keeps_generic_resources_and_vice_versa() {
        let mut state = AdvertisedState::default();
        let ssds = DiscreteResource { kind: Some("SSD".to_owned()), value: Some(2) };
        let ssds = GenericResource { discrete_resource_spec: Some(ssds), ..GenericResource::default() };
        state.apply_changes(&Advertised { generic_resources: Some(vec![ssds]), ..Advertised::default() }).unwrap();
        let labels = BTreeMap::from([("disk".to_owned(), "ssd".to_owned())]);
        state.apply_changes(&Advertised { engine_labels: Some(labels.clone()), ..Advertised::default() }).unwrap();
        assert_eq!((state.generic_resources().generic["SSD"], &state.labels), (2, &labels));
        state.apply_changes(&Advertised { generic_resources: Some(Vec::new()), ..Advertised::default() }).unwrap();
        assert_eq!((state.generic_resources(), &state.labels), (Resources::default(), &labels));
    }
}
