//! The swarm's own certificate authority: it admits nodes, signs their certificates and rotates the root.

mod external;
mod rotation;
mod server;
mod token_auth;

pub(crate) use self::token_auth::is_expired_or_used_up;
pub(crate) use external::external_ca_urls;
pub use external::{ExternalCaClient, fill_in_ca_certs, validate_external_ca};
pub use rotation::node_trust_status;
pub(crate) use rotation::{
    ExternalSignatures, RootRotationReconciler, request_external_signatures, requested_root_ca, start_rotation,
};
pub use server::{CaService, generate_root_ca, new_node, self_issue_certificate};
pub(crate) use server::{certificate_blacklist_expiry, longest_certificate_validity};
