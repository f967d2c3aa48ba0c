//! Docker's device requests (`--gpus`, CDI names): validation, and resolution to CDI device names.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_common::names;

use super::Devices;
use crate::error::{Error, Result};

/// GPU kinds to try when no driver is specified: the first that has devices is used.
const GPUS: [&str; 2] = ["nvidia.com/gpu", "amd.com/gpu"];
/// The capabilities that a GPU request can name.
pub const GPU_CAPABILITIES: [&str; 8] =
    ["gpu", "nvidia", "compute", "compat32", "graphics", "utility", "video", "display"];

/// Requested devices: by name, or as a number of GPUs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeviceRequest {
    /// `cdi` for Container Device Interface names; empty, `nvidia` or `amd` for GPUs.
    pub driver: String,
    /// The number of devices, starting with the first; -1 means all.
    pub count: i64,
    /// `vendor.com/class=name`; for GPUs, the last part is enough.
    pub ids: Vec<String>,
    /// Required capabilities: a device must have all those in any one of the lists.
    pub capabilities: Vec<Vec<String>>,
    /// Options of the driver.
    pub options: BTreeMap<String, String>,
}

impl DeviceRequest {
    /// Devices by their names, `vendor.com/class=name`.
    pub fn of_names(ids: Vec<String>) -> Self {
        Self { driver: "cdi".to_owned(), ids, ..Self::default() }
    }

    /// Rejects requests that no host could satisfy.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for a request that no host could satisfy.
    pub(crate) fn validate(&self) -> Result<()> {
        let config_error = |message: &str| Err(Error::InvalidConfig(message.to_owned()));
        if self.driver == "cdi" {
            if self.count != 0 {
                return config_error("unexpected count in CDI device request");
            }
            if let Some(id) = self.ids.iter().find(|id| !names::is_cdi_device(id)) {
                return config_error(&format!("invalid CDI device name {id:?}: use vendor.com/class=name"));
            }
        } else if !self.is_for_gpus() {
            return Err(self.driver_selection_error(""));
        }
        if !self.options.is_empty() {
            return config_error("unexpected options in CDI device request");
        }
        if self.count != 0 && !self.ids.is_empty() {
            return config_error("cannot set both Count and DeviceIDs on device request");
        }
        Ok(())
    }

    /// The names of the requested devices.
    ///
    /// # Errors
    /// The same errors as [`Self::validate`], or there are no GPUs.
    pub(super) fn resolve_device_names(&self, devices: &Devices) -> Result<Vec<String>> {
        self.validate()?;
        if self.driver == "cdi" {
            return Ok(self.ids.clone());
        }
        let device_ids = match self.count {
            0 => self.ids.clone(),
            ..0 => vec!["all".to_owned()],
            // Cap the requested GPU count at 1024, which is more than any host has. An excessive count still fails with an error that names
            // the missing devices.
            1.. => (0..self.count.min(1024)).map(|number| number.to_string()).collect(),
        };
        let is_available = |gpu_kind: &&str| devices.names().any(|name| name.split('=').next() == Some(*gpu_kind));
        let matches_driver = |gpu_kind: &&str| self.driver.is_empty() || gpu_kind.starts_with(&self.driver);
        let gpu_kind = GPUS.into_iter().filter(matches_driver).find(is_available);
        let qualify_name = |id: String| match (id.contains('='), gpu_kind) {
            (true, _) => Ok(id),
            (false, Some(gpu_kind)) => Ok(format!("{gpu_kind}={id}")),
            (false, None) => Err(self.driver_selection_error(": no CDI spec file defines a GPU")),
        };
        device_ids.into_iter().map(qualify_name).collect()
    }

    fn is_for_gpus(&self) -> bool {
        let are_gpu_capabilities =
            |list: &Vec<String>| list.iter().all(|capability| GPU_CAPABILITIES.contains(&capability.as_str()));
        match self.driver.as_str() {
            "" => self.capabilities.iter().any(are_gpu_capabilities),
            driver => matches!(driver, "nvidia" | "amd"),
        }
    }

    fn driver_selection_error(&self, reason: &str) -> Error {
        let capability_lists: Vec<String> =
            self.capabilities.iter().map(|list| format!("[{}]", list.join(" "))).collect();
        let (driver, capability_lists) = (&self.driver, capability_lists.join(" "));
        Error::InvalidConfig(format!(
            "could not select device driver {driver:?} with capabilities: [{capability_lists}]{reason}"
        ))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn gpus(count: i64, ids: &[&str]) -> DeviceRequest {
        let ids = ids.iter().map(|id| (*id).to_owned()).collect();
        DeviceRequest { count, ids, capabilities: vec![vec!["gpu".to_owned()]], ..DeviceRequest::default() }
    }

    #[test]
    fn gpu_count_and_ids_resolve_to_cdi_device_names() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("amd.yaml");
        std::fs::write(file, "{cdiVersion: 0.5.0, kind: amd.com/gpu, devices: [{name: '0'}, {name: all}]}").unwrap();
        let devices = Devices::load(&[directory.path().to_owned()]);
        assert_eq!(devices.problems(), [""; 0]);
        let names = |request: &DeviceRequest| request.resolve_device_names(&devices).map_err(|error| error.to_string());
        assert_eq!(names(&gpus(-1, &[])).unwrap(), ["amd.com/gpu=all"]);
        assert_eq!(names(&gpus(2, &[])).unwrap(), ["amd.com/gpu=0", "amd.com/gpu=1"]);
        assert_eq!(names(&gpus(0, &["1", "x.com/gpu=2"])).unwrap(), ["amd.com/gpu=1", "x.com/gpu=2"]);
        let none = names(&DeviceRequest { driver: "nvidia".to_owned(), ..gpus(1, &[]) }).unwrap_err();
        assert!(none.starts_with("could not select device driver \"nvidia\" with capabilities: [[gpu]]"), "{none}");
    }

    #[test]
    fn unsatisfiable_device_requests_fail_validation() {
        let refused = |request: DeviceRequest| request.validate().unwrap_err().to_string();
        assert!(refused(gpus(1, &["0"])).contains("both Count and DeviceIDs"));
        assert!(refused(DeviceRequest { driver: "tpu".to_owned(), ..gpus(1, &[]) }).contains("device driver \"tpu\""));
        assert!(refused(DeviceRequest::default()).contains("capabilities: []"));
        assert!(refused(DeviceRequest::of_names(vec!["/dev/null".to_owned()])).contains("\"/dev/null\""));
    }
}
