//! Swarms in one process: real raft, real TLS over loopback, real files, and machines without a kernel.

mod expiry;
mod external;
mod formats;
mod lab;
mod lock;
mod noise;
mod recovery;
mod refusals;
mod rotation;
mod secrets;
mod single;
mod spans;
mod three;
