//! Derives the IPsec (ESP) keys that encrypt overlay traffic between two nodes.

use std::net::Ipv4Addr;

use ring::hkdf::{HKDF_SHA256, KeyType, Salt};

use crate::NetworkKey;

/// Octets of a key for AES-GCM in ESP: 16 for AES, and 4 of salt (RFC 4106, section 8.1).
pub(crate) const ESP_KEY_LENGTH: usize = 20;

struct EspKeyLength;

impl KeyType for EspKeyLength {
    fn len(&self) -> usize {
        ESP_KEY_LENGTH
    }
}

impl NetworkKey {
    /// Derives the key for one direction between two nodes. Each direction has its own: reusing a counter with the same
    /// key breaks AES-GCM.
    pub fn derive_esp_key(&self, source_ip: Ipv4Addr, destination_ip: Ipv4Addr) -> [u8; ESP_KEY_LENGTH] {
        let mut esp_key = [0; ESP_KEY_LENGTH];
        let secret = Salt::new(HKDF_SHA256, b"skep encrypted overlay").extract(self.secret.as_bytes());
        let (source_ip, destination_ip) = (source_ip.octets(), destination_ip.octets());
        let fill_result =
            secret.expand(&[&source_ip, &destination_ip], EspKeyLength).and_then(|key| key.fill(&mut esp_key));
        debug_assert!(fill_result.is_ok(), "the length is far below what HKDF can give");
        esp_key
    }
}

#[cfg(test)]
mod tests {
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
