//! "Did you mean" suggestions for mistyped words.

/// The candidate of which `input` is most likely a misspelling or a prefix.
pub fn closest_match<'a>(input: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let input = input.to_lowercase().replace('-', "_");
    let limit = (input.chars().count() / 3).clamp(1, 3);
    let rank_candidate = |candidate: &'a str| {
        let normalized_candidate = candidate.to_lowercase().replace('-', "_");
        let distance = strsim::osa_distance(&input, &normalized_candidate);
        (distance <= limit || (input.len() >= 4 && normalized_candidate.starts_with(&input)))
            .then_some((distance, candidate))
    };
    // Skip long input, because a word read from a file may have any length.
    candidates
        .into_iter()
        .filter(|_| input.len() <= 64)
        .filter_map(rank_candidate)
        .min()
        .map(|(_, candidate)| candidate)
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
