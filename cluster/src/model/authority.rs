//! Root CA rotation state: which roots sign and are trusted, and which nodes have caught up.
//!
//! During a rotation the new root already signs, and every node trusts both. The old root is dropped once every node
//! has confirmed that trust and has a certificate from the new one.

use super::{Node, NodeAuthority};
use crate::api::{RootCa, RootRotation};

impl RootCa {
    /// The CA that currently signs certificates.
    pub fn signer(&self) -> &Self {
        self.next().unwrap_or(self)
    }

    /// The CA being rotated to, if any.
    pub fn next(&self) -> Option<&Self> {
        self.rotation.as_ref()?.next.as_deref()
    }

    /// Whether no manager can sign, because the key is external or missing.
    pub(crate) fn has_no_key(&self) -> bool {
        let signer = self.signer();
        signer.key_pem.is_empty() && !signer.cert_pem.is_empty()
    }

    /// The root certificates that every node must trust now (PEM).
    pub(crate) fn trusted_pem(&self) -> Vec<u8> {
        let next = self.next().map(|next| next.cert_pem.as_slice()).unwrap_or_default();
        [&self.cert_pem, next].concat()
    }

    /// The signer and the trusted roots that every node should have now.
    pub fn desired_node_authority(&self) -> NodeAuthority {
        let trusted = [Some(self), self.next()].into_iter().flatten();
        NodeAuthority {
            signer: self.signer().cert_digest.clone(),
            trusted: trusted.map(|root| root.cert_digest.clone()).collect(),
        }
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `desired_node_authority`")]
    pub fn wanted(&self) -> NodeAuthority {
        self.desired_node_authority()
    }

    /// A copy without the secrets that only managers may see.
    pub(crate) fn without_keys(mut self) -> Self {
        self.key_pem.clear();
        if let Some(next) = self.rotation.as_mut().and_then(|rotation| rotation.next.as_mut()) {
            next.key_pem.clear();
            next.join_tokens = None;
        }
        self
    }

    /// A copy with a new root to rotate to, replacing any pending one.
    pub(crate) fn with_next_root(self, next: Self, cross_signed_pem: Vec<u8>) -> Self {
        Self { rotation: Some(Box::new(RootRotation { next: Some(Box::new(next)), cross_signed_pem })), ..self }
    }
}

impl Node {
    /// Whether the node has reported this signer and these trusted roots.
    pub(crate) fn has_reported_authority(&self, wanted: &NodeAuthority) -> bool {
        self.authority.as_ref() == Some(wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn root(name: &str) -> RootCa {
        let bytes = |what: &str| format!("{name} {what}\n").into_bytes();
        RootCa { cert_pem: bytes("certificate"), key_pem: bytes("key"), cert_digest: name.into(), ..RootCa::default() }
    }

    #[test]
    fn the_next_root_signs_while_both_are_trusted() {
        let alone = root("a");
        assert_eq!((alone.signer(), alone.trusted_pem()), (&root("a"), b"a certificate\n".to_vec()));
        let both = alone.clone().with_next_root(root("b"), Vec::new()).with_next_root(root("c"), b"x".to_vec());
        assert_eq!(both.signer(), &root("c"));
        assert_eq!(both.trusted_pem(), b"a certificate\nc certificate\n");
        let wanted = NodeAuthority { signer: "c".into(), trusted: vec!["a".into(), "c".into()] };
        assert_eq!(both.desired_node_authority(), wanted);
        let node = |authority| Node { authority, ..Node::default() };
        assert!(node(Some(wanted.clone())).has_reported_authority(&wanted));
        assert!(
            !node(Some(alone.desired_node_authority())).has_reported_authority(&wanted)
                && !node(None).has_reported_authority(&wanted)
        );
        let told = format!("{:?}", both.without_keys());
        assert!(
            !told.contains(&format!("{:?}", root("c").key_pem)) && !told.contains(&format!("{:?}", root("a").key_pem))
        );
    }
}
