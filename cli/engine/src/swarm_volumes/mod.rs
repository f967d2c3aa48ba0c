//! Volumes across the swarm: listing, moves, backups and restores, and backup targets.

mod list;
mod operations;
mod targets;
mod warnings;

pub use list::{NodeVolume, SwarmVolumes};
pub use operations::Operation;
pub use skep_cluster::api::{
    BackupConsistency, BackupPolicy, BackupRetention, BackupSnapshot, BackupTarget, StartOperationRequest,
    VolumeOperationKind,
};
pub use warnings::NodeDeparture;
