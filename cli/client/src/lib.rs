//! Runs skep's swarm commands on a manager over SSH.
