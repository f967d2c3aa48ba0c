//! Swarms in one process: real Raft, real TLS over loopback, real files, and simulated hosts.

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
