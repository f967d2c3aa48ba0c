//! The swarm's protobuf messages and gRPC services, and the methods of those messages.
//!
//! `skep-cluster` re-exports this crate as `api`. It is a separate crate so that an edit in `skep-cluster` does not recompile the generated
//! code.

mod authority;
mod certificate;
mod codec;
mod container;
mod network_key;
mod proxy;
mod redact;
mod spliced;
mod stored;
mod volume;

#[allow(missing_docs, clippy::all, clippy::pedantic, rustdoc::all)]
mod generated {
    use crate::SplicedAssignments;

    tonic::include_proto!("skep.v1");
}

pub use generated::*;
pub use spliced::{EncodedChanges, SplicedAssignments};
pub use volume::{OperationPurpose, matches_volume_pattern};
