//! Generates names for unnamed containers: an adjective, an underscore and a noun about bees and hives.

const ADJECTIVES: [&str; 40] = [
    "amber", "bold", "brave", "bright", "brisk", "busy", "calm", "clever", "cosy", "daring", "deft", "eager", "fair",
    "gentle", "golden", "happy", "hardy", "honest", "humble", "jolly", "keen", "kind", "lively", "loyal", "lucid",
    "mellow", "merry", "mighty", "nimble", "noble", "patient", "plucky", "proud", "quick", "quiet", "sunny", "sweet",
    "tidy", "warm", "wise",
];
const NOUNS: [&str; 40] = [
    "acacia", "alder", "apiary", "aster", "beeline", "blossom", "borage", "bumble", "carder", "clover", "colony",
    "comb", "dancer", "drone", "flower", "forager", "gorse", "hazel", "heather", "hive", "honey", "humming", "keeper",
    "lavender", "linden", "mason", "meadow", "mead", "nectar", "orchard", "pollen", "propolis", "queen", "scout",
    "skep", "swarm", "thyme", "wax", "willow", "worker",
];

/// Generates a random name; after a few attempts, with a number appended.
pub fn generate_name(attempt: usize) -> String {
    let random_bytes: [u8; 2] = rand::random();
    let adjective = ADJECTIVES[usize::from(random_bytes[0]) % ADJECTIVES.len()];
    let noun = NOUNS[usize::from(random_bytes[1]) % NOUNS.len()];
    match attempt {
        0..3 => format!("{adjective}_{noun}"),
        _ => format!("{adjective}_{noun}{}", rand::random::<u16>()),
    }
}
