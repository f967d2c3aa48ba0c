//! Protobuf conversions of tunnel targets.

use super::super::{TunnelEnd, TunnelProgram};
use crate::api::{self, tunnel_target::End};

/// Maps an empty protobuf string to `None`.
fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

/// 0 on the wire is none; what no terminal can have is none either.
fn terminal_size(rows: u32, columns: u32) -> Option<(u16, u16)> {
    let side = |length| u16::try_from(length).ok().filter(|length| *length > 0);
    Some((side(rows)?, side(columns)?))
}

impl From<TunnelProgram> for api::TunnelProgram {
    fn from(given: TunnelProgram) -> Self {
        let (rows, columns) = given.terminal_size.unwrap_or_default();
        Self {
            args: given.args,
            env: given.env,
            user: given.user.unwrap_or_default(),
            working_dir: given.working_dir.unwrap_or_default(),
            tty: given.tty,
            rows: rows.into(),
            columns: columns.into(),
            stdin: given.stdin,
            privileged: given.privileged,
            detached: given.detached,
        }
    }
}

impl From<api::TunnelProgram> for TunnelProgram {
    fn from(given: api::TunnelProgram) -> Self {
        Self {
            args: given.args,
            env: given.env,
            user: non_empty(given.user),
            working_dir: non_empty(given.working_dir),
            tty: given.tty,
            terminal_size: terminal_size(given.rows, given.columns),
            stdin: given.stdin,
            privileged: given.privileged,
            detached: given.detached,
        }
    }
}

impl From<TunnelEnd> for End {
    fn from(given: TunnelEnd) -> Self {
        match given {
            TunnelEnd::Program(program) => Self::Program(program.into()),
            TunnelEnd::Attach { stdin } => Self::Attach(api::TunnelAttach { stdin }),
            TunnelEnd::Port(port) => Self::Port(port.into()),
            TunnelEnd::CopyOut { path, follow_link } => Self::CopyOut(api::TunnelCopyOut { path, follow_link }),
            TunnelEnd::CopyIn { path, within } => Self::CopyIn(api::TunnelCopyIn { path, within }),
            TunnelEnd::Examination { repair } => Self::Examination(api::TunnelExamination { repair }),
        }
    }
}

impl TunnelEnd {
    /// The tunnel's target; `None` if it is invalid or unknown to this release.
    pub(crate) fn from_target(target: api::TunnelTarget) -> Option<Self> {
        Some(match target.end? {
            End::Program(program) => Self::Program(program.into()),
            End::Attach(api::TunnelAttach { stdin }) => Self::Attach { stdin },
            End::Port(port) => Self::Port(u16::try_from(port).ok().filter(|port| *port > 0)?),
            End::CopyOut(api::TunnelCopyOut { path, follow_link }) => Self::CopyOut { path, follow_link },
            End::CopyIn(api::TunnelCopyIn { path, within }) => Self::CopyIn { path, within },
            End::Examination(api::TunnelExamination { repair }) => Self::Examination { repair },
        })
    }
}
