//! Root CA rotation state: which roots sign and are trusted.
//!
//! During a rotation the new root already signs, and every node trusts both. The old root is dropped once every node
//! has confirmed that trust and has a certificate from the new one.

use crate::{NodeAuthority, RootCa, RootRotation};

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
    pub fn has_no_key(&self) -> bool {
        let signer = self.signer();
        signer.key_pem.is_empty() && !signer.cert_pem.is_empty()
    }

    /// The root certificates that every node must trust now (PEM).
    pub fn trusted_pem(&self) -> Vec<u8> {
        let next_root = self.next().map(|next_root| next_root.cert_pem.as_slice()).unwrap_or_default();
        [&self.cert_pem, next_root].concat()
    }

    /// The signer and the trusted roots that every node should have now.
    pub fn desired_node_authority(&self) -> NodeAuthority {
        let trusted_roots = [Some(self), self.next()].into_iter().flatten();
        NodeAuthority {
            signer: self.signer().cert_digest.clone(),
            trusted: trusted_roots.map(|root| root.cert_digest.clone()).collect(),
        }
    }

    /// A copy without the secrets that only managers may see.
    pub fn without_keys(mut self) -> Self {
        self.key_pem.clear();
        if let Some(next_root) = self.rotation.as_mut().and_then(|rotation| rotation.next.as_mut()) {
            next_root.key_pem.clear();
            next_root.join_tokens = None;
        }
        self
    }

    /// Returns this root CA with a pending rotation to `next_root`. Any rotation that was already pending is replaced.
    pub fn with_next_root(self, next_root: Self, cross_signed_pem: Vec<u8>) -> Self {
        Self { rotation: Some(Box::new(RootRotation { next: Some(Box::new(next_root)), cross_signed_pem })), ..self }
    }
}
