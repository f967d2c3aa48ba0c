//! Validates join tokens and determines the role that they grant.

use skep_cluster_model::{Cluster, LimitedToken, NodeRole};
use skep_cluster_transport::pki::{CaError, JoinToken};

/// The result of validating a join token successfully.
#[derive(Debug, PartialEq)]
pub(super) struct Admission {
    /// The role that the token grants.
    pub role: NodeRole,
    /// The cluster object with the token's remaining uses decremented, if they are limited. Must be committed together
    /// with the node.
    pub spent: Option<Cluster>,
}

/// Finds the swarm's join token that matches `token`. It always compares with all tokens, to avoid a timing side channel.
///
/// # Errors
/// If no token matches, or the matching one is expired or used up.
pub(super) fn validate_join_token(cluster: &Cluster, token: &str, now_ns: i64) -> Result<Admission, CaError> {
    let presented_token = JoinToken::parse(token)?;
    let tokens = cluster.root_ca.as_ref().and_then(|root| root.join_tokens.clone()).unwrap_or_default();
    let (is_worker_token, is_manager_token) = (
        presented_token.equals_in_constant_time(&tokens.worker),
        presented_token.equals_in_constant_time(&tokens.manager),
    );
    let indexed_tokens = cluster.limited_tokens.iter().enumerate();
    let token_index = indexed_tokens.fold(None, |matched_index, (index, limited_token)| {
        if presented_token.equals_in_constant_time(&limited_token.token) { Some(index) } else { matched_index }
    });
    if is_worker_token || is_manager_token {
        let role = if is_manager_token { NodeRole::Manager } else { NodeRole::Worker };
        return Ok(Admission { role, spent: None });
    }
    let index = token_index.ok_or(CaError::Token)?;
    let mut updated_cluster = cluster.clone();
    let limited_token = updated_cluster.limited_tokens.get_mut(index).ok_or(CaError::Token)?;
    if is_expired(limited_token, now_ns) {
        return Err(CaError::TokenExpired);
    }
    let role = limited_token.role();
    let Some(remaining_uses) = &mut limited_token.uses_left else { return Ok(Admission { role, spent: None }) };
    *remaining_uses = remaining_uses.checked_sub(1).ok_or(CaError::TokenUsedUp)?;
    Ok(Admission { role, spent: Some(updated_cluster) })
}

fn is_expired(token: &LimitedToken, now_ns: i64) -> bool {
    token.expires_at_ns.is_some_and(|expiry_ns| expiry_ns <= now_ns)
}

/// Whether the token is expired or used up.
pub(crate) fn is_expired_or_used_up(token: &LimitedToken, now_ns: i64) -> bool {
    is_expired(token, now_ns) || token.uses_left == Some(0)
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{JoinTokens, RootCa};
    use skep_cluster_transport::pki::generate_token_secret;

    use super::*;

    fn token() -> String {
        JoinToken { digest: "0".repeat(50), secret: generate_token_secret() }.to_string()
    }

    #[test]
    fn join_token_grants_its_role_until_expired_or_used_up() {
        let join_tokens = JoinTokens { worker: token(), manager: token() };
        let limited = |expires_at_ns, uses_left, role: NodeRole| LimitedToken {
            token: token(),
            expires_at_ns,
            uses_left,
            role: role.into(),
            ..LimitedToken::default()
        };
        let mut cluster = Cluster {
            root_ca: Some(RootCa { join_tokens: Some(join_tokens.clone()), ..RootCa::default() }),
            limited_tokens: vec![
                limited(Some(10), None, NodeRole::Worker),
                limited(None, Some(2), NodeRole::Manager),
                limited(Some(10), Some(1), NodeRole::Worker),
            ],
            ..Cluster::default()
        };
        let role =
            |cluster: &Cluster, token: &str, now| validate_join_token(cluster, token, now).map(|entry| entry.role);
        assert_eq!(role(&cluster, &join_tokens.worker, 99).unwrap(), NodeRole::Worker);
        assert_eq!(role(&cluster, &join_tokens.manager, 99).unwrap(), NodeRole::Manager);
        assert!(matches!(role(&cluster, &token(), 0), Err(CaError::Token)));
        assert!(matches!(role(&cluster, "", 0), Err(CaError::Token)));

        let [timed, counted, both] = [0, 1, 2].map(|at: usize| cluster.limited_tokens[at].token.clone());
        assert_eq!(
            validate_join_token(&cluster, &timed, 9).unwrap(),
            Admission { role: NodeRole::Worker, spent: None }
        );
        assert!(matches!(role(&cluster, &timed, 10), Err(CaError::TokenExpired)));
        assert!(matches!(role(&cluster, &both, 10), Err(CaError::TokenExpired)));
        for remaining in [1, 0] {
            let admission = validate_join_token(&cluster, &counted, 1 << 60).unwrap();
            assert_eq!(admission.role, NodeRole::Manager);
            cluster = admission.spent.unwrap();
            assert_eq!(cluster.limited_tokens[1].uses_left, Some(remaining));
        }
        assert!(matches!(role(&cluster, &counted, 0), Err(CaError::TokenUsedUp)));
        assert!(
            is_expired_or_used_up(&cluster.limited_tokens[1], 0)
                && !is_expired_or_used_up(&cluster.limited_tokens[0], 9)
        );
    }
}
