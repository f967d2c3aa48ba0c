//! Loads the host's CDI spec files and indexes their devices by name.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use skep_common::input;

use super::spec::{Device, Spec};

/// The maximum spec file size, in bytes. The spec of a host full of GPUs is a few hundred kilobytes.
const SIZE_MAX: usize = 4 << 20;

/// The host's CDI (Container Device Interface) devices.
#[derive(Debug, Default)]
pub struct Devices {
    found: BTreeMap<String, DeviceEntry>,
    problems: Vec<String>,
}

/// The definition of a device name.
#[derive(Debug)]
struct DeviceEntry {
    spec: Arc<Spec>,
    /// The device's index in its spec file.
    index: usize,
    path: PathBuf,
    /// Another file in the same directory defines the same name, which makes it unusable.
    is_disputed: bool,
}

impl Devices {
    /// Reads the spec files of all directories. If two directories define a device, the later one wins.
    pub(crate) fn load(directories: &[PathBuf]) -> Self {
        let mut devices = Self::default();
        for directory in directories.iter().rev() {
            devices.load_spec_directory(directory);
        }
        devices
    }

    /// The device names (`vendor.com/class=name`), sorted.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.found.iter().filter(|(_, entry)| !entry.is_disputed).map(|(name, _)| name.as_str())
    }

    /// Error messages for unusable spec files and devices.
    pub fn problems(&self) -> &[String] {
        &self.problems
    }

    /// A device's container edits, and those common to all devices in its spec file.
    pub(super) fn get(&self, name: &str) -> Option<(&Arc<Spec>, &Device)> {
        let entry = self.found.get(name).filter(|entry| !entry.is_disputed)?;
        Some((&entry.spec, entry.spec.devices.get(entry.index)?))
    }

    fn load_spec_directory(&mut self, directory: &Path) {
        let entries = match fs::read_dir(directory) {
            Ok(entries) => entries,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return,
            Err(error) => return self.problems.push(format!("{}: {error}", directory.display())),
        };
        let is_spec = |path: &PathBuf| path.extension().is_some_and(|ext| ext == "json" || ext == "yaml");
        let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).filter(is_spec).collect();
        paths.sort();
        for path in paths {
            match read_spec(&path) {
                Ok(spec) => self.register_spec_devices(directory, &path, spec),
                Err(problem) => self.problems.push(format!("{}: {problem}", path.display())),
            }
        }
    }

    fn register_spec_devices(&mut self, directory: &Path, path: &Path, spec: Spec) {
        let spec = Arc::new(spec);
        for (index, device) in spec.devices.iter().enumerate() {
            let name = spec.qualified_device_name(device);
            match self.found.get_mut(&name) {
                Some(existing_entry) if existing_entry.path.parent() == Some(directory) => {
                    existing_entry.is_disputed = true;
                    self.problems.push(format!(
                        "{} and {} both define {name}",
                        existing_entry.path.display(),
                        path.display()
                    ));
                }
                // Already defined in a directory of higher priority.
                Some(_) => {}
                None => {
                    let device_entry =
                        DeviceEntry { spec: Arc::clone(&spec), index, path: path.to_owned(), is_disputed: false };
                    self.found.insert(name, device_entry);
                }
            }
        }
    }
}

fn read_spec(path: &Path) -> Result<Spec, String> {
    let to_message = |error: std::io::Error| error.to_string();
    let status = fs::metadata(path).map_err(to_message)?;
    if !status.is_file() {
        return Err("it is not a file".to_owned());
    }
    let bytes = File::open(path).and_then(|file| input::read(file, SIZE_MAX)).map_err(to_message)?;
    let spec_contents = input::decode(&bytes).map_err(|error| error.to_string())?;
    let spec: Spec = match path.extension().is_some_and(|ext| ext == "json") {
        true => serde_json::from_str(&spec_contents).map_err(|error| error.to_string())?,
        false => yaml_serde::from_str(&spec_contents).map_err(|error| error.to_string())?,
    };
    spec.validate()?;
    Ok(spec)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests {
    use super::*;

    /// Directories with one file for each text, called `0.yaml` and so on unless the text begins with another name.
    fn load(directories: &[&[&str]]) -> (tempfile::TempDir, Devices) {
        let base = tempfile::tempdir().unwrap();
        let mut paths = Vec::new();
        for (index, files) in directories.iter().enumerate() {
            let directory = base.path().join(index.to_string());
            fs::create_dir(&directory).unwrap();
            for (index, text) in files.iter().enumerate() {
                let ending = if text.starts_with('{') && text.contains("\":") { "json" } else { "yaml" };
                fs::write(directory.join(format!("{index}.{ending}")), text).unwrap();
            }
            paths.push(directory);
        }
        paths.push(base.path().join("missing"));
        let devices = Devices::load(&paths);
        (base, devices)
    }

    fn spec(name: &str, extra: &str) -> String {
        format!("{{cdiVersion: 0.6.0, kind: x.com/gpu, devices: [{{name: {name}}}]{extra}}}")
    }

    #[test]
    fn later_cdi_directory_wins_and_conflicting_devices_are_dropped() {
        let spec_with_env = |value: &str| spec("a", &format!(", containerEdits: {{env: [V={value}]}}"));
        let json =
            r#"{"cdiVersion": "0.6.0", "kind": "x.com/gpu", "devices": [{"name": "b", "annotations": {"k": "v"}}]}"#;
        let (_base, devices) = load(&[&[&spec_with_env("first"), json], &[&spec_with_env("second")]]);
        assert_eq!(devices.names().collect::<Vec<_>>(), ["x.com/gpu=a", "x.com/gpu=b"]);
        assert_eq!(devices.get("x.com/gpu=a").unwrap().0.container_edits.env, ["V=second"]);
        assert_eq!(devices.problems(), [""; 0]);

        let (_base, devices) =
            load(&[&[&spec_with_env("old")], &[&spec_with_env("one"), &spec_with_env("two"), &spec("c", "")]]);
        assert_eq!(devices.names().collect::<Vec<_>>(), ["x.com/gpu=c"]);
        assert!(devices.get("x.com/gpu=a").is_none());
        let [problem] = devices.problems() else { panic!("{:?}", devices.problems()) };
        assert!(
            problem.contains("/1/0.yaml and ") && problem.ends_with("/1/1.yaml both define x.com/gpu=a"),
            "{problem}"
        );
    }

    #[test]
    fn invalid_cdi_spec_affects_only_its_own_devices() {
        // A YAML bomb: each alias expands to ten copies of the previous one.
        let bomb: Vec<String> =
            (1..9).map(|n| format!("v{n}: &v{n} [{}]", vec![format!("*v{}", n - 1); 10].join(","))).collect();
        let bomb = format!("intelRdt: {{v0: &v0 [x], {}}}", bomb.join(", "));
        let unknown = spec("a", ", more: 1");
        let bad = |edits: &str| spec("a", &format!(", containerEdits: {{{edits}}}"));
        for (text, message) in [
            (String::new(), "missing field"),
            ("{".to_owned(), "did not find"),
            (bad(&bomb), "repetition limit exceeded"),
            (unknown, "unknown field `more`"),
            (spec("a", "").replace("0.6.0", "9.0.0"), "version \"9.0.0\" is not supported"),
            (spec("7", "").replace("0.6.0", "0.4.0"), "needs at least version 0.5.0, but cdiVersion is 0.4.0"),
            (spec("../a", ""), "is not a valid CDI device name"),
            (spec("a}, {name: a", ""), "x.com/gpu=a is defined more than once"),
            (spec("a", "").replace("{name: a}", ""), "it defines no devices"),
            (bad("env: [=x]"), "invalid environment variable \"=x\""),
            (bad("deviceNodes: [{path: /dev/a, permissions: x}]"), "invalid permissions \"x\""),
            (bad("deviceNodes: [{path: /dev/a, type: d}]"), "invalid type \"d\""),
            (bad("hooks: [{hookName: createContainer, path: sh}]"), "invalid createContainer hook \"sh\""),
        ] {
            let (_base, devices) = load(&[&[text.as_str(), &spec("b", "")]]);
            assert_eq!(devices.names().collect::<Vec<_>>(), ["x.com/gpu=b"], "{text}");
            assert!(
                devices.problems().len() == 1 && devices.problems()[0].contains(message),
                "{:?}",
                devices.problems()
            );
        }
    }

    #[test]
    fn oversized_and_non_regular_cdi_spec_files_are_rejected() {
        let (base, _) = load(&[&[]]);
        let directory = base.path().join("0");
        File::create(directory.join("large.json")).unwrap().set_len(100 << 20).unwrap();
        fs::create_dir(directory.join("directory.yaml")).unwrap();
        nix::unistd::mkfifo(&directory.join("pipe.yaml"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        fs::write(directory.join("notes.txt"), "nothing").unwrap();
        let devices = Devices::load(&[directory]);
        let ends = |suffix: &str| devices.problems().iter().filter(|problem| problem.ends_with(suffix)).count();
        assert_eq!((devices.problems().len(), ends("is not a file"), ends("is larger than 4 MiB")), (3, 2, 1));
    }
}
