//! Images of skep: references, registries, the content store, and layers ready for overlayfs.
//!
//! ```text
//! reference  what the user typed, normalised          registries, auth   where to ask, and as whom
//!     │                                                   │
//!     └────────────► pull ◄───────────────────────────────┘
//!                     │   registry   bounded, verified, retried HTTP
//!                     │   manifest, platform, config   what an image consists of
//!                     │   policy     whether it may be pulled
//!   load, draft       ▼   stage, unpack   archive → directory, never outside of it
//!       └────────────►│
//!                   store            blobs, layers, names; shared by many processes
//! ```
//!
//! This crate knows nothing of containers, networks or clusters, prints nothing, and starts no program but Docker
//! credential helpers. Everything from a registry is hostile until verified: sizes, digests, names inside archives.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests are programs"))]

mod auth;
mod builder;
mod config;
mod digest;
mod download;
mod environment;
mod export;
mod load;
mod manifest;
mod peer_source;
mod platform;
mod policy;
mod pull;
mod push;
mod reference;
mod registries;
mod registry;
mod save;
mod search;
mod stage;
mod store;
mod unpack;
mod workspace;

pub use auth::{
    AuthError, CredentialFiles, LoginOptions, LoginOutcome, LogoutOutcome, check_login, login, logout, stored_login,
};
pub use builder::Draft;
pub use config::{HistoryEntry, ImageConfig};
pub use digest::{Digest, ImageId};
pub use download::download;
pub use environment::Environment;
pub use export::{ManifestSummary, export_manifest_summary};
pub use load::{IncomingImage, LayoutDirectory, LoadError, Loaded, load, load_stream};
pub use manifest::{LAYERS_MAX, ManifestError};
pub use peer_source::{
    OwnImage, image_platforms, list_local_only_images, open_blob_for_peer, pin_image_to_digest, pin_tag_to_digest,
};
pub use platform::Platform;
pub use policy::{PolicyError, PolicyFiles};
pub use pull::{
    LayerEvent, Neighbour, NoProgress, Progress, PullError, PullOptions, Pulled, Resolved, pull, remote_tags,
    resolve_digest,
};
pub use push::{PushError, Pushed, push};
pub use reference::{Reference, ReferenceError};
pub use registries::{Registries, RegistriesError};
pub use registry::{Credentials, RegistryError, RegistrySettings, SearchResult, Timeouts};
pub use save::{SaveError, SavedImage, save, save_without_layers};
pub use search::search;
pub use store::{
    Image, ImageStore, ImageUser, IndexVersion, Layer, Lease, Removed, StepResult, StoreError, StoredStep,
    overlay_lowers,
};
pub use unpack::{UnpackError, decompress, padded_gzip_decoder, padded_zstd_decoder};
pub use workspace::{HeldImage, Workspace};
