//! Doubles for the tests of the swarm's crates: a store without Raft, a leader without followers, and a disk with faults.

pub mod disk;
mod memory;
mod raft;

pub use self::memory::MemoryStore;
pub use self::raft::lone_leader;
