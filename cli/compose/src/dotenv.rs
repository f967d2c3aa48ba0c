//! Parses `.env` and `env_file` files. They hold passwords, so an error names the line and never quotes a value.

use std::sync::Arc;

use crate::interpolate::Interpolation;
use crate::location::{Error, Place, Result, Warning};
use crate::node::TreeSize;
use crate::{Environment, text};

const INVALID_LINE: &str = "the line is not in NAME=VALUE format";

/// Refuses a file with CR line endings, because it would be read as one variable.
fn check_line_endings(file: &str, text: &str) -> Result<()> {
    if !text.contains('\n') && text.trim_end().contains('\r') {
        let first_line = Place { file: Arc::from(file), line: 1 };
        return Err(Error::at(&first_line, "the file has CR line endings: save it with LF or CRLF"));
    }
    Ok(())
}

/// Adds the variables of a file to `file_variables`, which holds those of earlier files. Values may refer to `environment`, or else to
/// `file_variables`. A name alone has the value that it has in `environment`.
///
/// # Errors
/// A line is not a variable definition.
pub(crate) fn parse_env_file(
    file: &str,
    text: &str,
    environment: &Environment,
    file_variables: &mut Environment,
    warnings: &mut Vec<Warning>,
) -> Result<()> {
    let mut visible_variables = file_variables.clone();
    visible_variables.extend(environment.clone());
    check_line_endings(file, text)?;
    let (mut position, mut size) = (Place { file: Arc::from(file), line: 1 }, TreeSize::default());
    let (mut rest, mut previous_statement) = (text, text);
    while let Some(statement) = skip_to_next_statement(&mut rest) {
        position.line += previous_statement[..previous_statement.len() - statement.len()].matches('\n').count();
        previous_statement = statement;
        let mut interpolation = Interpolation::with_redacted_errors(&visible_variables);
        let (name, value) = parse_variable_assignment(statement, &mut rest, &mut interpolation)
            .map_err(|reason| Error::at(&position, reason))?;
        // The warning omits the variable's name, because text after a `$` may be part of a password.
        if !interpolation.take_warnings(&position).is_empty() {
            let message = format!(
                "the value of {name} refers to a variable that is not set, which becomes a blank string. For a literal $, write $$ \
                 or put the value in single quotes."
            );
            warnings.push(Warning { place: Some(position.clone()), message });
        }
        if let Some(value) = value.or_else(|| environment.get(&name).cloned()) {
            text::reject_undecodable_text(&value).map_err(|reason| Error::at(&position, reason))?;
            size.add_within_limits(TreeSize { values: 1, bytes: value.len(), depth: 0 }, &position)?;
            if !environment.contains_key(&name) {
                visible_variables.insert(name.clone(), value.clone());
            }
            file_variables.insert(name, value);
        }
    }
    Ok(())
}

/// The variables of a file whose values are taken as they are (`format: raw`), as docker's `--env-file` does.
///
/// # Errors
/// A line is not a variable definition.
pub(crate) fn parse_raw_env_file(file: &str, text: &str, environment: &Environment) -> Result<Environment> {
    check_line_endings(file, text)?;
    let mut variables = Environment::new();
    for (index, line) in text.lines().map(str::trim_start).enumerate() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, value) = line.split_once('=').map_or((line, None), |(name, value)| (name, Some(value.to_owned())));
        let position = Place { file: Arc::from(file), line: index + 1 };
        text::reject_undecodable_text(line).map_err(|message| Error::at(&position, message))?;
        if name.is_empty() || name.contains(char::is_whitespace) {
            return Err(Error::at(&position, INVALID_LINE));
        }
        if let Some(value) = value.or_else(|| environment.get(name).cloned()) {
            variables.insert(name.to_owned(), value);
        }
    }
    Ok(variables)
}

/// Skips whitespace and comments, and returns the input from the next statement on.
fn skip_to_next_statement<'a>(rest: &mut &'a str) -> Option<&'a str> {
    loop {
        *rest = rest.trim_start();
        match rest.strip_prefix('#') {
            Some(comment) => *rest = comment.split_once('\n').map_or("", |(_, after)| after),
            None => return (!rest.is_empty()).then_some(*rest),
        }
    }
}

fn parse_variable_assignment<'a>(
    statement: &'a str,
    rest: &mut &'a str,
    interpolation: &mut Interpolation<'_>,
) -> Result<(String, Option<String>), String> {
    let (line, remaining_input) = statement.split_once('\n').unwrap_or((statement, ""));
    let line = line.trim_end_matches('\r');
    let name_end = line.find(['=', ':']).unwrap_or(line.len());
    let name = line[..name_end].trim();
    let name = name.strip_prefix("export ").map_or(name, str::trim_start);
    text::reject_undecodable_text(name)?;
    let is_name_char = |character: char| character.is_alphanumeric() || "_.-[]".contains(character);
    if name.is_empty() || !name.chars().all(is_name_char) {
        return Err(INVALID_LINE.to_owned());
    }
    if name_end == line.len() {
        *rest = remaining_input;
        return Ok((name.to_owned(), None));
    }
    let value = statement[name_end + 1..].trim_start_matches([' ', '\t']);
    let (value, remaining_input) = match value.chars().next() {
        Some(quote @ ('"' | '\'')) => {
            let (quoted_text, remaining_input) = split_at_closing_quote(&value[1..], quote)
                .ok_or_else(|| format!("the value of {name} has a quote that is not closed"))?;
            if remaining_input.starts_with(|next_char: char| !next_char.is_whitespace() && next_char != '#') {
                return Err(format!(
                    "the value of {name} goes on after its closing quote: write \\{quote} for a quote within it"
                ));
            }
            (
                if quote == '"' { interpolation.interpolate(&unescape(&quoted_text))? } else { quoted_text },
                remaining_input,
            )
        }
        _ => {
            let (value, remaining_input) = value.split_once('\n').unwrap_or((value, ""));
            let value = value.split(" #").next().unwrap_or_default().trim_end();
            (interpolation.interpolate(value)?, remaining_input)
        }
    };
    *rest = remaining_input;
    Ok((name.to_owned(), Some(value)))
}

/// Splits into the quoted text, in which `\` escapes a quote, and the remainder.
fn split_at_closing_quote(text: &str, quote: char) -> Option<(String, &str)> {
    let (mut quoted_text, mut is_escaped) = (String::new(), false);
    for (index, character) in text.char_indices() {
        match character {
            '\\' if !is_escaped => {
                is_escaped = true;
                continue;
            }
            _ if character == quote && !is_escaped => return Some((quoted_text, &text[index + 1..])),
            _ if character != quote && is_escaped => quoted_text.push('\\'),
            _ => {}
        }
        quoted_text.push(character);
        is_escaped = false;
    }
    None
}

fn unescape(text: &str) -> String {
    let mut unescaped_text = String::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match (character, characters.clone().next()) {
            ('\\', Some(escaped_char @ ('n' | 'r' | 't' | '\\' | '$'))) => {
                characters.next();
                unescaped_text.push_str(match escaped_char {
                    'n' => "\n",
                    'r' => "\r",
                    't' => "\t",
                    '$' => "$$",
                    _ => "\\",
                });
            }
            _ => unescaped_text.push(character),
        }
    }
    unescaped_text
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn read(file: &str, text: &str, environment: &Environment) -> Result<Environment> {
        let mut found = Environment::new();
        super::parse_env_file(file, text, environment, &mut found, &mut Vec::new()).map(|()| found)
    }

    #[test]
    fn env_file_parsing_matches_docker_compose() {
        let environment = Environment::from([("HOME".to_owned(), "/root".to_owned())]);
        let text = "# a comment\nA=1 # one\nexport B = 'x $A'\nC=\"$A\\n\\$A\"\n\nHOME\nNONE\nD=a#b\nE=\"two\nlines\" # more\nF: yaml\nG=";
        let found = read("app.env", text, &environment).unwrap();
        let expected = [
            ("A", "1"),
            ("B", "x $A"),
            ("C", "1\n$A"),
            ("D", "a#b"),
            ("E", "two\nlines"),
            ("F", "yaml"),
            ("G", ""),
            ("HOME", "/root"),
        ];
        let found: Vec<_> = found.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        assert_eq!(found, expected);
        let error = read("app.env", "A=1\n\nthis is none\n", &environment).unwrap_err().to_string();
        assert!(error.starts_with("app.env:3: "), "{error}");
        assert!(read("app.env", "A='", &environment).is_err());
        let raw = parse_raw_env_file("app.env", "  A='$B' # c\n#no\nHOME\nNONE\n", &environment).unwrap();
        let expected = [("A", "'$B' # c"), ("HOME", "/root")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(raw, Environment::from(expected));
        let error = parse_raw_env_file("app.env", "A=1\nthis is none\n", &environment).unwrap_err().to_string();
        assert!(error.starts_with("app.env:2: "), "{error}");
    }

    #[test]
    fn env_file_errors_do_not_leak_values() {
        let environment = Environment::new();
        for text in ["A='hunter2", "A hunter2", "A B=hunter2", "A=hunter2${", "A=${B:-hunter2${}}"] {
            let error = read("app.env", text, &environment).unwrap_err().to_string();
            assert!(error.starts_with("app.env:1: ") && !error.contains("hunter2"), "{error}");
        }
        let error = parse_raw_env_file("app.env", "A =hunter2", &environment).unwrap_err().to_string();
        assert!(!error.contains("hunter2"), "{error}");
    }
}
