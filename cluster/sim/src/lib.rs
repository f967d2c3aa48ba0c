//! Simulated swarms, for tests and for `make sim`: the real reconcilers, control API and worker steps, with simulated
//! hosts and a manual clock; and [`managers`], which run Raft and have no workers.

mod large;
mod machine;
pub mod managers;
mod specs;
mod world;

pub use large::{Large, Traffic};
pub use machine::{Container, Fate, Machine};
pub use specs::{image, on_network, published, replicated, scale};
pub(crate) use world::SECOND;
pub use world::World;

#[cfg(test)]
mod addresses;
#[cfg(test)]
mod admission;
#[cfg(test)]
mod alerts;
#[cfg(test)]
mod canary;
#[cfg(test)]
mod clocks;
#[cfg(test)]
mod crashes;
#[cfg(test)]
mod cron;
#[cfg(test)]
mod data_rules;
#[cfg(test)]
mod disks;
#[cfg(test)]
mod drains;
#[cfg(test)]
mod faults;
#[cfg(test)]
mod heartbeats;
#[cfg(test)]
mod inventory;
#[cfg(test)]
mod jobs;
#[cfg(test)]
mod lineage;
#[cfg(test)]
mod live;
#[cfg(test)]
mod moves;
#[cfg(test)]
mod order;
#[cfg(test)]
mod placement;
#[cfg(test)]
mod platform;
#[cfg(test)]
mod previous_release;
#[cfg(test)]
mod programs;
#[cfg(test)]
mod protection;
#[cfg(test)]
mod release_stages;
#[cfg(test)]
mod releases;
#[cfg(test)]
mod routes;
#[cfg(test)]
mod services;
#[cfg(test)]
mod single;
#[cfg(test)]
mod together;
#[cfg(test)]
mod tunnels;
#[cfg(test)]
mod update;
#[cfg(test)]
mod volume_identity;
#[cfg(test)]
mod volume_operations;
#[cfg(test)]
mod volumes;
