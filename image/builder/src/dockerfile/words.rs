//! Docker's rules for the quotes, escapes and variables in the words of an instruction.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::str::Chars;

use regex::Regex;

/// The maximum nesting depth of variables and quotes.
const NESTED_MAX: usize = 32;
/// The maximum length of a word's variables together. Without it, each line of a Dockerfile could double a value.
const EXPANDED_BYTES_MAX: usize = 1 << 20;

/// The variables that an instruction sees, and the Dockerfile's escape character.
#[derive(Debug, Clone)]
pub(crate) struct Scope {
    pub variables: BTreeMap<String, String>,
    pub escape: char,
}

impl Default for Scope {
    fn default() -> Self {
        Self { variables: BTreeMap::new(), escape: '\\' }
    }
}

impl Scope {
    /// A scope with an image's environment, whose entries are `NAME=VALUE`.
    pub(crate) fn with_environment(self, environment: &[String]) -> Self {
        let pairs = environment.iter().map(|variable| variable.split_once('=').unwrap_or((variable, "")));
        Self { variables: pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(), ..self }
    }

    /// Splits at whitespace outside quotes, and keeps quotes and escapes.
    pub(crate) fn split(&self, text: &str) -> Vec<String> {
        let mut words = vec![String::new()];
        let (mut quote, mut is_escaped) = (None, false);
        for character in text.chars() {
            if character.is_whitespace() && quote.is_none() && !is_escaped {
                words.push(String::new());
                continue;
            }
            match (quote, character) {
                _ if is_escaped => {}
                (None, '"' | '\'') => quote = Some(character),
                (Some(open_quote), _) if open_quote == character => quote = None,
                _ => {}
            }
            is_escaped = character == self.escape && !is_escaped && quote != Some('\'');
            if let Some(word) = words.last_mut() {
                word.push(character);
            }
        }
        words.retain(|word| !word.is_empty());
        words
    }

    /// Removes quotes and escapes, and expands variables. The error is Docker's message.
    pub(crate) fn expand(&self, word: &str) -> Result<String, String> {
        Reader::new(self, word, self.escape, true).read_until(None, false)
    }

    /// Like [`Self::expand`], for a here-document, in which quotes are ordinary characters.
    pub(crate) fn expand_document(&self, text: &str) -> Result<String, String> {
        Reader::new(self, text, '\\', false).read_until(None, false)
    }
}

struct Reader<'a> {
    scope: &'a Scope,
    characters: Peekable<Chars<'a>>,
    escape: char,
    has_quotes: bool,
    depth: usize,
    expanded_bytes: usize,
}

impl<'a> Reader<'a> {
    fn new(scope: &'a Scope, text: &'a str, escape: char, has_quotes: bool) -> Self {
        Self { scope, characters: text.chars().peekable(), escape, has_quotes, depth: 0, expanded_bytes: 0 }
    }

    /// Expands the text up to `end`, or all of it. A pattern keeps its escapes.
    fn read_until(&mut self, end: Option<char>, is_pattern: bool) -> Result<String, String> {
        self.depth += 1;
        if self.depth > NESTED_MAX {
            return Err("syntax error: variables are nested too deeply".to_owned());
        }
        let mut text = String::new();
        loop {
            match (self.characters.next(), end) {
                (character, _) if character == end => break,
                (None, Some('"')) => return Err(unclosed_quote("double")),
                (None, end) => return Err(format!("syntax error: missing '{}'", end.unwrap_or_default())),
                (Some('$'), _) => text.push_str(&self.read_variable()?),
                (Some(escape), Some('"')) if escape == self.escape => {
                    text.push(self.characters.next_if(|next| ['"', '$', escape].contains(next)).unwrap_or(escape));
                }
                (Some(character), Some('"')) => text.push(character),
                (Some('"'), _) if self.has_quotes => text.push_str(&self.read_until(Some('"'), false)?),
                (Some('\''), _) if self.has_quotes => {
                    text.extend(std::iter::from_fn(|| self.characters.next_if(|next| *next != '\'')));
                    self.characters.next().ok_or_else(|| unclosed_quote("single"))?;
                }
                (Some(escape), _) if escape == self.escape => {
                    text.extend(is_pattern.then_some('\\').into_iter().chain(self.characters.next()));
                }
                (Some(character), _) => text.push(character),
            }
        }
        self.depth -= 1;
        Ok(text)
    }

    /// Expands the text after a `$`: `NAME`, `{NAME}`, or a form with a modifier such as `{NAME:-DEFAULT}`.
    fn read_variable(&mut self) -> Result<String, String> {
        let has_braces = self.characters.next_if_eq(&'{').is_some();
        let name = self.read_name();
        let value = self.scope.variables.get(&name).cloned();
        let expanded = match (has_braces, name.is_empty()) {
            (false, true) => "$".to_owned(),
            (false, false) => value.unwrap_or_default(),
            (true, true) => return Err("syntax error: bad substitution".to_owned()),
            (true, false) => self.apply_modifier(&name, value)?,
        };
        self.expanded_bytes += expanded.len();
        if self.expanded_bytes > EXPANDED_BYTES_MAX {
            return Err("the variables of this instruction expand to more than 1 MiB".to_owned());
        }
        Ok(expanded)
    }

    /// As in a shell, a number and each of the special parameters is a name too.
    fn read_name(&mut self) -> String {
        if let Some(special) = self.characters.next_if(|next| "@*#?-$!".contains(*next)) {
            return special.to_string();
        }
        let is_number = self.characters.peek().is_some_and(char::is_ascii_digit);
        let is_part =
            |next: &char| if is_number { next.is_ascii_digit() } else { next.is_alphanumeric() || *next == '_' };
        std::iter::from_fn(|| self.characters.next_if(is_part)).collect()
    }

    fn apply_modifier(&mut self, name: &str, value: Option<String>) -> Result<String, String> {
        // With a colon, as in `${NAME:-DEFAULT}`, an empty variable counts as unset.
        let has_colon = self.characters.next_if_eq(&':').is_some();
        let value = value.filter(|value| !has_colon || !value.is_empty());
        match self.characters.next().ok_or("syntax error: missing '}'")? {
            '}' if !has_colon => Ok(value.unwrap_or_default()),
            '-' => self.read_until(Some('}'), false).map(|default| value.unwrap_or(default)),
            '+' => self.read_until(Some('}'), false).map(|other| value.map(|_| other).unwrap_or_default()),
            '?' => {
                let message = Some(self.read_until(Some('}'), false)?).filter(|message| !message.is_empty());
                value.ok_or_else(|| format!("{name}: {}", message.as_deref().unwrap_or("is not allowed to be unset")))
            }
            operator @ ('#' | '%' | '/') if !has_colon => self.edit_value(&value.unwrap_or_default(), operator),
            other => Err(format!("unsupported modifier ({}{other}) in substitution", if has_colon { ":" } else { "" })),
        }
    }

    /// Evaluates `${NAME#PATTERN}`, `${NAME%PATTERN}` or `${NAME/PATTERN/REPLACEMENT}`. A doubled operator takes the longest match, or
    /// all matches.
    fn edit_value(&mut self, value: &str, operator: char) -> Result<String, String> {
        let is_doubled = self.characters.next_if_eq(&operator).is_some();
        let glob = self.read_until(Some(if operator == '/' { '/' } else { '}' }), true)?;
        let pattern = glob_to_regex(&glob, is_doubled || operator == '/');
        let (expression, replacement) = match operator {
            '#' => (format!("^{pattern}"), String::new()),
            '%' => (format!("^(.*{}){pattern}$", if is_doubled { "?" } else { "" }), "$1".to_owned()),
            _ => (pattern, self.read_until(Some('}'), false)?.replace('$', "$$")),
        };
        if is_doubled && value.len().saturating_mul(replacement.len()) > 64 * EXPANDED_BYTES_MAX {
            return Err("the replacement in this variable is too long".to_owned());
        }
        let expression = Regex::new(&expression).map_err(|error| error.to_string())?;
        Ok(expression.replacen(value, usize::from(!is_doubled), replacement).into_owned())
    }
}

fn glob_to_regex(glob: &str, is_greedy: bool) -> String {
    let (mut expression, mut characters) = (String::new(), glob.chars());
    while let Some(character) = characters.next() {
        match character {
            '*' => expression.push_str(if is_greedy { ".*" } else { ".*?" }),
            '?' => expression.push('.'),
            '\\' => expression.push_str(&regex::escape(&characters.next().unwrap_or('\\').to_string())),
            _ => expression.push_str(&regex::escape(&character.to_string())),
        }
    }
    expression
}

fn unclosed_quote(kind: &str) -> String {
    format!("unexpected end of statement while looking for matching {kind}-quote")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope() -> Scope {
        Scope::default().with_environment(&["V=a.b.c".to_owned(), "P=x/y".to_owned(), "EMPTY=".to_owned()])
    }

    #[test]
    fn variable_modifiers_trim_and_replace_by_pattern() {
        let word = r"${V#*.} ${V##*.} ${V%.*} ${V%%.*} ${V/./-} ${V//./-} ${V#x} ${V%?} ${V:?unset} ${P/\//_}${NONE%x}";
        assert_eq!(scope().expand(word).as_deref(), Ok("b.c c a.b a a-b.c a-b-c a.b.c a.b. a.b.c x_y"));
    }

    #[test]
    fn colon_makes_an_empty_variable_count_as_unset() {
        let word = "${EMPTY-a},${EMPTY:-b},${EMPTY+c},${EMPTY:+d},${NONE-\"}\"}";
        assert_eq!(scope().expand(word).as_deref(), Ok(",b,c,,}"));
    }

    #[test]
    fn heredoc_keeps_its_quotes() {
        assert_eq!(scope().expand_document("'$V' \"\\$V\" $1x").as_deref(), Ok("'a.b.c' \"$V\" x"));
    }

    #[test]
    fn backtick_as_escape_leaves_backslashes_alone() {
        assert_eq!(Scope { escape: '`', ..scope() }.expand(r"a\b`$V").as_deref(), Ok(r"a\b$V"));
    }
}
