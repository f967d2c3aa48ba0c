//! Plans `RUN` and its mounts.

use std::collections::BTreeMap;

use serde::Serialize;
use skep_common::human::parse_binary_size;
use skep_common::mount_point::normalised;

use super::{Origin, Planner, Stage, parse_bool};
use crate::USE_BUILDKIT;
use crate::dockerfile::{Heredoc, Instruction};
use crate::error::Result;

/// Where BuildKit puts a here-document that names its own interpreter.
const SCRIPT_DIRECTORY: &str = "/dev/pipes";

/// A `RUN`.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Run {
    pub command: Vec<String>,
    /// The text of the program that `command` names, if it comes from a here-document.
    pub script: Option<String>,
    pub environment: BTreeMap<String, String>,
    pub user: String,
    pub working_dir: String,
    pub is_offline: bool,
    pub mounts: Vec<Mount>,
}

/// The value of `--mount`.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Mount {
    pub kind: MountKind,
    /// An absolute path. Only a secret in a variable may have none.
    pub target: Option<String>,
    /// The files of a bind mount, or those that a new cache starts with. Not in the cache key: only their content counts.
    #[serde(skip)]
    pub origin: Option<Origin>,
    /// The path in the origin.
    pub source: String,
    /// The name of a cache, a secret or an SSH agent.
    pub id: String,
    pub is_read_only: bool,
    pub is_required: bool,
    /// The environment variable that gets a secret.
    pub variable: Option<String>,
    pub sharing: Sharing,
    /// The size of a tmpfs in bytes; 0 is the kernel's default.
    pub size: i64,
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(crate) enum MountKind {
    #[default]
    Bind,
    Cache,
    Tmpfs,
    Secret,
    Ssh,
}

/// What a step does about a cache that another step is using.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(crate) enum Sharing {
    /// It uses the cache at the same time.
    #[default]
    Shared,
    /// It gets another cache.
    Private,
    /// It waits.
    Locked,
}

impl Planner<'_, '_> {
    pub(super) fn plan_run(&mut self, stage: &Stage, instruction: &Instruction) -> Result<Run> {
        let (settings, environment) = (&stage.settings, stage.scope.variables.clone());
        let mut run = Run {
            environment,
            user: settings.config.user.clone(),
            working_dir: settings.absolute_path(""),
            ..Run::default()
        };
        // A here-document that no command reads is the script.
        let is_script = |heredoc: &Heredoc| {
            instruction.arguments.trim_start_matches(['<', '-', ' ']).replace(['"', '\''], "") == heredoc.name
        };
        run.command = match instruction.heredocs.as_slice() {
            [] => settings.command(&instruction.arguments),
            [script] if is_script(script) && script.content().starts_with("#!") => {
                run.script = Some(script.content());
                vec![format!("{SCRIPT_DIRECTORY}/{}", script.name)]
            }
            [script] if is_script(script) => settings.shell_command(&script.content()),
            _ => settings.shell_command(&instruction.arguments_with_heredocs()),
        };
        if run.command.is_empty() {
            return Err("RUN requires at least one argument".to_owned().into());
        }
        for (name, value) in instruction.read_flags(&["device", "mount", "network", "security"], &stage.scope)? {
            match (name.as_str(), value.as_str()) {
                ("mount", _) => self.add_mount(&mut run, stage, instruction, &value)?,
                ("network", "none") => run.is_offline = true,
                ("network", "default") | ("security", "sandbox") => {}
                ("network", "host") if self.build.request.values("network").any(|network| network == "host") => {}
                ("network", "host") => {
                    return Err("RUN --network=host is not allowed: allow it with `build --network host`"
                        .to_owned()
                        .into());
                }
                ("network", _) => {
                    return Err(format!("invalid network mode {value:?}: use default, none or host").into());
                }
                _ => return Err(format!("skep does not support RUN --{name}={value}: {USE_BUILDKIT}").into()),
            }
        }
        Ok(run)
    }

    fn add_mount(&mut self, run: &mut Run, stage: &Stage, instruction: &Instruction, text: &str) -> Result<()> {
        let (mut mount, from) = parse_mount(text)?;
        if mount.kind == MountKind::Bind || !from.is_empty() {
            mount.origin = Some(self.origin(&from, &instruction.lines)?);
        }
        let base_name = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
        match mount.kind {
            MountKind::Cache if mount.id.is_empty() => {
                mount.id = normalised(mount.target.as_deref().unwrap_or_default())
            }
            MountKind::Secret => {
                let names = [&mount.source, &mount.id, &base_name(mount.target.as_deref().unwrap_or_default())];
                let id = names.into_iter().find(|name| !name.is_empty()).cloned();
                mount.id = id.ok_or("invalid secret mount: it needs an id or a target".to_owned())?;
                if mount.variable.is_none() {
                    mount.target.get_or_insert(format!("/run/secrets/{}", base_name(&mount.id)));
                }
            }
            MountKind::Ssh => {
                let number = run.mounts.iter().filter(|other| other.kind == MountKind::Ssh).count();
                let socket = mount.target.get_or_insert(format!("/run/buildkit/ssh_agent.{number}"));
                run.environment.entry("SSH_AUTH_SOCK".to_owned()).or_insert_with(|| socket.clone());
                if mount.id.is_empty() {
                    "default".clone_into(&mut mount.id);
                }
            }
            MountKind::Bind | MountKind::Cache | MountKind::Tmpfs => {}
        }
        mount.target = mount.target.map(|target| stage.settings.absolute_path(&target));
        if mount.target.as_deref().map_or(mount.variable.is_none(), |target| target == "/") {
            return Err(format!("invalid mount target in {text:?}: set target to a path other than /").into());
        }
        run.mounts.push(mount);
        Ok(())
    }
}

/// Parses the options of a mount. Also returns the value of `from`.
fn parse_mount(text: &str) -> Result<(Mount, String), String> {
    let options = text.split(',').filter(|option| !option.is_empty());
    let options = Vec::from_iter(options.map(|option| option.split_once('=').unwrap_or((option, "true"))));
    let kind_name =
        options.iter().rfind(|(name, _)| name.eq_ignore_ascii_case("type")).map_or("bind", |option| option.1);
    let (kind, mode, own_options) = match kind_name.to_ascii_lowercase().as_str() {
        "bind" => (MountKind::Bind, 0, "from source src id"),
        "cache" => (MountKind::Cache, 0o755, "from source src id sharing uid gid mode"),
        "tmpfs" => (MountKind::Tmpfs, 0, "size id"),
        "secret" => (MountKind::Secret, 0o400, "source src id required env uid gid mode"),
        "ssh" => (MountKind::Ssh, 0o600, "id required uid gid mode"),
        _ => return Err(format!("unsupported mount type {kind_name:?}: use bind, cache, tmpfs, secret or ssh")),
    };
    let (mut mount, mut from) = (Mount { kind, mode, is_read_only: kind == MountKind::Bind, ..Mount::default() }, "");
    for (name, value) in options {
        let (name, invalid) = (name.to_ascii_lowercase(), || format!("invalid value {value:?} for {name} in a mount"));
        match name.as_str() {
            "type" => {}
            "target" | "dst" | "destination" => mount.target = Some(value.to_owned()),
            "readonly" | "ro" => mount.is_read_only = parse_bool(&name, value)?,
            "readwrite" | "rw" => mount.is_read_only = !parse_bool(&name, value)?,
            _ if !own_options.split(' ').any(|own| own == name) => {
                return Err(format!("unexpected key {name:?} for a mount of type {kind_name}"));
            }
            "from" => from = value,
            "source" | "src" => value.clone_into(&mut mount.source),
            "id" => value.clone_into(&mut mount.id),
            "required" => mount.is_required = parse_bool(&name, value)?,
            "env" => mount.variable = Some(value.to_owned()),
            "size" => mount.size = parse_binary_size(value).map_err(|_| invalid())?,
            "uid" => mount.uid = value.parse().map_err(|_| invalid())?,
            "gid" => mount.gid = value.parse().map_err(|_| invalid())?,
            "mode" => {
                mount.mode = u32::from_str_radix(value, 8).ok().filter(|mode| *mode <= 0o7777).ok_or_else(invalid)?
            }
            _ => {
                mount.sharing = match value.to_ascii_lowercase().as_str() {
                    "shared" => Sharing::Shared,
                    "private" => Sharing::Private,
                    "locked" => Sharing::Locked,
                    _ => return Err(invalid()),
                }
            }
        }
    }
    Ok((mount, from.to_owned()))
}
