//! Splits a command line into arguments, following shell quoting rules.

/// Splits text into shell words.
///
/// # Errors
/// A quote that is not closed, or a `\` with nothing after it.
pub fn split(text: &str) -> Result<Vec<String>, String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match (quote, character) {
            (Some(open), character) if character == open => quote = None,
            (None, '"' | '\'') => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            (None | Some('"'), '\\') => match characters.next() {
                // Within quotes it is only for what is special there.
                Some(next) if quote.is_some() && !matches!(next, '"' | '\\' | '$' | '`') => {
                    word.get_or_insert_default().extend(['\\', next]);
                }
                Some(next) => word.get_or_insert_default().push(next),
                None => return Err("invalid command line string: it ends in a backslash".to_owned()),
            },
            (None, blank) if blank.is_whitespace() => words.extend(word.take()),
            (_, character) => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    match quote {
        Some(open) => Err(format!("invalid command line string: {open} is not closed")),
        None => Ok(words),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn words_are_as_a_shell_has_them() {
        for (text, words) in [
            ("nc -ll -p 3306", vec!["nc", "-ll", "-p", "3306"]),
            ("sh -c 'a b; c'", vec!["sh", "-c", "a b; c"]),
            (r#"echo "a \" b" c\ d '' "\n""#, vec!["echo", "a \" b", "c d", "", "\\n"]),
            ("  ", vec![]),
        ] {
            assert_eq!(split(text).unwrap(), words, "{text}");
        }
        assert!(split("sh -c 'a").is_err() && split("a \\").is_err());
    }
}
