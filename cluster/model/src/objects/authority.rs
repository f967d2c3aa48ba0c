//! Root CA rotation: which nodes have caught up.

use super::{Node, NodeAuthority};

impl Node {
    /// Whether the node has reported the certificate signer and trusted roots in `desired`.
    pub fn has_reported_authority(&self, desired: &NodeAuthority) -> bool {
        self.authority.as_ref() == Some(desired)
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::RootCa;

    use super::*;

    fn root(name: &str) -> RootCa {
        let bytes = |kind: &str| format!("{name} {kind}\n").into_bytes();
        RootCa { cert_pem: bytes("certificate"), key_pem: bytes("key"), cert_digest: name.into(), ..RootCa::default() }
    }

    #[test]
    fn ca_rotation_signs_with_new_root_and_trusts_both() {
        let single = root("a");
        assert_eq!((single.signer(), single.trusted_pem()), (&root("a"), b"a certificate\n".to_vec()));
        let both = single.clone().with_next_root(root("b"), Vec::new()).with_next_root(root("c"), b"x".to_vec());
        assert_eq!(both.signer(), &root("c"));
        assert_eq!(both.trusted_pem(), b"a certificate\nc certificate\n");
        let desired = NodeAuthority { signer: "c".into(), trusted: vec!["a".into(), "c".into()] };
        assert_eq!(both.desired_node_authority(), desired);
        let node = |authority| Node { authority, ..Node::default() };
        assert!(node(Some(desired.clone())).has_reported_authority(&desired));
        assert!(
            !node(Some(single.desired_node_authority())).has_reported_authority(&desired)
                && !node(None).has_reported_authority(&desired)
        );
        let redacted = format!("{:?}", both.without_keys());
        assert!(
            !redacted.contains(&format!("{:?}", root("c").key_pem))
                && !redacted.contains(&format!("{:?}", root("a").key_pem))
        );
    }
}
