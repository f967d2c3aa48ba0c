//! Parses Docker's seccomp profile format and selects the rules for one architecture and one set of capabilities.

use serde::Deserialize;

use super::super::capabilities;
use super::super::error::Result;
use super::invalid_profile_error;

/// A seccomp profile in its JSON form.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Profile {
    default_action: String,
    #[serde(default)]
    default_errno_ret: Option<u32>,
    #[serde(default)]
    arch_map: Option<Vec<ArchMap>>,
    #[serde(default)]
    architectures: Option<Vec<String>>,
    #[serde(default)]
    syscalls: Option<Vec<SyscallRule>>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ArchMap {
    architecture: String,
    #[serde(default)]
    sub_architectures: Option<Vec<String>>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SyscallRule {
    /// Old seccomp profiles have a single system call name in each rule.
    #[serde(default)]
    name: Option<String>,
    #[serde(default)]
    names: Option<Vec<String>>,
    action: String,
    #[serde(default)]
    errno_ret: Option<u32>,
    #[serde(default)]
    args: Option<Vec<Argument>>,
    #[serde(default)]
    includes: Condition,
    #[serde(default)]
    excludes: Condition,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Condition {
    #[serde(default)]
    caps: Option<Vec<String>>,
    #[serde(default)]
    arches: Option<Vec<String>>,
    #[serde(default)]
    min_kernel: Option<String>,
}

/// A condition on one argument of a system call.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Argument {
    pub(super) index: u8,
    pub(super) value: u64,
    #[serde(default)]
    pub(super) value_two: u64,
    pub(super) op: Comparison,
}

/// The operator with which a seccomp rule compares a system call argument to a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(super) enum Comparison {
    #[serde(rename = "SCMP_CMP_NE")]
    Unequal,
    #[serde(rename = "SCMP_CMP_LT")]
    Less,
    #[serde(rename = "SCMP_CMP_LE")]
    LessOrEqual,
    #[serde(rename = "SCMP_CMP_EQ")]
    Equal,
    #[serde(rename = "SCMP_CMP_GE")]
    GreaterOrEqual,
    #[serde(rename = "SCMP_CMP_GT")]
    Greater,
    /// The argument, masked with `value`, must equal `value_two`.
    #[serde(rename = "SCMP_CMP_MASKED_EQ")]
    MaskedEqual,
}

/// A rule that applies to this container: if all conditions hold, the action is taken.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) name: String,
    pub(super) conditions: Vec<Argument>,
    /// The value that the seccomp filter returns when the rule matches.
    pub(super) action: u32,
}

/// The architecture of a system call table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Architecture {
    X86_64,
    X86,
    Aarch64,
    Arm,
}

impl Architecture {
    /// The architecture that this binary runs on.
    pub(super) fn native() -> Self {
        if cfg!(target_arch = "aarch64") { Self::Aarch64 } else { Self::X86_64 }
    }

    /// The architecture's `AUDIT_ARCH_*` value from `linux/audit.h`.
    pub(super) fn audit_arch(self) -> u32 {
        match self {
            Self::X86_64 => 0xc000_003e,
            Self::X86 => 0x4000_0003,
            Self::Aarch64 => 0xc000_00b7,
            Self::Arm => 0x4000_0028,
        }
    }

    fn from_name(name: &str) -> Option<Self> {
        match name {
            "SCMP_ARCH_X86_64" => Some(Self::X86_64),
            "SCMP_ARCH_X86" => Some(Self::X86),
            "SCMP_ARCH_AARCH64" => Some(Self::Aarch64),
            "SCMP_ARCH_ARM" => Some(Self::Arm),
            _ => None,
        }
    }

    /// The architecture's name in profile conditions.
    fn go_name(self) -> &'static str {
        match self {
            Self::X86_64 => "amd64",
            Self::X86 => "x86",
            Self::Aarch64 => "arm64",
            Self::Arm => "arm",
        }
    }
}

pub(super) const ACTION_ALLOW: u32 = 0x7fff_0000;
pub(super) const ACTION_LOG: u32 = 0x7ffc_0000;
pub(super) const ACTION_NOTIFY: u32 = 0x7fc0_0000;
pub(super) const ACTION_KILL_PROCESS: u32 = 0x8000_0000;
const ACTION_ERRNO: u32 = 0x0005_0000;

pub(super) fn errno_action(number: i32) -> u32 {
    ACTION_ERRNO | (number as u32 & 0xffff)
}

fn parse_action(name: &str, errno: Option<u32>) -> Result<u32> {
    let seccomp_ret_data = errno.unwrap_or(libc::EPERM as u32) & 0xffff;
    Ok(match name {
        "SCMP_ACT_ALLOW" => ACTION_ALLOW,
        "SCMP_ACT_ERRNO" => ACTION_ERRNO | seccomp_ret_data,
        "SCMP_ACT_KILL" | "SCMP_ACT_KILL_THREAD" => 0,
        "SCMP_ACT_KILL_PROCESS" => ACTION_KILL_PROCESS,
        "SCMP_ACT_TRAP" => 0x0003_0000,
        "SCMP_ACT_TRACE" => 0x7ff0_0000 | seccomp_ret_data,
        "SCMP_ACT_LOG" => ACTION_LOG,
        "SCMP_ACT_NOTIFY" => ACTION_NOTIFY,
        other => return Err(invalid_profile_error(format!("unknown action {other:?}"))),
    })
}

pub(super) fn parse(text: &str) -> Result<Profile> {
    serde_json::from_str(text).map_err(|error| invalid_profile_error(error.to_string()))
}

impl Profile {
    pub(super) fn default_action(&self) -> Result<u32> {
        parse_action(&self.default_action, self.default_errno_ret)
    }

    /// The native architecture and those it can also run, as the profile lists them.
    pub(super) fn architectures(&self) -> Vec<Architecture> {
        let native_arch = Architecture::native();
        let names = self.architectures.iter().flatten().map(String::as_str);
        let arch_mappings = self.arch_map.iter().flatten();
        let sub_architecture_names = arch_mappings
            .filter(|arch_mapping| Architecture::from_name(&arch_mapping.architecture) == Some(native_arch))
            .flat_map(|arch_mapping| arch_mapping.sub_architectures.iter().flatten().map(String::as_str));
        let mut selected_archs = vec![native_arch];
        for architecture in names.chain(sub_architecture_names).filter_map(Architecture::from_name) {
            let is_32bit_compat = matches!(
                (native_arch, architecture),
                (Architecture::X86_64, Architecture::X86) | (Architecture::Aarch64, Architecture::Arm)
            );
            if is_32bit_compat && !selected_archs.contains(&architecture) {
                selected_archs.push(architecture);
            }
        }
        selected_archs
    }

    /// Every system call that the profile names. Calls newer than all of them are treated as nonexistent.
    pub(super) fn syscall_names(&self) -> impl Iterator<Item = &str> {
        self.syscalls.iter().flatten().flat_map(SyscallRule::all_names)
    }

    /// Returns the seccomp rules that apply to a container with the Linux capabilities in `capability_set`, a bit mask in which bit N is
    /// capability N.
    pub(super) fn rules_for_capabilities(&self, capability_set: u64) -> Result<Vec<Rule>> {
        let mut rules = Vec::new();
        for rule in self.syscalls.iter().flatten() {
            if !rule.applies_to_container(capability_set)? {
                continue;
            }
            let action = parse_action(&rule.action, rule.errno_ret)?;
            for name in rule.all_names() {
                for conditions in rule.alternative_condition_sets()? {
                    rules.push(Rule { name: name.to_owned(), conditions, action });
                }
            }
        }
        Ok(rules)
    }
}

impl SyscallRule {
    fn all_names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().flatten().chain(&self.name).map(String::as_str)
    }

    /// The sets of argument conditions under which this rule applies. Normally there is one set, in which all conditions must hold. If
    /// several conditions test the same argument, the conditions are alternatives instead.
    fn alternative_condition_sets(&self) -> Result<Vec<Vec<Argument>>> {
        let arguments = self.args.clone().unwrap_or_default();
        if let Some(invalid_argument) = arguments.iter().find(|argument| argument.index > 5) {
            return Err(invalid_profile_error(format!(
                "system call argument index {} is out of range",
                invalid_argument.index
            )));
        }
        let has_repeated_index = arguments.iter().enumerate().any(|(position, arg_condition)| {
            arguments[..position].iter().any(|other| other.index == arg_condition.index)
        });
        Ok(if has_repeated_index {
            arguments.into_iter().map(|argument| vec![argument]).collect()
        } else {
            vec![arguments]
        })
    }

    fn applies_to_container(&self, capability_set: u64) -> Result<bool> {
        let has_all_caps = |names: &Option<Vec<String>>| has_capabilities(names, capability_set, true);
        let has_any_cap = |names: &Option<Vec<String>>| has_capabilities(names, capability_set, false);
        let native_arch = Architecture::native().go_name();
        let lists_native = |arches: &Option<Vec<String>>| {
            arches.as_ref().is_some_and(|list| list.iter().any(|name| name == native_arch))
        };
        let arch_included =
            self.includes.arches.as_ref().is_none_or(Vec::is_empty) || lists_native(&self.includes.arches);
        let kernel_included = match &self.includes.min_kernel {
            Some(version) => kernel_at_least(version)?,
            None => true,
        };
        let kernel_excluded = match &self.excludes.min_kernel {
            Some(version) => kernel_at_least(version)?,
            None => false,
        };
        let is_excluded = has_any_cap(&self.excludes.caps)? || lists_native(&self.excludes.arches) || kernel_excluded;
        Ok(has_all_caps(&self.includes.caps)? && arch_included && kernel_included && !is_excluded)
    }
}

/// Whether all (or any) of the named capabilities are in the set.
fn has_capabilities(names: &Option<Vec<String>>, capability_set: u64, require_all: bool) -> Result<bool> {
    let mut has_any_capability = false;
    for name in names.iter().flatten() {
        // An unknown capability counts as not held.
        let has_capability =
            capabilities::parse_capability_name(name).is_ok_and(|number| capability_set & (1 << number) != 0);
        if require_all && !has_capability {
            return Ok(false);
        }
        has_any_capability |= has_capability;
    }
    Ok(require_all || has_any_capability)
}

fn kernel_at_least(version: &str) -> Result<bool> {
    let parse_version = |text: &str| -> Option<(u32, u32)> {
        let mut numbers = text.split(|letter: char| !letter.is_ascii_digit());
        Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
    };
    let minimum_version =
        parse_version(version).ok_or_else(|| invalid_profile_error(format!("invalid kernel version {version:?}")))?;
    let kernel_release =
        nix::sys::utsname::uname().map(|name| name.release().to_string_lossy().into_owned()).unwrap_or_default();
    Ok(parse_version(&kernel_release).is_none_or(|running_version| running_version >= minimum_version))
}
