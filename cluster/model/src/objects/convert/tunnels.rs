//! Protobuf conversions of tunnel targets.

use skep_cluster_api as api;
use skep_cluster_api::tunnel_target::End;

use super::super::{TunnelEnd, TunnelProgram};

/// Maps an empty protobuf string to `None`.
fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

/// Returns `None` if a dimension is 0 (unset on the wire) or too large for a terminal.
fn terminal_size(rows: u32, columns: u32) -> Option<(u16, u16)> {
    let to_dimension = |length| u16::try_from(length).ok().filter(|length| *length > 0);
    Some((to_dimension(rows)?, to_dimension(columns)?))
}

impl From<TunnelProgram> for api::TunnelProgram {
    fn from(program: TunnelProgram) -> Self {
        let (rows, columns) = program.terminal_size.unwrap_or_default();
        Self {
            args: program.args,
            env: program.env,
            user: program.user.unwrap_or_default(),
            working_dir: program.working_dir.unwrap_or_default(),
            tty: program.tty,
            rows: rows.into(),
            columns: columns.into(),
            stdin: program.stdin,
            privileged: program.privileged,
            detached: program.detached,
        }
    }
}

impl From<api::TunnelProgram> for TunnelProgram {
    fn from(proto: api::TunnelProgram) -> Self {
        Self {
            args: proto.args,
            env: proto.env,
            user: non_empty(proto.user),
            working_dir: non_empty(proto.working_dir),
            tty: proto.tty,
            terminal_size: terminal_size(proto.rows, proto.columns),
            stdin: proto.stdin,
            privileged: proto.privileged,
            detached: proto.detached,
        }
    }
}

impl From<TunnelEnd> for End {
    fn from(end: TunnelEnd) -> Self {
        match end {
            TunnelEnd::Program(exec_spec) => Self::Program(exec_spec.into()),
            TunnelEnd::Attach { stdin } => Self::Attach(api::TunnelAttach { stdin }),
            TunnelEnd::Port(port) => Self::Port(port.into()),
            TunnelEnd::CopyOut { path, follow_link } => Self::CopyOut(api::TunnelCopyOut { path, follow_link }),
            TunnelEnd::CopyIn { path, within: extract_into_dir } => {
                Self::CopyIn(api::TunnelCopyIn { path, within: extract_into_dir })
            }
            TunnelEnd::Examination { repair: should_repair } => {
                Self::Examination(api::TunnelExamination { repair: should_repair })
            }
        }
    }
}

impl TunnelEnd {
    /// The tunnel's target; `None` if it is invalid or unknown to this release.
    pub fn from_target(target: api::TunnelTarget) -> Option<Self> {
        Some(match target.end? {
            End::Program(exec_spec) => Self::Program(exec_spec.into()),
            End::Attach(api::TunnelAttach { stdin }) => Self::Attach { stdin },
            End::Port(port) => Self::Port(u16::try_from(port).ok().filter(|port| *port > 0)?),
            End::CopyOut(api::TunnelCopyOut { path, follow_link }) => Self::CopyOut { path, follow_link },
            End::CopyIn(api::TunnelCopyIn { path, within: extract_into_dir }) => {
                Self::CopyIn { path, within: extract_into_dir }
            }
            End::Examination(api::TunnelExamination { repair }) => Self::Examination { repair },
        })
    }
}
