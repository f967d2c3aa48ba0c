//! Parses YAML text into document trees, resolving anchors and merge keys (`<<`).

use std::collections::BTreeMap;
use std::sync::Arc;

use saphyr_parser::{Event, Parser, ScalarStyle, Span, StrInput, Tag};

use crate::location::{Error, Place, Result};
use crate::node::{Entry, Map, MergeMark, Node, TreeSize, Value};
use crate::text;

/// Maximum nesting depth of values.
const DEPTH_MAX: usize = 64;

/// The total number of bytes to parse while repairing indentation: the file is parsed again after each repair.
const REREAD_MAX: usize = 16 << 20;

/// The indentation that is added to repair an under-indented line inside brackets or quotes.
const INDENT: &str = "                ";

/// The YAML merge key, which copies the entries of another mapping into the mapping that contains it.
const MERGE: &str = "<<";

/// Parses the YAML documents of a file.
///
/// # Errors
/// The file is not valid YAML, or exceeds the size limits.
pub(crate) fn parse_documents(file: &Arc<str>, text: &str) -> Result<Vec<Node>> {
    let text = repair_indentation(text);
    let mut reader =
        YamlReader { parser: Parser::new_from_str(&text), file, anchors: BTreeMap::new(), size: TreeSize::default() };
    reader.read_documents().map_err(|error| {
        // Text copied from a web page may be indented with no-break spaces.
        match text.lines().position(|line| line.trim_start_matches(' ').starts_with('\u{a0}')) {
            Some(line_index) => {
                let message = "yaml: the line is indented with no-break spaces (U+00A0): replace them by spaces";
                Error::at(&Place { file: Arc::clone(file), line: line_index + 1 }, message)
            }
            None => error,
        }
    })
}

/// Repairs syntax that Go's parser accepts and YAML 1.2 does not: inserts a space before a comment, or quotes around a lone `-` in
/// brackets.
fn repair_syntax(text: &str, parser_error: &str, line: usize, column: usize) -> Option<String> {
    let line_start: usize = text.split_inclusive('\n').take(line).map(str::len).sum();
    let (before_error, from_error) = text.split_at(line_start + text[line_start..].char_indices().nth(column)?.0);
    if parser_error.starts_with("comments must be separated") && from_error.starts_with('#') {
        return Some(format!("{before_error} {from_error}"));
    }
    let from_error = from_error.strip_prefix('-').filter(|from_error| from_error.starts_with([',', ']', '}']))?;
    Some(format!("{before_error}'-'{from_error}"))
}

/// Adds the indentation that YAML requires inside brackets and quotes. It has no meaning there, and Docker does not
/// require it.
fn repair_indentation(text: &str) -> String {
    let mut text = text.to_owned();
    // The parser also treats a lone carriage return as a line break, so its line numbers would not match ours.
    if text.split('\r').skip(1).any(|rest| !rest.starts_with('\n')) {
        return text;
    }
    let mut bytes_parsed = 0;
    while bytes_parsed + text.len() <= REREAD_MAX {
        bytes_parsed += text.len();
        let Some(error) = Parser::new_from_str(&text).find_map(|event| event.err()) else { break };
        let (line, column) = (error.marker().line().saturating_sub(1), error.marker().col());
        if let Some(repaired_text) = repair_syntax(&text, error.info(), line, column) {
            text = repaired_text;
            continue;
        }
        let lines = text.split_inclusive('\n');
        let underindented_lines = match error.info() {
            "invalid indentation" | "invalid indentation in flow construct" => line..=line,
            "invalid indentation in quoted scalar" => {
                let rest = lines.clone().skip(line).flat_map(str::chars).skip(column);
                let Some(newline_count) = count_newlines_in_quotes(rest) else { break };
                line + 1..=line + newline_count
            }
            _ => break,
        };
        let indent_for = |index: usize| if underindented_lines.contains(&index) { INDENT } else { "" };
        let indented_text: String = lines.enumerate().flat_map(|(index, line)| [indent_for(index), line]).collect();
        if indented_text.len() == text.len() {
            break;
        }
        text = indented_text;
    }
    text
}

/// The number of newlines between the first quote and its closing quote, if there is one.
fn count_newlines_in_quotes(text: impl Iterator<Item = char>) -> Option<usize> {
    let mut text = text.peekable();
    let (quote, mut newline_count) = (text.next()?, 0);
    loop {
        match (quote, text.next()?) {
            (_, '\n') => newline_count += 1,
            ('"', '\\') => _ = text.next_if(|next| *next != '\n'),
            ('\'', '\'') if text.next_if_eq(&quote).is_some() => {}
            (_, other) if other == quote => return Some(newline_count),
            _ => {}
        }
    }
}

struct YamlReader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    file: &'a Arc<str>,
    anchors: BTreeMap<usize, Node>,
    size: TreeSize,
}

impl<'a> YamlReader<'a> {
    /// Reads all documents of the file. Empty documents, such as the one after a final `---`, are left out.
    fn read_documents(&mut self) -> Result<Vec<Node>> {
        let mut documents = Vec::new();
        loop {
            match self.next_event()?.0 {
                Event::StreamEnd => return Ok(documents),
                Event::DocumentStart(_) => {
                    documents.extend(Some(self.read_node(0)?).filter(|it| it.value != Value::Null))
                }
                _ => {}
            }
        }
    }

    fn next_event(&mut self) -> Result<(Event<'a>, Place)> {
        match self.parser.next_event() {
            Some(Ok((event, span))) => Ok((event, self.position_of_span(span))),
            Some(Err(error)) => {
                let position = Place { file: Arc::clone(self.file), line: error.marker().line() };
                Err(Error::at(&position, format!("yaml: {}", error.info())))
            }
            None => Ok((Event::StreamEnd, Place { file: Arc::clone(self.file), line: 0 })),
        }
    }

    fn position_of_span(&self, span: Span) -> Place {
        Place { file: Arc::clone(self.file), line: span.start.line() }
    }

    fn read_node(&mut self, depth: usize) -> Result<Node> {
        let (event, position) = self.next_event()?;
        self.node_from_event(event, position, depth)
    }

    fn node_from_event(&mut self, event: Event<'a>, position: Place, depth: usize) -> Result<Node> {
        let scalar_len = match &event {
            Event::Scalar(text, ..) => text::reject_undecodable_text(text)
                .map(|()| text.len())
                .map_err(|message| Error::at(&position, message))?,
            _ => 0,
        };
        self.count_against_size_limits(TreeSize { values: 1, bytes: scalar_len, depth }, &position)?;
        let (anchor, tag, value) = match event {
            Event::Alias(anchor) => return self.resolve_alias(anchor, depth, &position),
            Event::Scalar(text, style, anchor, tag) => {
                let has_str_tag = tag.as_deref().is_some_and(|tag| tag.is_yaml_core_schema() && tag.suffix == "str");
                let literal = read_literal(&text).filter(|_| style == ScalarStyle::Plain && !has_str_tag);
                let value = literal.unwrap_or_else(|| Value::Text(text.into_owned()));
                (anchor, tag, value)
            }
            Event::SequenceStart(anchor, tag) => (anchor, tag, Value::List(self.read_list(depth + 1)?)),
            Event::MappingStart(anchor, tag) => (anchor, tag, Value::Map(self.read_map(depth + 1)?)),
            _ => return Err(Error::at(&position, "yaml: a value is missing")),
        };
        let node = Node { mark: merge_mark_of_tag(tag.as_deref()), ..Node::new(&position, value) };
        if anchor > 0 {
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    fn resolve_alias(&mut self, anchor: usize, depth: usize, position: &Place) -> Result<Node> {
        let Some(anchor_size) = self.anchors.get(&anchor).map(Node::tree_size) else {
            return Err(Error::at(position, "yaml: an alias refers to a node that contains it"));
        };
        self.count_against_size_limits(TreeSize { depth: depth + anchor_size.depth, ..anchor_size }, position)?;
        Ok(self.anchors.get(&anchor).cloned().unwrap_or_default())
    }

    /// Adds `added_size` to the running total, and fails if the depth or size limit is exceeded.
    fn count_against_size_limits(&mut self, added_size: TreeSize, position: &Place) -> Result<()> {
        if added_size.depth > DEPTH_MAX {
            return Err(Error::at(position, format!("values are nested more than {DEPTH_MAX} deep")));
        }
        self.size.add_within_limits(added_size, position)
    }

    fn read_list(&mut self, depth: usize) -> Result<Vec<Node>> {
        let mut item_nodes = Vec::new();
        loop {
            match self.next_event()? {
                (Event::SequenceEnd, _) => return Ok(item_nodes),
                (event, position) => item_nodes.push(self.node_from_event(event, position, depth)?),
            }
        }
    }

    fn read_map(&mut self, depth: usize) -> Result<Map> {
        let (mut map, mut merge_sources, mut line_by_key) = (Map::default(), Vec::new(), BTreeMap::new());
        let mapping_id = self.size.values;
        loop {
            let (key, position) = match self.next_event()? {
                (Event::MappingEnd, _) => break,
                // A key is read as text, even if the same literal would be null or a boolean as a value.
                (Event::Scalar(key, _, 0, _), position) if read_literal(&key).is_some() => (key.into_owned(), position),
                (event, position) => match self.node_from_event(event, position.clone(), depth)?.value {
                    Value::Text(key) => (key, position),
                    _ => return Err(Error::at(&position, "yaml: a key must be text, not a list or a mapping")),
                },
            };
            let value = self.read_node(depth)?;
            if key == MERGE {
                merge_sources.push(value);
                continue;
            }
            if let Some(line) = line_by_key.insert(key.clone(), position.line) {
                let message = format!("mapping key {key:?} already defined at line {line}");
                return Err(Error::at(&position, message));
            }
            map.0.push(Entry { key, position, value, mapping_id });
        }
        merge_sources.into_iter().try_for_each(|value| apply_merge_key(&mut map, value))?;
        Ok(map)
    }
}

/// Adds the entries of a merge key; the map's own entries take precedence.
fn apply_merge_key(map: &mut Map, source: Node) -> Result<()> {
    match source.value {
        Value::Map(source_map) => {
            for entry in source_map.0 {
                if map.entry(&entry.key).is_none() {
                    map.0.push(entry);
                }
            }
            Ok(())
        }
        Value::List(list) => list.into_iter().try_for_each(|item| apply_merge_key(map, item)),
        _ => Err(source.type_error("a mapping, or a list of them")),
    }
}

/// The value of an unquoted null or boolean, as Docker Compose reads it. A number stays as it is written, because Compose would change
/// the version `1.10` and the password `0123`.
fn read_literal(text: &str) -> Option<Value> {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Some(Value::Null),
        "True" | "TRUE" | "False" | "FALSE" => Some(Value::Text(text.to_ascii_lowercase())),
        _ => None,
    }
}

fn merge_mark_of_tag(tag: Option<&Tag>) -> MergeMark {
    match tag.map(|tag| (tag.handle.as_str(), tag.suffix.as_str())) {
        Some(("!", "reset")) => MergeMark::Reset,
        Some(("!", "override")) => MergeMark::Override,
        _ => MergeMark::None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yaml_indentation_repair_is_bounded() {
        let indents = |comment: &str| {
            let text = format!("a:\n  b: \"x\ny\"\n  c: \"x\ny\"\n#{comment}\n");
            (repair_indentation(&text).len() - text.len()) / INDENT.len()
        };
        assert_eq!(indents(""), 2);
        assert_eq!(indents(&"x".repeat(REREAD_MAX / 2)), 1, "so much is read only once");
        assert_eq!(indents("\r#"), 0, "the parser counts other lines");
    }
}
