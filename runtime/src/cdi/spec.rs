//! The schema and validation of a Container Device Interface (CDI) spec file. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};
use skep_common::names;

/// A version: major and minor number.
type Version = (u32, u32);

/// The known CDI spec versions; each is a superset of the previous one.
const VERSIONS: [Version; 10] = [(0, 1), (0, 2), (0, 3), (0, 4), (0, 5), (0, 6), (0, 7), (0, 8), (1, 0), (1, 1)];

/// A CDI spec file.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Spec {
    cdi_version: String,
    /// The kind of the spec's devices, as `vendor.com/class`.
    pub(super) kind: String,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
    pub(super) devices: Vec<Device>,
    /// The container edits common to all devices in this spec file.
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) container_edits: Edits,
}

/// A device in a CDI spec.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Device {
    #[serde(deserialize_with = "string_or_number")]
    pub(super) name: String,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) container_edits: Edits,
}

/// The `containerEdits` section of a CDI spec: the environment variables, device nodes, mounts and hooks to add to a container.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(super) struct Edits {
    /// Environment variables to set, as `NAME=value`.
    pub(super) env: Vec<String>,
    pub(super) device_nodes: Vec<DeviceNode>,
    pub(super) mounts: Vec<Mount>,
    pub(super) hooks: Vec<Hook>,
    pub(super) additional_gids: Vec<u32>,
    pub(super) intel_rdt: Option<Map<String, Value>>,
    pub(super) net_devices: Vec<Map<String, Value>>,
}

/// A device node. Omitted fields are taken from the host's node.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct DeviceNode {
    pub(super) path: String,
    pub(super) host_path: Option<PathBuf>,
    #[serde(rename = "type", default)]
    pub(super) kind: String,
    #[serde(default)]
    pub(super) major: u32,
    #[serde(default)]
    pub(super) minor: u32,
    pub(super) file_mode: Option<u32>,
    #[serde(default)]
    pub(super) permissions: String,
    pub(super) uid: Option<u32>,
    pub(super) gid: Option<u32>,
}

/// A mount of a host file or directory, or a tmpfs.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Mount {
    pub(super) host_path: PathBuf,
    pub(super) container_path: String,
    #[serde(rename = "type", default)]
    pub(super) kind: String,
    #[serde(default)]
    pub(super) options: Vec<String>,
}

/// A host program that runs during container creation.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Hook {
    pub(super) hook_name: String,
    pub(super) path: PathBuf,
    #[serde(default)]
    pub(super) args: Vec<String>,
    #[serde(default)]
    pub(super) env: Vec<String>,
    pub(super) timeout: Option<i64>,
}

/// Accepts a number too: YAML parses an unquoted numeric value as one.
fn string_or_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Word {
        Text(String),
        Number(i64),
    }
    Ok(match Word::deserialize(deserializer)? {
        Word::Text(text) => text,
        Word::Number(number) => number.to_string(),
    })
}

/// Treats null as the default value.
fn null_as_default<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Edits, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

impl Spec {
    /// The fully qualified name of one of this spec's devices.
    pub(super) fn qualified_device_name(&self, device: &Device) -> String {
        format!("{}={}", self.kind, device.name)
    }

    /// Checks the constraints that deserialization does not enforce.
    ///
    /// # Errors
    /// A message that describes the problem.
    pub(super) fn validate(&self) -> Result<(), String> {
        let version = self.parse_cdi_version()?;
        let (required_version, feature) = self.minimum_required_version();
        if version < required_version {
            return Err(format!(
                "{feature} needs at least version {}.{}.0, but cdiVersion is {}",
                required_version.0, required_version.1, self.cdi_version
            ));
        }
        if self.devices.is_empty() {
            return Err("it defines no devices".to_owned());
        }
        let mut seen_names = BTreeSet::new();
        for device in &self.devices {
            let name = self.qualified_device_name(device);
            if !names::is_cdi_device(&name) {
                return Err(format!("{name:?} is not a valid CDI device name: use vendor.com/class=name"));
            }
            if !seen_names.insert(&device.name) {
                return Err(format!("{name} is defined more than once"));
            }
        }
        self.all_container_edits().try_for_each(Edits::validate)
    }

    fn all_container_edits(&self) -> impl Iterator<Item = &Edits> {
        self.devices.iter().map(|device| &device.container_edits).chain([&self.container_edits])
    }

    fn parse_cdi_version(&self) -> Result<Version, String> {
        let text = self.cdi_version.strip_prefix('v').unwrap_or(&self.cdi_version);
        let supported_version = VERSIONS.into_iter().find(|(major, minor)| text == format!("{major}.{minor}.0"));
        supported_version.ok_or_else(|| format!("its version {:?} is not supported (up to 1.1.0)", self.cdi_version))
    }

    /// The minimum version that supports all features used, and the newest of those features.
    fn minimum_required_version(&self) -> (Version, &'static str) {
        let any_edits = |test: fn(&Edits) -> bool| self.all_container_edits().any(test);
        let has_annotations = |device: &Device| !device.annotations.is_empty();
        let starts_with_digit = |device: &Device| device.name.starts_with(|c: char| c.is_ascii_digit());
        let device_class = self.kind.split_once('/').map_or("", |(_, device_class)| device_class);
        let uses_new_rdt_fields = |edits: &Edits| {
            edits.intel_rdt.iter().any(|rdt| rdt.contains_key("schemata") || rdt.contains_key("enableMonitoring"))
        };
        let requirements = [
            ((1, 1), "netDevices", any_edits(|edits| !edits.net_devices.is_empty())),
            ((1, 1), "intelRdt with schemata", any_edits(uses_new_rdt_fields)),
            ((0, 7), "intelRdt", any_edits(|edits| edits.intel_rdt.is_some())),
            ((0, 7), "additionalGids", any_edits(|edits| !edits.additional_gids.is_empty())),
            ((0, 6), "annotations", !self.annotations.is_empty() || self.devices.iter().any(has_annotations)),
            ((0, 6), "a class with a dot", device_class.contains('.')),
            ((0, 5), "a device's name that begins with a digit", self.devices.iter().any(starts_with_digit)),
            ((0, 5), "hostPath", any_edits(|edits| edits.device_nodes.iter().any(|node| node.host_path.is_some()))),
            ((0, 4), "a mount's type", any_edits(|edits| edits.mounts.iter().any(|mount| !mount.kind.is_empty()))),
        ];
        requirements
            .into_iter()
            .find(|(_, _, spec_uses_feature)| *spec_uses_feature)
            .map_or(((0, 0), ""), |(version, feature, _)| (version, feature))
    }
}

impl Edits {
    fn validate(&self) -> Result<(), String> {
        let is_variable = |text: &String| text.find('=').is_some_and(|at| at > 0) && !text.contains('\0');
        let variables = self.env.iter().chain(self.hooks.iter().flat_map(|hook| &hook.env));
        if let Some(invalid_variable) = variables.into_iter().find(|text| !is_variable(text)) {
            return Err(format!("invalid environment variable {invalid_variable:?}"));
        }
        for node in &self.device_nodes {
            if !matches!(node.kind.as_str(), "" | "b" | "c" | "u" | "p") {
                return Err(format!("device {:?}: invalid type {:?}", node.path, node.kind));
            }
            if node.permissions != "none" && !node.permissions.bytes().all(|byte| b"rwm".contains(&byte)) {
                return Err(format!("device {:?}: invalid permissions {:?}", node.path, node.permissions));
            }
        }
        match self
            .hooks
            .iter()
            .find(|hook| !hook.path.is_absolute() || hook.timeout.is_some_and(|timeout| timeout <= 0))
        {
            Some(hook) => Err(format!("invalid {} hook {:?}", hook.hook_name, hook.path)),
            None => Ok(()),
        }
    }
}
