//! Converts the OCI `process` of a bundle or of `exec` to the plan for the pre-exec setup.

use std::collections::HashSet;
use std::os::fd::RawFd;
use std::path::Path;

use oci_spec::runtime::{
    Capabilities, IOPriorityClass, LinuxIOPriority, LinuxSchedulerFlag, LinuxSchedulerPolicy, LinuxSeccomp,
    LinuxSeccompAction, LinuxSeccompFilterFlag, LinuxSyscall, PosixRlimit, Process as Wanted, Scheduler,
};
use serde_json::{Value, json};
use skep_common::limits::parse_set;

use super::SPECIFICATION;
use super::error::{Error, Result};
use crate::kernel::bundle::hooks::State;
use crate::kernel::capabilities::{self, Grant, Sets};
use crate::kernel::lsm::{Confinement, SecurityLabel};
use crate::kernel::pre_exec::{Plan, ProcessAttributes};
use crate::kernel::seccomp::{self, Agent};
use crate::kernel::sys::schedule::{CPU_MASK_WORDS, Scheduling};
use crate::kernel::{Process, Seccomp, Ulimit, User, apparmor};

/// Inputs that are not part of the process spec.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProcessContext<'a> {
    /// The container's system call filter.
    pub(super) filter: Option<&'a LinuxSeccomp>,
    /// The cache directory for compiled seccomp filters.
    pub(super) filters: &'a Path,
    /// The descriptors above the standard streams that the program gets.
    pub(super) more_files: &'a [RawFd],
    /// The container state sent to a seccomp agent.
    pub(super) state: &'a State<'a>,
}

/// Validates an OCI process spec and converts it to the settings that are applied before exec. What this host cannot provide is reported in
/// `warnings`.
pub(super) fn build_pre_exec_plan(
    process_spec: &Wanted,
    context: ProcessContext<'_>,
    warnings: &mut Vec<String>,
) -> Result<Plan> {
    let process = convert_process(process_spec)?;
    let filter = context.filter.map(|filter| compile_seccomp(filter, context.filters)).transpose()?.flatten();
    let mut pre_exec_plan = Plan::new(&process, false, filter, resolve_lsm_confinement(process_spec)?, warnings)?;
    // Do not reset the process state inherited from the engine that invoked this OCI runtime. That engine is a daemon, such as containerd,
    // so all its containers inherit the same state.
    pre_exec_plan.forgets_starter = false;
    pre_exec_plan.capabilities = Grant::Sets(capability_sets(process_spec, warnings)?);
    pre_exec_plan.agent =
        context.filter.map(|filter| seccomp_notify_agent(filter, context.state)).transpose()?.flatten();
    pre_exec_plan.filter_flags =
        context.filter.map_or(0, |filter| seccomp_filter_flags(filter, pre_exec_plan.agent.is_some()));
    pre_exec_plan.more_files = context.more_files.to_vec();
    pre_exec_plan.attributes = process_attributes(process_spec)?;
    Ok(pre_exec_plan)
}

fn convert_process(process_spec: &Wanted) -> Result<Process> {
    let args = process_spec.args().clone().unwrap_or_default();
    if args.is_empty() {
        return Err(Error::Invalid("args must not be empty".to_owned()));
    }
    let limits = process_spec.rlimits().as_deref().unwrap_or_default();
    let mut seen_rlimits = HashSet::new();
    if let Some(duplicate_rlimit) =
        limits.iter().map(|limit| spec_enum_name(limit.typ())).find(|kind| !seen_rlimits.insert(kind.clone()))
    {
        return Err(Error::Invalid(format!("duplicate rlimit {duplicate_rlimit}")));
    }
    let user = process_spec.user();
    let more_groups = user.additional_gids().iter().flatten().map(ToString::to_string);
    let terminal_size = process_spec.console_size().and_then(|terminal_size| {
        Some((u16::try_from(terminal_size.height()).ok()?, u16::try_from(terminal_size.width()).ok()?))
    });
    Ok(Process {
        args,
        env: dedup_env(process_spec.env().as_deref().unwrap_or_default()),
        cwd: process_spec.cwd().display().to_string(),
        user: User { spec: format!("{}:{}", user.uid(), user.gid()), additional_groups: more_groups.collect() },
        capabilities: Vec::new(),
        no_new_privileges: process_spec.no_new_privileges().unwrap_or(false),
        terminal: process_spec.terminal().unwrap_or(false),
        terminal_size: terminal_size.filter(|terminal_size| *terminal_size != (0, 0)),
        rlimits: limits.iter().map(to_ulimit).collect(),
        oom_score_adj: process_spec.oom_score_adj(),
        umask: user.umask(),
    })
}

/// Keeps only the last variable of each name; programs would otherwise use the first.
fn dedup_env(variables: &[String]) -> Vec<String> {
    let variable_name = |variable: &'_ str| variable.split('=').next().unwrap_or_default().to_owned();
    let mut seen_names = HashSet::new();
    let mut unique_variables: Vec<String> =
        variables.iter().rev().filter(|variable| seen_names.insert(variable_name(variable))).cloned().collect();
    unique_variables.reverse();
    unique_variables
}

fn to_ulimit(rlimit: &PosixRlimit) -> Ulimit {
    let name = spec_enum_name(rlimit.typ()).trim_start_matches("RLIMIT_").to_ascii_lowercase();
    Ulimit { name, soft: rlimit.soft(), hard: rlimit.hard() }
}

/// The name of an enum value as written in the specification.
fn spec_enum_name(value: impl serde::Serialize) -> String {
    match serde_json::to_value(value) {
        Ok(Value::String(text)) => text,
        _ => String::new(),
    }
}

/// If the specification lists no capabilities, the process has none.
fn capability_sets(spec: &Wanted, warnings: &mut Vec<String>) -> Result<Sets> {
    let Some(spec) = spec.capabilities() else { return Ok(Sets::default()) };
    let mut to_mask = |names: &Option<Capabilities>| {
        let names: Vec<String> = names.iter().flatten().map(spec_enum_name).collect();
        capabilities::resolve_available_capabilities(&names, false, warnings)
    };
    Ok(Sets {
        bounding: to_mask(spec.bounding())?,
        effective: to_mask(spec.effective())?,
        permitted: to_mask(spec.permitted())?,
        inheritable: to_mask(spec.inheritable())?,
        ambient: to_mask(spec.ambient())?,
    })
}

fn compile_seccomp(
    filter: &LinuxSeccomp,
    directory: &Path,
) -> Result<Option<Vec<crate::kernel::sys::FilterInstruction>>> {
    let seccomp_json =
        serde_json::to_value(filter).map_err(|error| Error::Invalid(format!("linux.seccomp: {error}")))?;
    Ok(seccomp::build_filter_allowing_notify(&Seccomp::Profile(seccomp_json), &[], directory)?)
}

/// The flags for loading a seccomp filter.
fn seccomp_filter_flags(filter: &LinuxSeccomp, uses_notify: bool) -> libc::c_ulong {
    use LinuxSeccompFilterFlag::{
        SeccompFilterFlagLog, SeccompFilterFlagSpecAllow, SeccompFilterFlagTsync, SeccompFilterFlagWaitKillableRecv,
    };
    let convert_flag = |flag: &LinuxSeccompFilterFlag| match flag {
        SeccompFilterFlagLog => 2,
        SeccompFilterFlagWaitKillableRecv if uses_notify => 32,
        // Ignore the seccomp flags that would have no effect here. `WAIT_KILLABLE_RECV` needs a seccomp notify agent, `TSYNC` needs more
        // than one thread, and `SPEC_ALLOW` disables speculation restrictions that are never enabled.
        SeccompFilterFlagWaitKillableRecv | SeccompFilterFlagTsync | SeccompFilterFlagSpecAllow => 0,
    };
    filter.flags().iter().flatten().fold(0, |flags, next_flag| flags | convert_flag(next_flag))
}

/// The seccomp agent, if the filter has notify rules.
fn seccomp_notify_agent(filter: &LinuxSeccomp, state: &State<'_>) -> Result<Option<Agent>> {
    let notify_error = |problem: &str| Err(Error::Invalid(format!("linux.seccomp: SCMP_ACT_NOTIFY {problem}")));
    if filter.default_action() == LinuxSeccompAction::ScmpActNotify {
        return notify_error("cannot be the default action");
    }
    let syscalls = filter.syscalls().iter().flatten();
    let notify_rules: Vec<&LinuxSyscall> =
        syscalls.filter(|syscall_rule| syscall_rule.action() == LinuxSeccompAction::ScmpActNotify).collect();
    if notify_rules.is_empty() {
        return Ok(None);
    }
    // Reject notify rules for `write`, because the process needs that call to report that it is waiting.
    if notify_rules.iter().flat_map(|syscall_rule| syscall_rule.names()).any(|name| name == "write") {
        return notify_error("cannot be used for write");
    }
    let Some(socket) = filter.listener_path().clone().filter(|path| !path.as_os_str().is_empty()) else {
        return notify_error("needs a listenerPath");
    };
    let mut message = json!({ "ociVersion": SPECIFICATION, "fds": ["seccompFd"], "pid": 0, "state": state });
    if let Some(metadata) = filter.listener_metadata() {
        message["metadata"] = metadata.as_str().into();
    }
    Ok(Some(Agent { socket, state: message }))
}

/// Whether this host has SELinux.
pub(super) fn has_selinux() -> bool {
    Path::new("/sys/fs/selinux/enforce").exists()
}

fn resolve_lsm_confinement(process_spec: &Wanted) -> Result<Option<Confinement>> {
    let non_empty = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
    let security_label = match (non_empty(process_spec.apparmor_profile()), non_empty(process_spec.selinux_label())) {
        (Some(profile), _) if !apparmor::is_enabled() => {
            return Err(Error::NotSupported(format!("the AppArmor profile {profile:?} on a host without AppArmor")));
        }
        (_, Some(label)) if !has_selinux() => {
            return Err(Error::NotSupported(format!("the SELinux label {label:?} on a host without SELinux")));
        }
        (Some(profile), _) => SecurityLabel::AppArmor(profile),
        (None, Some(label)) => SecurityLabel::Selinux(label),
        (None, None) => return Ok(None),
    };
    Ok(Some(Confinement::with_label(security_label)?))
}

fn process_attributes(process_spec: &Wanted) -> Result<ProcessAttributes> {
    Ok(ProcessAttributes {
        scheduling: process_spec.scheduler().as_ref().map(convert_scheduler).transpose()?,
        io_priority: process_spec.io_priority().as_ref().map(convert_io_priority).transpose()?,
        personality: None,
        memory: None,
        cpu_affinity: Default::default(),
    })
}

/// The CPU affinity of an exec process; it does not apply to the container's first process.
pub(super) fn exec_cpu_masks(process_spec: &Wanted) -> Result<[Vec<u64>; 2]> {
    let Some(affinity) = process_spec.exec_cpu_affinity() else { return Ok(Default::default()) };
    let parse_mask = |list| parse_bitmask(list, CPU_MASK_WORDS, "execCPUAffinity");
    Ok([parse_mask(affinity.initial())?, parse_mask(affinity.cpu_affinity_final())?])
}

/// Parses a list of CPUs or memory nodes into a bitmask; empty without a list. `name` is the list's name in the
/// specification.
pub(super) fn parse_bitmask(list: &Option<String>, word_count: usize, name: &str) -> Result<Vec<u64>> {
    let Some(list) = list.as_ref().filter(|list| !list.trim().is_empty()) else { return Ok(Vec::new()) };
    let invalid_list_error = || Error::Invalid(format!("invalid {name} {list:?}"));
    let mut bitmask_words = vec![0; word_count];
    for number in parse_set(list).ok_or_else(invalid_list_error)?.into_iter().flat_map(|(first, last)| first..=last) {
        *bitmask_words.get_mut(number as usize / 64).ok_or_else(invalid_list_error)? |= 1 << (number % 64);
    }
    Ok(bitmask_words)
}

fn convert_scheduler(scheduler: &Scheduler) -> Result<Scheduling> {
    let policy = match scheduler.policy() {
        LinuxSchedulerPolicy::SchedOther => 0,
        LinuxSchedulerPolicy::SchedFifo => 1,
        LinuxSchedulerPolicy::SchedRr => 2,
        LinuxSchedulerPolicy::SchedBatch => 3,
        LinuxSchedulerPolicy::SchedIso => 4,
        LinuxSchedulerPolicy::SchedIdle => 5,
        LinuxSchedulerPolicy::SchedDeadline => 6,
    };
    let convert_flag = |flag: &LinuxSchedulerFlag| match flag {
        LinuxSchedulerFlag::SchedResetOnFork => 1,
        LinuxSchedulerFlag::SchedFlagReclaim => 2,
        LinuxSchedulerFlag::SchedFlagDLOverrun => 4,
        LinuxSchedulerFlag::SchedFlagKeepPolicy => 8,
        LinuxSchedulerFlag::SchedFlagKeepParams => 16,
        LinuxSchedulerFlag::SchedFlagUtilClampMin => 32,
        LinuxSchedulerFlag::SchedFlagUtilClampMax => 64,
    };
    let priority = scheduler.priority().unwrap_or(0);
    Ok(Scheduling {
        policy,
        flags: scheduler.flags().iter().flatten().fold(0, |flags, next_flag| flags | convert_flag(next_flag)),
        nice: scheduler.nice().unwrap_or(0),
        priority: u32::try_from(priority)
            .map_err(|_| Error::Invalid(format!("invalid scheduler priority {priority}")))?,
        runtime: scheduler.runtime().unwrap_or(0),
        deadline: scheduler.deadline().unwrap_or(0),
        period: scheduler.period().unwrap_or(0),
    })
}

fn convert_io_priority(io_priority: &LinuxIOPriority) -> Result<(u32, u32)> {
    let priority_class = match io_priority.class() {
        IOPriorityClass::IoprioClassRt => 1,
        IOPriorityClass::IoprioClassBe => 2,
        IOPriorityClass::IoprioClassIdle => 3,
    };
    match u32::try_from(io_priority.priority()) {
        Ok(priority) if priority < 8 => Ok((priority_class, priority)),
        _ => Err(Error::Invalid(format!("invalid ioPriority.priority {}", io_priority.priority()))),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn cpu_list_is_parsed_into_a_bitmask() {
        let bits = |list: &str| parse_bitmask(&Some(list.to_owned()), CPU_MASK_WORDS, "execCPUAffinity");
        assert_eq!(bits("0-2,65").unwrap()[..3], [7, 2, 0]);
        assert!(bits("").unwrap().is_empty());
        assert!(bits("3-1").unwrap_err().to_string().contains("3-1"));
    }
}
