//! Control API for join tokens with an expiry or a use limit, in addition to the two role tokens.

use skep_cluster_api::{
    CreateJoinTokenRequest, CreateJoinTokenResponse, RemoveJoinTokenRequest, RemoveJoinTokenResponse,
};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Cluster, LimitedToken};
use skep_cluster_store::{View, update};
use skep_cluster_transport::pki::{JoinToken, generate_token_secret};
use skep_common::duration;
use tonic::Request;

use super::ControlService;
use crate::ca::is_expired_or_used_up;

/// The maximum number of expiring or limited-use join tokens. They are stored in the cluster object, which every settings change rewrites.
const TOKENS_MAX: usize = 500;

impl ControlService {
    pub(super) async fn create_join_token(
        &self,
        request: Request<CreateJoinTokenRequest>,
    ) -> Result<CreateJoinTokenResponse, Error> {
        let request = request.into_inner();
        let lifetime = request.expires_ns.map(|lifetime| {
            duration::positive_duration(lifetime)
                .ok_or_else(|| Error::bad_argument("invalid lifetime of a join token: it must be positive"))
        });
        let lifetime = lifetime.transpose()?;
        if request.uses == Some(0) || (request.uses.is_none() && lifetime.is_none()) {
            return Err(Error::bad_argument(
                "an additional join token needs a limit: specify a time to live or a number of uses",
            ));
        }
        let now_ns = self.env.clock.now_ns();
        let mut new_token = LimitedToken {
            id: self.env.random.id(),
            role: request.role,
            expires_at_ns: lifetime.map(|lifetime| now_ns.saturating_add(duration::nanoseconds(lifetime))),
            uses_left: request.uses,
            ..LimitedToken::default()
        };
        let secret = generate_token_secret();
        let committed = self.decide_and_commit(|view| {
            let mut cluster = clone_cluster_object(view)?;
            let digest = cluster.root_ca.clone().unwrap_or_default().cert_digest;
            new_token.token = JoinToken { digest, secret: secret.clone() }.to_string();
            cluster.limited_tokens.retain(|token| !is_expired_or_used_up(token, now_ns));
            if cluster.limited_tokens.len() >= TOKENS_MAX {
                return Err(Error::conflict(format!(
                    "the maximum of {TOKENS_MAX} expiring or limited-use join tokens is reached: remove one with \"skep swarm join-token rm\""
                )));
            }
            cluster.limited_tokens.push(new_token.clone());
            Ok((vec![update(cluster)], new_token.id.clone()))
        });
        // If the request is a retry, the committed token ID differs from the one generated here.
        let token_id = committed.await?;
        let committed =
            clone_cluster_object(&self.store.view())?.limited_tokens.into_iter().find(|token| token.id == token_id);
        Ok(CreateJoinTokenResponse { token: Some(committed.unwrap_or(new_token)) })
    }

    pub(super) async fn remove_join_token(
        &self,
        request: Request<RemoveJoinTokenRequest>,
    ) -> Result<RemoveJoinTokenResponse, Error> {
        let token_id_prefix = request.into_inner().id;
        self.decide_and_commit(|view| {
            let mut cluster = clone_cluster_object(view)?;
            let matches_id =
                |token: &LimitedToken| !token_id_prefix.is_empty() && token.id.starts_with(&token_id_prefix);
            match cluster.limited_tokens.iter().filter(|token| matches_id(token)).count() {
                0 => {
                    return Err(Error::not_found(format!(
                        "join token {token_id_prefix} not found: see `skep swarm join-token ls`"
                    )));
                }
                1 => cluster.limited_tokens.retain(|token| !matches_id(token)),
                match_count => {
                    return Err(Error::bad_argument(format!(
                        "join token {token_id_prefix} is ambiguous ({match_count} matches found)"
                    )));
                }
            }
            Ok((vec![update(cluster)], ()))
        })
        .await?;
        Ok(RemoveJoinTokenResponse {})
    }
}

fn clone_cluster_object(view: &View) -> Result<Cluster, Error> {
    view.cluster().map(|cluster| Cluster::clone(cluster)).ok_or_else(|| Error::not_found("cluster not found"))
}
