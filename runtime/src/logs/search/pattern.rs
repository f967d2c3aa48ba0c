//! A `--grep` pattern, and a looser form of it that finds candidates in a log file without parsing it. Pure.

use regex::bytes::{Regex, RegexBuilder};
use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, ClassBytes, ClassBytesRange, ClassUnicode, ClassUnicodeRange, Hir, HirKind};

use crate::error::{Error, Result};

const PATTERN_BYTES_MAX: usize = 4096;
/// The memory that a compiled pattern may take.
const COMPILED_BYTES_MAX: usize = 4 << 20;
/// The characters that the JSON format escapes.
const ESCAPED: [(u8, u8); 3] = [(0, 0x1f), (b'"', b'"'), (b'\\', b'\\')];
/// A regex that matches the JSON escape sequence of any character in `ESCAPED`.
const ESCAPE: &str = r#"\\(?:["\\bfrt]|u00[0-9a-f]{2})"#;

/// A regular expression for log lines.
#[derive(Debug, Clone)]
pub struct LogPattern {
    exact: Regex,
    /// A looser prefilter regex for the raw log file. It matches within every stored entry whose text `exact` matches, and never matches a
    /// newline. `None` if it is too large to compile.
    pub(super) stored: Option<Regex>,
}

impl LogPattern {
    /// Compiles a pattern in the syntax of the `regex` crate.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if it is malformed or too large.
    pub fn new(pattern: &str, ignore_case: bool) -> Result<Self> {
        let pattern_error = |cause: String| Error::InvalidConfig(format!("invalid search pattern: {cause}"));
        if pattern.len() > PATTERN_BYTES_MAX || pattern.contains('\n') {
            return Err(pattern_error(format!("it must be one line of at most {PATTERN_BYTES_MAX} bytes")));
        }
        let compile = |text: &str, ignore_case| {
            RegexBuilder::new(text).case_insensitive(ignore_case).size_limit(COMPILED_BYTES_MAX).build()
        };
        let exact_regex = compile(pattern, ignore_case).map_err(|error| {
            pattern_error(format!("{error}\nCorrect it, or search for plain text with --fixed-strings"))
        })?;
        let syntax_tree = ParserBuilder::new().utf8(false).case_insensitive(ignore_case).build().parse(pattern);
        Ok(Self {
            exact: exact_regex,
            stored: syntax_tree.ok().and_then(|syntax_tree| compile(&stored_form(&syntax_tree), false).ok()),
        })
    }

    /// Whether the pattern matches a line, not counting the line's LF or CRLF.
    pub fn is_match(&self, line: &[u8]) -> bool {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        self.exact.is_match(line.strip_suffix(b"\r").unwrap_or(line))
    }
}

/// Builds a looser pattern for matching the raw log file. It drops anchors and word boundaries, and lets each character match its
/// JSON-escaped form too.
fn stored_form(pattern: &Hir) -> String {
    let join_parts = |parts: &[Hir], separator| parts.iter().map(stored_form).collect::<Vec<_>>().join(separator);
    match pattern.kind() {
        HirKind::Empty | HirKind::Look(_) => String::new(),
        HirKind::Literal(literal) => literal.0.iter().copied().map(stored_byte).collect(),
        HirKind::Class(class) => stored_class(class.clone()),
        HirKind::Repetition(repetition) => {
            let max = repetition.max.map(|max| max.to_string()).unwrap_or_default();
            format!("(?:{}){{{},{max}}}", stored_form(&repetition.sub), repetition.min)
        }
        HirKind::Capture(group) => stored_form(&group.sub),
        HirKind::Concat(parts) => join_parts(parts, ""),
        HirKind::Alternation(parts) => format!("(?:{})", join_parts(parts, "|")),
    }
}

fn stored_byte(byte: u8) -> String {
    match byte {
        b'"' | b'\\' => format!(r"\\?\x{byte:02x}"),
        _ => stored_class(Class::Bytes(ClassBytes::new([ClassBytesRange::new(byte, byte)]))),
    }
}

fn stored_class(mut char_class: Class) -> String {
    let overlaps_escaped = |start: u32, range_end: u32| {
        ESCAPED
            .iter()
            .any(|escaped_range| start <= u32::from(escaped_range.1) && range_end >= u32::from(escaped_range.0))
    };
    let matches_escaped_chars = match &mut char_class {
        Class::Unicode(char_class) => {
            char_class.difference(&ClassUnicode::new([ClassUnicodeRange::new('\n', '\n')]));
            char_class.iter().any(|range| overlaps_escaped(range.start().into(), range.end().into()))
        }
        Class::Bytes(char_class) => {
            char_class.difference(&ClassBytes::new([ClassBytesRange::new(b'\n', b'\n')]));
            char_class.iter().any(|range| overlaps_escaped(range.start().into(), range.end().into()))
        }
    };
    let char_class = Hir::class(char_class);
    if matches_escaped_chars { format!("(?:{char_class}|{ESCAPE})") } else { char_class.to_string() }
}
