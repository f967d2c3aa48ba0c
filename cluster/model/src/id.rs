//! Identifiers of cluster objects: 25 base-36 characters, as in Docker Swarm.

const ALPHABET: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
const LENGTH: usize = 25;

/// Generates an ID (about 129 bits), calling `next_random` once per character.
pub(crate) fn generate_id(mut next_random: impl FnMut() -> u64) -> String {
    let count = ALPHABET.len() as u64;
    (0..LENGTH)
        .map(|_| usize::try_from(next_random() % count).ok().and_then(|index| ALPHABET.get(index)).copied())
        .map(|character| char::from(character.unwrap_or(b'0')))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{Random, SystemRng};

    #[test]
    fn ids_are_25_base36_characters_and_differ() {
        let (a, b) = (SystemRng.id(), SystemRng.id());
        assert_eq!(a.len(), 25);
        assert!(a.bytes().all(|c| ALPHABET.contains(&c)));
        assert_ne!(a, b);
        let mut next = 0..;
        assert_eq!(generate_id(|| next.next().unwrap()), "0123456789abcdefghijklmno");
    }
}
