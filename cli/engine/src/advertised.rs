//! The engine labels and generic resources that this host advertises to its swarm. They belong to the host, so they
//! persist across restarts and when it moves to another swarm.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use skep_cluster::api::{ResourceUnits, Resources};
use skep_common::files::{self, Durability};

use crate::ErrorKind;
use crate::convert::generic_resources;
use crate::docker::swarm::Advertised;
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};

/// The file below ROOT.
const FILE: &str = "advertised.json";
const VERSION: u32 = 1;

/// The stored form.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AdvertisedState {
    version: u32,
    /// `engine.labels.…`
    pub(crate) labels: BTreeMap<String, String>,
    counted: BTreeMap<String, i64>,
    named: BTreeMap<String, Vec<String>>,
}

impl AdvertisedState {
    /// Loads the stored settings, or empty ones if there are none.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(crate) fn load(root: &Path) -> Result<Self> {
        let told = files::load(&root.join(FILE)).map_err(|error| Error::new(ErrorKind::Internal, chain_of(&error)))?;
        Ok(told.unwrap_or_default())
    }

    /// The generic resources.
    pub(crate) fn generic_resources(&self) -> Resources {
        let units = |(kind, names): (&String, &Vec<String>)| (kind.clone(), ResourceUnits { names: names.clone() });
        Resources {
            generic: self.counted.clone(),
            named: self.named.iter().map(units).collect(),
            ..Resources::default()
        }
    }

    /// Replaces what is given; what is not given stays.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] for invalid resources.
    pub(crate) fn apply_changes(&mut self, given: &Advertised) -> Result<()> {
        if let Some(labels) = &given.engine_labels {
            self.labels.clone_from(labels);
        }
        if let Some(resources) = &given.generic_resources {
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
    pub(crate) fn store_advertised_settings(&self, given: &Advertised) -> Result<()> {
        if *given == Advertised::default() {
            return Ok(());
        }
        self.require_root()?;
        let root = &self.roots().root;
        let mut told = AdvertisedState::load(root)?;
        told.apply_changes(given)?;
        told.version = VERSION;
        let failed = |error: files::FileError| Error::new(ErrorKind::Internal, chain_of(&error));
        files::make_directory_for_all(root).map_err(failed)?;
        files::store(&root.join(FILE), &told, Durability::Durable).map_err(failed)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::docker::service::{DiscreteResource, GenericResource};

    #[test]
    fn what_is_not_given_stays() {
        let mut told = AdvertisedState::default();
        let ssds = DiscreteResource { kind: Some("SSD".to_owned()), value: Some(2) };
        let ssds = GenericResource { discrete_resource_spec: Some(ssds), ..GenericResource::default() };
        told.apply_changes(&Advertised { generic_resources: Some(vec![ssds]), ..Advertised::default() }).unwrap();
        let labels = BTreeMap::from([("disk".to_owned(), "ssd".to_owned())]);
        told.apply_changes(&Advertised { engine_labels: Some(labels.clone()), ..Advertised::default() }).unwrap();
        assert_eq!((told.generic_resources().generic["SSD"], &told.labels), (2, &labels));
        told.apply_changes(&Advertised { generic_resources: Some(Vec::new()), ..Advertised::default() }).unwrap();
        assert_eq!((told.generic_resources(), &told.labels), (Resources::default(), &labels));
    }
}
