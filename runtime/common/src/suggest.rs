//! "Did you mean" suggestions for mistyped words.

#[allow(deprecated)]
pub use crate::compat::closest;

/// The candidate that `typed` most likely is a misspelling or the beginning of.
pub fn closest_match<'a>(typed: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let typed = typed.to_lowercase().replace('-', "_");
    let limit = (typed.chars().count() / 3).clamp(1, 3);
    let rank = |candidate: &'a str| {
        let spelled = candidate.to_lowercase().replace('-', "_");
        let distance = strsim::osa_distance(&typed, &spelled);
        (distance <= limit || (typed.len() >= 4 && spelled.starts_with(&typed))).then_some((distance, candidate))
    };
    // A word from a file may have any length.
    candidates.into_iter().filter(|_| typed.len() <= 64).filter_map(rank).min().map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typo_suggestions_include_only_close_matches() {
        let candidates = ["environment", "env_file", "service", "ps"];
        for (typed, expected) in [
            ("enviroment", Some("environment")),
            ("Env-File", Some("env_file")),
            ("serv", Some("service")),
            ("sp", Some("ps")),
            ("volume", None),
        ] {
            assert_eq!(closest_match(typed, candidates), expected, "{typed}");
        }
    }
}
