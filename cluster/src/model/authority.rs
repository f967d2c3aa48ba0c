//! Root CA rotation: which nodes have caught up.

use super::{Node, NodeAuthority};

impl Node {
    /// Whether the node has reported this signer and these trusted roots.
    pub(crate) fn has_reported_authority(&self, wanted: &NodeAuthority) -> bool {
        self.authority.as_ref() == Some(wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::RootCa;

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
