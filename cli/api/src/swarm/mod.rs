//! Swarm routes: `/swarm`, `/nodes`, `/services`, `/tasks`, `/secrets` and `/configs`.
//!
//! An update names the object version that the client read (optimistic locking). A stale version fails with Docker's "update out of
//! sequence" message and a server error status, which clients recognize.

mod api_versions;
mod cluster;
mod logs;
mod nodes;
mod secrets;
mod services;
mod tasks;

use axum::Router;
use axum::http::StatusCode;
use serde::Deserialize;
use skep_engine::{Error, ErrorKind};

use crate::Node;
use crate::failure::{Failure, Result};

pub(crate) fn routes() -> Router<Node> {
    Router::new()
        .merge(cluster::routes())
        .merge(nodes::routes())
        .merge(services::routes())
        .merge(tasks::routes())
        .merge(secrets::routes())
}

/// The `version` query parameter of an update: the version of the swarm object that the client last read.
#[derive(Debug, Default, Deserialize)]
#[serde(transparent)]
struct ObjectVersionParam(String);

impl ObjectVersionParam {
    fn parse_object_version(&self, object_kind: &str) -> Result<u64> {
        let Self(version_text) = self;
        version_text
            .parse()
            .map_err(|_| Failure::bad_request(format!("invalid {object_kind} version '{version_text}'")))
    }
}

/// Docker's managers return 400 for an operation that the object's state does not allow.
fn conflict_as_bad_request(error: Error) -> Failure {
    match error.kind() {
        ErrorKind::Conflict | ErrorKind::InUse => Failure::from(error).with_status(StatusCode::BAD_REQUEST),
        _ => error.into(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn swarm_object_version_param_must_be_unsigned_integer() {
        assert_eq!(
            ObjectVersionParam("18446744073709551615".to_owned()).parse_object_version("node").unwrap(),
            u64::MAX
        );
        for text in ["", "-1", "latest"] {
            let refused = ObjectVersionParam(text.to_owned()).parse_object_version("node").unwrap_err();
            assert_eq!(refused.message(), format!("invalid node version '{text}'"));
        }
    }
}
