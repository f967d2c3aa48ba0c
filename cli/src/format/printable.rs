//! Keeps text from images, nodes and servers from controlling the terminal.
//!
//! Table formatting, [`super::output`], the logger and this crate's `eprintln!` all use this module to filter terminal control characters.
//! Individual commands therefore do not need to sanitize their output.

use std::io::{self, Write};

use serde_json::Value;

/// Shadows the standard macro to remove control characters. Use `std::eprint!` to write text unchanged.
macro_rules! eprint {
    ($($argument:tt)*) => { std::eprint!("{}", $crate::format::printable::lines(&format!($($argument)*))) };
}

/// Shadows the standard macro to remove control characters. Use `std::eprintln!` to write text unchanged.
macro_rules! eprintln {
    () => { std::eprintln!() };
    ($($argument:tt)*) => { std::eprintln!("{}", $crate::format::printable::lines(&format!($($argument)*))) };
}

/// Whether the character is a C0 or C1 control, DEL, or one of Unicode's line separators and bidirectional controls.
pub(crate) fn is_control(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces each control character with a space.
pub(crate) fn line(untrusted_text: &str) -> String {
    untrusted_text.replace(is_control, " ")
}

/// Like [`line()`], but keeps tabs and line endings.
pub(crate) fn lines(text: &str) -> String {
    let sanitize = |part: &str| part.replace(|c| is_control(c) && !matches!(c, '\n' | '\t'), " ");
    Vec::from_iter(text.split("\r\n").map(sanitize)).join("\r\n")
}

/// Escapes the control characters that JSON allows in strings. The value stays the same.
pub(crate) fn json(json_text: &str) -> String {
    let mut escaped_json = String::with_capacity(json_text.len());
    for character in json_text.chars() {
        match character > ' ' && is_control(character) {
            true => escaped_json.push_str(&format!("\\u{:04x}", u32::from(character))),
            false => escaped_json.push(character),
        }
    }
    escaped_json
}

/// Sanitizes all strings and keys of a JSON value.
pub(crate) fn value(json_value: &Value, sanitize: fn(&str) -> String) -> Value {
    match json_value {
        Value::String(text) => sanitize(text).into(),
        Value::Array(items) => items.iter().map(|item| value(item, sanitize)).collect(),
        Value::Object(fields) => fields.iter().map(|(key, field)| (sanitize(key), value(field, sanitize))).collect(),
        non_string_scalar => non_string_scalar.clone(),
    }
}

/// Renders a template. On a terminal, only control characters of the template itself remain; a pipe gets the exact data.
pub(crate) fn template<E>(
    data: &Value,
    is_terminal: bool,
    render: impl Fn(&Value) -> Result<String, E>,
) -> Result<String, E> {
    let rendered_output = render(data)?;
    if !is_terminal || lines(&rendered_output) == rendered_output {
        Ok(rendered_output)
    } else {
        render(&value(data, lines))
    }
}

/// Applies [`lines`] to each write, which must consist of whole characters.
pub(crate) struct Writer<W>(pub W);

impl<W: Write> Write for Writer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(lines(&String::from_utf8_lossy(bytes)).as_bytes()).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const TEXT: &str = "é\x1b[2J\u{9b}\u{202e}\x7f\r日\t\r\n";

    #[test]
    fn terminal_output_replaces_control_characters_with_spaces() {
        assert_eq!(line(TEXT), "é [2J    日   ");
        assert_eq!(lines(TEXT), "é [2J    日\t\r\n");
    }

    #[test]
    fn json_output_escapes_control_characters_without_changing_value() {
        let escaped = json(&Value::from(TEXT).to_string());
        assert!(!escaped.contains(is_control));
        assert_eq!(serde_json::from_str::<String>(&escaped).unwrap(), TEXT);
    }

    #[test]
    fn format_template_keeps_colours_and_sanitizes_data_only_for_terminal() {
        let render = |data: &Value| data[0].as_str().map(|text| format!("\x1b[1m{text}")).ok_or(());
        let data = Value::from(["a\x1bb"]);
        assert_eq!(template(&data, true, render).unwrap(), "\x1b[1ma b");
        assert_eq!(template(&data, false, render).unwrap(), "\x1b[1ma\x1bb");
    }
}
