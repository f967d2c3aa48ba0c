//! Container logs: storing output, forwarding it to remote log drivers, and reading it back.
//!
//! ```text
//! shim ── lines ──→ LogFile                 `json-file`, `local`: written by the shim itself
//!   └──── socket ─→ `skep __log` ─→ LogFile  with `mode=non-blocking`, and what `logs` reads of the others
//!                        └────────→ remote   `syslog`, `journald`, `fluentd`, `gelf`
//! ```
//!
//! The intermediate process may block on a disk or on a remote host; the shim blocks on neither.
//!
//! | what | file |
//! |---|---|
//! | options of `--log-opt`, worked out | `settings`, `options`, `attributes` |
//! | entries as they are written | `entry`, `lines` |
//! | files that rotate | `file` |
//! | reading them, also from the end | `reader`, `part` |
//! | the logs of removed tasks | `archive` |
//! | searching the logs of many tasks | `search` |
//! | other machines and programs | `remote` |

pub(crate) mod archive;
pub(crate) mod attributes;
pub(crate) mod entry;
pub(crate) mod file;
pub(crate) mod lines;
mod options;
mod part;
pub(crate) mod reader;
pub(crate) mod remote;
pub(crate) mod search;
pub(crate) mod settings;
#[cfg(test)]
mod task_tests;

pub(crate) use entry::LogStream;
