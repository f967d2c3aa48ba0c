//! The container runtime of one host: creates, starts, supervises, attaches to and removes containers.
//!
//! ```text
//! cli, swarm executor ──→ Runtime ── create ─→ files below ROOT and RUN_ROOT
//!                            │                        ▲
//!                            ├── start ─→ shim ───────┘ state.json, log
//!                            │              │ └─ kernel: namespaces, mounts, cgroups, pre-exec setup
//!                            └── stop, attach, wait … ─→ shim.sock
//! ```
//!
//! There is no daemon: every method of [`Runtime`] works on the state on disk, under locks, and talks to the one shim
//! of the container. See [`Roots`] for the directory layout, and `lifecycle::recovery` for crash recovery.
//!
//! What `cli` and its engine use is exported at this level, in [`config`], in [`state`] and in [`rootless`]. [`kernel`]
//! is public for callers that want a container without records or shim, such as its own tests.
//!
//! Invariants:
//! - **One writer for each file**, and no file is edited in place.
//! - **A container recorded as running has a live shim.** If the shim is dead, the next command that reads the container repairs it.
//! - **A process that touches a container has one thread.**

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests are programs"))]

pub mod asynchronous;
pub mod cdi;
mod copy;
mod docker_paths;
mod error;
mod error_chain;
mod events;
mod files;
mod follow;
pub mod kernel;
mod launch;
mod lifecycle;
mod logs;
mod migrate;
pub mod oci;
mod previous_release;
mod records;
mod reexec;
pub mod rootless;
mod runtime;
mod shim;
mod shim_log;
mod shim_releases;
mod streams;
mod watch;

pub use copy::{Change, ChangeKind, Owner, PathStatus, Placement, archive_pipe, pack_host_path, unpack_to_host_path};
pub use error::{Error, Result};
pub use events::{Event, EventReader, Journal, Subject};
pub use follow::{Follow, Read};
pub use lifecycle::create::Created;
pub use lifecycle::remove::RemoveOptions;
pub use lifecycle::start::StartOptions;
pub use lifecycle::stop::{StopOptions, Update};
pub use lifecycle::volumes::freeze::FrozenVolume;
pub use lifecycle::volumes::owned::ImageVolume;
pub use lifecycle::volumes::priority::lower_thread_priority;
pub use logs::archive::{ArchivedService, LogArchive, LogArchiveLimits, LogOwner, LogSweeper};
pub use logs::attributes::log_attributes;
pub use logs::entry::{LogEntry, LogStream};
pub use logs::lines::LineJoiner;
pub use logs::reader::{LogOptions, LogRead, LogReader};
pub use logs::search::{LogFilter, LogPattern, LogQuery, LogSink};
pub use logs::settings::LOG_DRIVERS;
pub use records::details::{ContainerDetails, ContainerFiles};
pub use records::docker_settings::is_plain_runtime;
pub use records::list::ContainerSummary;
pub use records::name_generator::generate_name;
pub use records::roots::Roots;
pub use records::volumes::identity::StoredIdentity;
pub use records::volumes::locks::VolumeGuard;
pub use records::volumes::operation::{OperationEnd, VolumeOperation};
pub use records::volumes::staging::StagingVolume;
pub use records::volumes::users::VolumeUser;
pub use records::volumes::{Volume, Volumes};
pub use records::{config, state};
pub use reexec::{EngineHelper, dispatch, dispatch_hidden_commands, register_engine_helpers};
pub use runtime::Runtime;
pub use streams::attach::Attach;
pub use streams::codec::{Input, Output, OutputDecoder};
pub use streams::early_attach::{Ahead, Awaited};
pub use streams::exec::ExecOptions;
pub use streams::session::{FarEnd, Peer, Session};
pub use streams::stats::{InterfaceTraffic, StatsSample, TopRow, Traffic, UsageSample};
