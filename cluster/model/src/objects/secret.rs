//! A secret or a config: data that the swarm stores, and gives to tasks as a file or an environment variable.

use skep_common::{mount_point, signal};

use super::{Annotations, AssignedBlob, BlobId, BlobKind, BlobReference, BlobVersion, ContainerSpec, Meta};

/// The largest valid file mode.
const MODE_MAX: u32 = 0o7777;
/// Kernel file systems are mounted at these paths and hide any file below them.
const HIDDEN: [&str; 2] = ["/proc", "/sys"];

/// A secret or a config.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Blob {
    /// The secret or config ID.
    pub id: BlobId,
    /// Common object metadata.
    pub meta: Meta,
    /// Secret, config or registry login, which determines whether the data may be read.
    pub kind: BlobKind,
    /// The name and labels of the secret or config.
    pub annotations: Annotations,
    /// The template driver that renders the content per task; "" if it is not templated.
    pub template_driver: String,
    /// The versions, ordered by number. Each is immutable.
    pub versions: Vec<BlobVersion>,
    /// The current version number.
    pub version: u64,
    /// The action applied to running tasks when the secret or config changed to its current version, in the format of
    /// [`BlobReference::on_change`]. If empty, each service's `on_change` setting applies.
    pub on_change: String,
}

/// The `on_change` value that replaces tasks regardless of their services' settings.
pub const RESTART: &str = "restart";

/// Whether this `on_change` value updates a running task in place.
pub fn is_in_place_on_change(on_change: &str) -> bool {
    on_change == "none" || on_change.strip_prefix("signal=").is_some_and(|name| signal::parse(name).is_ok())
}

impl Blob {
    /// The name of the secret or config.
    pub fn name(&self) -> &str {
        &self.annotations.name
    }

    /// The version with this number, if it is still stored.
    pub fn version(&self, number: u64) -> Option<&BlobVersion> {
        self.versions.iter().find(|version| version.number == number)
    }

    /// Checks that a version of this secret or config can be the value of an environment variable. Nodes check a template once it is
    /// expanded.
    pub fn check_env_value(&self, number: u64) -> Result<(), String> {
        let version = self.version(number).filter(|_| self.template_driver.is_empty());
        if version.is_none_or(|version| BlobReference::is_valid_env_value(&version.data)) {
            return Ok(());
        }
        Err(format!(
            "secret {} is used as an environment variable, so it must be UTF-8 text of at most {} KiB without NUL \
             bytes: encode it, or mount it as a file",
            self.name(),
            BlobReference::ENV_BYTES_MAX >> 10
        ))
    }

    /// Builds the message that delivers one version of this secret or config to a node. A `version` of 0 selects the current version.
    /// Returns `None` if the version is no longer stored.
    pub fn to_node_assignment(&self, version: u64) -> Option<AssignedBlob> {
        let stored_version = self.version(if version == 0 { self.version } else { version })?;
        let is_current = stored_version.number == self.version;
        Some(AssignedBlob {
            kind: self.kind.into(),
            id: self.id.to_string(),
            version,
            number: stored_version.number,
            name: self.name().to_owned(),
            is_template: !self.template_driver.is_empty(),
            data: stored_version.data.clone(),
            on_change: if is_current { self.on_change.clone() } else { String::new() },
        })
    }
}

/// A container's secret references, followed by its config references.
pub fn blob_references(container: &ContainerSpec) -> impl Iterator<Item = (BlobKind, &BlobReference)> {
    let secrets = container.secrets.iter().map(|reference| (BlobKind::Secret, reference));
    secrets.chain(container.configs.iter().map(|reference| (BlobKind::Config, reference)))
}

/// Why a secret or config reference is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BlobReferenceError {
    /// Another reference has the same target path.
    #[error("duplicate {kind} target for {name} not allowed: give each its own target")]
    Duplicate {
        /// Secret or config.
        kind: BlobKind,
        /// The name of the secret or config.
        name: String,
    },
    /// The target path is invalid.
    #[error("invalid {kind} target {target:?}: {reason}")]
    Target {
        /// Secret or config.
        kind: BlobKind,
        /// The requested target path.
        target: String,
        /// Why the reference is invalid.
        reason: &'static str,
    },
    /// The `on_change` action is unknown.
    #[error("invalid on-change of {kind} {name}: {on_change:?}: use signal=NAME, such as signal=HUP, or none")]
    OnChange {
        /// Secret or config.
        kind: BlobKind,
        /// The name of the secret or config.
        name: String,
        /// The requested `on_change` action.
        on_change: String,
    },
    /// The file mode is invalid.
    #[error("invalid mode of {kind} {name}: {mode:#o} is more than {MODE_MAX:#o}")]
    Mode {
        /// Secret or config.
        kind: BlobKind,
        /// The name of the secret or config.
        name: String,
        /// The file permission bits requested for the secret or config.
        mode: u32,
    },
}

/// Validates a container's secret and config references.
///
/// # Errors
/// Why a reference is invalid.
pub fn check_blob_references(container: &ContainerSpec) -> Result<(), BlobReferenceError> {
    let mut used_paths = std::collections::BTreeSet::new();
    for (kind, reference) in blob_references(container) {
        let (name, path) = (reference.name.clone(), reference.path(kind));
        let reason = match reference.is_env {
            true => invalid_variable_reason(container, kind, reference),
            false => invalid_target_reason(&reference.target, &path),
        };
        if let Some(reason) = reason {
            return Err(BlobReferenceError::Target { kind, target: reference.target.clone(), reason });
        }
        if reference.mode > MODE_MAX {
            return Err(BlobReferenceError::Mode { kind, name, mode: reference.mode });
        }
        if reference.updates_in_running_task() && !is_in_place_on_change(&reference.on_change) {
            return Err(BlobReferenceError::OnChange { kind, name, on_change: reference.on_change.clone() });
        }
        if !used_paths.insert(mount_point::normalised(&path)) {
            return Err(BlobReferenceError::Duplicate { kind, name });
        }
    }
    Ok(())
}

fn invalid_variable_reason(
    container: &ContainerSpec,
    kind: BlobKind,
    reference: &BlobReference,
) -> Option<&'static str> {
    let name = reference.target.as_str();
    let is_identifier = name.starts_with(|first_char: char| !first_char.is_ascii_digit())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    if kind != BlobKind::Secret {
        Some("only a secret can be an environment variable")
    } else if !is_identifier || name.len() > 255 {
        Some("set a target that is a variable name: up to 255 letters, digits and underscores, no digit first")
    } else if container.env.iter().any(|variable| variable.split('=').next() == Some(name)) {
        Some("the service's environment also sets this variable: remove one of them")
    } else if reference.updates_in_running_task() {
        Some("an environment variable cannot change in a running task: remove on-change")
    } else {
        None
    }
}

fn invalid_target_reason(target: &str, path: &str) -> Option<&'static str> {
    if target.is_empty() || target.ends_with('/') || target.ends_with("/.") || target == "." {
        return Some("it has to name a file");
    }
    if target.split('/').any(|part| part == "..") {
        return Some("it must not contain \"..\"");
    }
    if target.contains('\0') {
        return Some("it must not contain a zero byte");
    }
    let path = mount_point::normalised(path);
    let is_within_dir =
        |hidden_dir: &&str| path.strip_prefix(*hidden_dir).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    HIDDEN.iter().any(is_within_dir).then_some("nothing can be put below /proc and /sys")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reference(name: &str, target: &str) -> BlobReference {
        BlobReference { name: name.into(), target: target.into(), mode: 0o444, ..BlobReference::default() }
    }

    fn check(secrets: &[(&str, &str)], configs: &[(&str, &str)]) -> String {
        let all = |pairs: &[(&str, &str)]| pairs.iter().map(|(name, target)| reference(name, target)).collect();
        let container = ContainerSpec { secrets: all(secrets), configs: all(configs), ..ContainerSpec::default() };
        check_blob_references(&container).map_or_else(|error| error.to_string(), |()| "fine".into())
    }

    #[test]
    fn relative_secret_and_config_targets_use_their_default_directory() {
        assert_eq!(reference("db", "db").path(BlobKind::Secret), "/run/secrets/db");
        assert_eq!(reference("db", "sub/db").path(BlobKind::Config), "/sub/db");
        assert_eq!(reference("db", "/etc/db").path(BlobKind::Secret), "/etc/db");
    }

    #[test]
    fn duplicate_secret_or_config_target_is_rejected() {
        assert_eq!(check(&[("a", "a"), ("a", "b")], &[("a", "a")]), "fine");
        assert_eq!(
            check(&[("a", "x"), ("b", "x")], &[]),
            "duplicate secret target for b not allowed: give each its own target"
        );
        assert_eq!(
            check(&[("a", "x")], &[("b", "/run//secrets/x")]),
            "duplicate config target for b not allowed: give each its own target"
        );
    }

    #[test]
    fn hostile_secret_targets_and_config_modes_are_rejected() {
        for target in
            ["", "/", ".", "a/", "/a/.", "..", "../x", "/run/secrets/../../etc/shadow", "a\0b", "/proc/1/mem", "/sys"]
        {
            assert!(check(&[("a", target)], &[]).starts_with("invalid secret target"), "{target:?}");
        }
        assert_eq!(check(&[("a", "/system/a"), ("b", "a..b"), ("c", "...")], &[]), "fine");
        let wide = BlobReference { mode: 0o10000, ..reference("a", "a") };
        let container = ContainerSpec { configs: vec![wide], ..ContainerSpec::default() };
        let refused = check_blob_references(&container).unwrap_err().to_string();
        assert_eq!(refused, "invalid mode of config a: 0o10000 is more than 0o7777");
    }

    #[test]
    fn secret_on_change_accepts_only_none_or_a_valid_signal() {
        let check = |on_change: &str| {
            let secret = BlobReference { on_change: on_change.into(), ..reference("a", "a") };
            check_blob_references(&ContainerSpec { secrets: vec![secret], ..ContainerSpec::default() })
        };
        for good in ["", "none", "signal=HUP", "signal=SIGUSR1", "signal=10"] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        for bad in ["HUP", "signal=", "signal=LOUD", "None"] {
            assert!(matches!(check(bad), Err(BlobReferenceError::OnChange { .. })), "{bad}");
        }
    }

    #[test]
    fn secret_environment_variable_references_are_validated() {
        let check = |target: &str, on_change: &str| {
            let secret = BlobReference { is_env: true, on_change: on_change.into(), ..reference("db", target) };
            let container =
                ContainerSpec { secrets: vec![secret], env: vec!["SET=1".into()], ..ContainerSpec::default() };
            check_blob_references(&container).map_or_else(|error| error.to_string(), |()| "fine".into())
        };
        assert_eq!(check("DB_2", ""), "fine");
        for target in ["", "2A", "A=B", "db-password", "/run/a"] {
            assert!(check(target, "").contains("variable name"), "{target}");
        }
        assert!(check("SET", "").contains("also sets"));
        assert!(check("DB", "none").contains("remove on-change"));
        assert!(BlobReference::is_valid_env_value(&vec![b'a'; BlobReference::ENV_BYTES_MAX]));
        for value in [vec![b'a', 0], vec![0xff], vec![b'a'; BlobReference::ENV_BYTES_MAX + 1]] {
            assert!(!BlobReference::is_valid_env_value(&value));
        }
    }
}
