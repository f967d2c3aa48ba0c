//! Join tokens with an expiry time or a use count, in addition to the worker and manager tokens that every swarm has.

use skep_cluster_api::{CreateJoinTokenRequest, LimitedToken, NodeRole, RemoveJoinTokenRequest};

use super::JoinInfo;
use crate::client::{Role, Swarm};
use crate::error::Result;
use crate::time::{rfc3339, timestamp};

/// The validity limits of a join token.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TokenLimits {
    /// The time until expiry, in nanoseconds.
    pub expires_ns: Option<i64>,
    /// The maximum number of nodes that may join with the token.
    pub uses: Option<u32>,
}

/// A join token with limits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    /// The token's ID.
    pub id: String,
    /// The role of nodes that join with this token.
    pub role: Role,
    /// The join token.
    pub token: String,
    /// The expiry time in RFC 3339; `None` if the token does not expire.
    pub expires_at: Option<String>,
    /// The remaining number of uses; `None` means unlimited.
    pub uses_left: Option<u32>,
}

impl From<&LimitedToken> for Token {
    fn from(token: &LimitedToken) -> Self {
        Self {
            id: token.id.clone(),
            role: if token.role() == NodeRole::Manager { Role::Manager } else { Role::Worker },
            token: token.token.clone(),
            expires_at: token.expires_at_ns.map(|expires_ns| rfc3339(timestamp(expires_ns))),
            uses_left: token.uses_left,
        }
    }
}

impl Swarm {
    /// Creates a limited token and returns it with a manager's address. Other tokens stay valid.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] if `limits` sets no limit, [`crate::ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn create_limited_token(&self, role: Role, limits: TokenLimits) -> Result<JoinInfo> {
        let role = if role == Role::Manager { NodeRole::Manager } else { NodeRole::Worker };
        let request = CreateJoinTokenRequest { role: role.into(), expires_ns: limits.expires_ns, uses: limits.uses };
        let created_token = self.client().create_join_token(request).await?.token.unwrap_or_default();
        Ok(JoinInfo { token: created_token.token, address: self.own_manager_address().await? })
    }

    /// Lists the join tokens that have an expiry time or a use count, oldest first.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn limited_tokens(&self) -> Result<Vec<Token>> {
        Ok(self.fetch_cluster_object().await?.limited_tokens.iter().map(Token::from).collect())
    }

    /// Revokes a limited token, by its id or an id prefix.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if no token matches, [`crate::ErrorKind::BadArgument`] for an ambiguous prefix,
    /// [`crate::ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn remove_limited_token(&self, id: &str) -> Result<()> {
        self.client().remove_join_token(RemoveJoinTokenRequest { id: id.to_owned() }).await?;
        Ok(())
    }
}
