//! Variable interpolation: `$NAME` and `${NAME…}`, with defaults, alternatives and required variables.

use std::collections::BTreeSet;

use crate::location::{Error, Place, Result, Warning};
use crate::node::{BYTES_MAX, Node, Value};
use crate::{Blank, Environment};

/// Maximum nesting depth of `${…}` expressions.
const DEPTH_MAX: usize = 32;

/// Substitutes values for variable references.
pub(crate) struct Interpolation<'a> {
    environment: &'a Environment,
    /// Variables that are unset and have no default.
    missing: BTreeSet<String>,
    /// Whether errors omit the text being interpolated.
    is_discreet: bool,
    /// The bytes that variables have expanded to so far.
    expanded: usize,
    /// The keys that lead to the current node.
    path: Vec<String>,
    blanks: Vec<Blank>,
}

impl<'a> Interpolation<'a> {
    pub(crate) fn new(environment: &'a Environment) -> Self {
        Self {
            environment,
            missing: BTreeSet::new(),
            is_discreet: false,
            expanded: 0,
            path: Vec::new(),
            blanks: Vec::new(),
        }
    }

    /// Omits the input from errors, for strings that may be passwords.
    pub(crate) fn with_redacted_errors(environment: &'a Environment) -> Self {
        Self { is_discreet: true, ..Self::new(environment) }
    }

    /// Interpolates every string in a document and returns the warnings and the blanks.
    ///
    /// # Errors
    /// A `${` is not followed by a variable name, or a required variable is unset.
    pub(crate) fn interpolate_document(
        environment: &'a Environment,
        document: &mut Node,
    ) -> Result<(Vec<Warning>, Vec<Blank>)> {
        let mut warnings = Vec::new();
        let mut interpolation = Self::new(environment);
        interpolation.interpolate_node(document, &mut warnings)?;
        Ok((warnings, interpolation.blanks))
    }

    fn interpolate_node(&mut self, node: &mut Node, warnings: &mut Vec<Warning>) -> Result<()> {
        match &mut node.value {
            Value::Null => Ok(()),
            Value::List(list) => list.iter_mut().enumerate().try_for_each(|(index, item)| {
                self.interpolate_node(item, warnings).map_err(|error| error.prepend_path_key(&index.to_string()))
            }),
            Value::Map(map) => map.0.iter_mut().try_for_each(|entry| {
                self.path.push(entry.key.clone());
                let result = self.interpolate_node(&mut entry.value, warnings);
                self.path.pop();
                result.map_err(|error| error.prepend_path_key(&entry.key))
            }),
            Value::Text(text) if !text.contains('$') => Ok(()),
            Value::Text(text) => {
                *text = self.interpolate(text).map_err(|message| Error::at(&node.position, message))?;
                if let (Some(variable), Some(section)) = (self.missing.first().cloned(), self.path.get(2).cloned()) {
                    let (file, line) = (node.position.file.to_string(), node.position.line);
                    let key = self.path.last().cloned().unwrap_or_default();
                    self.blanks.push(Blank { variable, text: text.clone(), key, section, file, line });
                }
                warnings.extend(self.take_warnings(&node.position));
                Ok(())
            }
        }
    }

    /// A warning for each unset variable since the last call.
    pub(crate) fn take_warnings(&mut self, position: &Place) -> Vec<Warning> {
        std::mem::take(&mut self.missing).iter().map(|name| unset_variable_warning(position, name)).collect()
    }

    /// Interpolates one string.
    ///
    /// # Errors
    /// A message that describes the invalid expression.
    pub(crate) fn interpolate(&mut self, text: &str) -> Result<String, String> {
        self.interpolate_at_depth(text, 0)
    }

    fn interpolate_at_depth(&mut self, text: &str, depth: usize) -> Result<String, String> {
        let redact_input = self.is_discreet;
        let invalid_syntax_error = || {
            let quoted_input = if redact_input { String::new() } else { format!(": {text:?}") };
            format!("invalid interpolation format{quoted_input}. You may need to escape any $ with another $")
        };
        if depth > DEPTH_MAX {
            return Err(invalid_syntax_error());
        }
        let (mut out, mut rest) = (String::new(), text);
        while let Some((literal_text, remaining_text)) = rest.split_once('$') {
            let previous_len = out.len();
            out.push_str(literal_text);
            if let Some(remaining_text) = remaining_text.strip_prefix('$') {
                out.push('$');
                rest = remaining_text;
            } else if let Some(expression) = remaining_text.strip_prefix('{') {
                let closing_brace = find_closing_brace(expression).ok_or_else(invalid_syntax_error)?;
                let (expression, remaining_text) = expression.split_at(closing_brace);
                out.push_str(&self.expand_braced_variable(expression, depth)?.ok_or_else(invalid_syntax_error)?);
                rest = remaining_text.strip_prefix('}').unwrap_or(remaining_text);
            } else {
                let (name, remaining_text) = remaining_text.split_at(variable_name_length(remaining_text));
                // Before any other character, `$` is literal: `$(date)`, `^word$`.
                out.push_str(&if name.is_empty() { "$".to_owned() } else { self.lookup_variable(name) });
                rest = remaining_text;
            }
            self.expanded += out.len() - previous_len;
            if self.expanded > BYTES_MAX {
                return Err(format!("variables expand to more than {} MiB", BYTES_MAX >> 20));
            }
        }
        out.push_str(rest);
        Ok(out)
    }

    /// Expands the contents of `${…}`: a name and an optional operator. `None` if the syntax is invalid.
    fn expand_braced_variable(&mut self, expression: &str, depth: usize) -> Result<Option<String>, String> {
        let (name, after_name) = expression.split_at(variable_name_length(expression));
        if name.is_empty() {
            return Ok(None);
        }
        if after_name.is_empty() {
            return Ok(Some(self.lookup_variable(name)));
        }
        let (treats_empty_as_unset, operation) = match after_name.strip_prefix(':') {
            Some(operation) => (true, operation),
            None => (false, after_name),
        };
        let value = self.environment.get(name).filter(|value| !treats_empty_as_unset || !value.is_empty()).cloned();
        let mut characters = operation.chars();
        let operator = characters.next();
        let operand = characters.as_str();
        Ok(Some(match (operator, value) {
            (Some('-' | '?'), Some(value)) => value,
            (Some('-'), None) | (Some('+'), Some(_)) => self.interpolate_at_depth(operand, depth + 1)?,
            (Some('+'), None) => String::new(),
            (Some('?'), None) => {
                let operand = self.interpolate_at_depth(operand, depth + 1)?;
                return Err(format!("required variable {name} is missing a value: {operand}"));
            }
            _ => return Ok(None),
        }))
    }

    fn lookup_variable(&mut self, name: &str) -> String {
        match self.environment.get(name) {
            Some(value) => value.clone(),
            None => {
                self.missing.insert(name.to_owned());
                String::new()
            }
        }
    }
}

fn unset_variable_warning(position: &Place, name: &str) -> Warning {
    let message = format!("The {name:?} variable is not set. Defaulting to a blank string.");
    Warning { place: Some(position.clone()), message }
}

/// The length of the variable name at the start of a string.
fn variable_name_length(text: &str) -> usize {
    if text.starts_with(|first_char: char| first_char.is_ascii_digit()) {
        return 0;
    }
    text.find(|character: char| !character.is_ascii_alphanumeric() && character != '_').unwrap_or(text.len())
}

/// Finds the `}` that matches the brace opened before `text`. Braces that belong to no variable count only if balanced.
fn find_closing_brace(text: &str) -> Option<usize> {
    let find_brace = |count_literal_braces: bool| {
        let (mut depth, mut previous_char) = (0, ' ');
        for (index, character) in text.char_indices() {
            match character {
                '{' if count_literal_braces || previous_char == '$' => depth += 1,
                '}' if depth == 0 => return Some(index),
                '}' => depth -= 1,
                _ => {}
            }
            previous_char = character;
        }
        None
    };
    find_brace(true).or_else(|| find_brace(false))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn expand(text: &str) -> Result<String, String> {
        let environment = [("A", "1"), ("EMPTY", "")].map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        Interpolation::new(&environment).interpolate(text)
    }

    #[test]
    fn interpolation_handles_defaults_alternatives_and_required_variables() {
        for (text, expected) in [
            ("$A-${A}", "1-1"),
            ("$$A $${A}", "$A ${A}"),
            ("[$NONE]", "[]"),
            ("${NONE:-x}${NONE-y}${EMPTY:-z}${EMPTY-w}", "xyz"),
            ("${A:+set}${EMPTY:+set}${EMPTY+there}${NONE+no}", "setthere"),
            ("${NONE:-${OTHER:-${A}}}", "1"),
            ("${A:?must}", "1"),
            ("${NONE:-a:b}", "a:b"),
            ("$(date) $1 $? 100$", "$(date) $1 $? 100$"),
            ("${A:-{a}} ${NONE:-{a}}", "1 {a}"),
            ("${NONE:-{} ${A}", "{ 1"),
        ] {
            assert_eq!(expand(text).unwrap(), expected, "{text}");
        }
        let required = "required variable NONE is missing a value: say 1";
        assert_eq!(expand("${NONE:?say $A}").unwrap_err(), required);
        for text in ["${}", "${A", "${1}", "${A!x}"] {
            assert!(expand(text).unwrap_err().contains("escape any $"), "{text}");
        }
        assert!(expand(&"${B:-".repeat(1000)).is_err());
    }
}
