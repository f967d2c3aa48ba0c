//! One line of comma-separated values, as `--mount`, `--publish` and `--network` take them.

pub(crate) use skep_engine::filters::parse_go_bool;

/// The fields of one line; `"` quotes a field that holds commas, `""` is a quote within it.
pub(crate) fn split_csv_fields(line: &str) -> Result<Vec<String>, String> {
    let mut fields = Vec::new();
    let mut field = String::new();
    let mut in_quotes = false;
    let mut characters = line.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '"' if in_quotes && characters.peek() == Some(&'"') => {
                characters.next();
                field.push('"');
            }
            '"' if in_quotes => in_quotes = false,
            '"' if field.is_empty() => in_quotes = true,
            '"' => return Err("parse error: bare \" in non-quoted field".to_owned()),
            ',' if !in_quotes => fields.push(std::mem::take(&mut field)),
            literal_char => field.push(literal_char),
        }
    }
    if in_quotes {
        return Err("parse error: extraneous or missing \" in quoted-field".to_owned());
    }
    fields.push(field);
    Ok(fields)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn quoted_csv_fields_may_contain_commas() {
        assert_eq!(split_csv_fields("a,\"b,c\"\"d\",").unwrap(), ["a", "b,c\"d", ""]);
        assert!(split_csv_fields("a,\"b").is_err());
        assert!(split_csv_fields("a\"b").is_err());
    }
}
