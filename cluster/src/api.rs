//! The protobuf types and services. Their documentation is in `proto/`.

pub use skep_cluster_api::*;

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn esp_key_is_distinct_per_node_pair_and_direction() {
        let nodes = [Ipv4Addr::new(10, 0, 0, 1), Ipv4Addr::new(10, 0, 0, 2), Ipv4Addr::new(10, 0, 0, 3)];
        let key = |secret: &str| NetworkKey { secret: secret.to_owned(), ..NetworkKey::default() };
        let mut seen = std::collections::BTreeSet::new();
        for secret in ["a", "b"] {
            for (from, to) in nodes.iter().flat_map(|from| nodes.iter().map(move |to| (*from, *to))) {
                assert!(seen.insert(key(secret).derive_esp_key(from, to)));
                assert_eq!(key(secret).derive_esp_key(from, to), key(secret).derive_esp_key(from, to));
            }
        }
    }
}
