//! Volumes across the swarm: listing, moves, backups and restores, and backup targets.

mod health;
mod list;
mod operations;
mod recovery;
mod snapshots;
mod targets;
mod warnings;

pub use skep_cluster_api::{
    BackupConsistency, BackupPolicy, BackupRetention, BackupTarget, CatalogEntry, CheckReport, ListCatalogResponse,
    OperationDetails, RestoreItem, SnapshotRemoval, StartCheckRequest, StartOperationRequest, StartRestoreRequest,
    StartRestoreResponse, StartVerificationRequest, VolumeOperationKind,
};

pub use list::{IdentifiedVolume, NodeVolume, SwarmVolumes};
pub use operations::{Operation, Outcome};
pub use snapshots::SnapshotSummary;
