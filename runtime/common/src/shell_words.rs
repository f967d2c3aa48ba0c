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
            (Some(open_quote), character) if character == open_quote => quote = None,
            (None, '"' | '\'') => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            (None | Some('"'), '\\') => match characters.next() {
                // Inside double quotes, a backslash escapes only the characters that are special there.
                Some(escaped_char) if quote.is_some() && !matches!(escaped_char, '"' | '\\' | '$' | '`') => {
                    word.get_or_insert_default().extend(['\\', escaped_char]);
                }
                Some(escaped_char) => word.get_or_insert_default().push(escaped_char),
                None => return Err("invalid command line string: it ends in a backslash".to_owned()),
            },
            (None, blank) if blank.is_whitespace() => words.extend(word.take()),
            (_, character) => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    match quote {
        Some(open_quote) => Err(format!("invalid command line string: {open_quote} is not closed")),
        None => Ok(words),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn command_line_is_split_by_shell_quoting_rules() {
        for (text, expected) in [
            ("nc -ll -p 3306", vec!["nc", "-ll", "-p", "3306"]),
            ("sh -c 'a b; c'", vec!["sh", "-c", "a b; c"]),
            (r#"echo "a \" b" c\ d '' "\n""#, vec!["echo", "a \" b", "c d", "", "\\n"]),
            ("  ", vec![]),
        ] {
            assert_eq!(split(text).unwrap(), expected, "{text}");
        }
        assert!(split("sh -c 'a").is_err() && split("a \\").is_err());
    }
}
