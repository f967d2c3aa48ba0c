//! Prints the output of `ls` and `inspect` commands as a table, JSON or a `--format` template.

use std::io::IsTerminal;

use anyhow::{Result, anyhow};
use serde_json::Value;
use skep_engine::template::{self, Data};

use super::{printable, table};

/// A column of a list: its header and the field that fills it.
pub(crate) type Column = (&'static str, &'static str);

/// A row field that the default table shows but templates cannot access.
const TABLE_ONLY: &str = "IDAndSelf";

/// A list: columns shown by default, and rows as JSON objects of strings.
pub(crate) struct List<'a> {
    /// The columns of the default table.
    pub columns: &'a [Column],
    /// Headers of fields that are not among the default columns, for `table` templates.
    pub extra_columns: &'a [Column],
    /// One JSON value for each listed object.
    pub rows: Vec<Value>,
}

impl List<'_> {
    /// Prints the list. With `-q`, prints only the field `id_field`.
    pub(crate) fn print(&self, format: Option<&str>, id_field: Option<&str>) -> Result<()> {
        let text = match (id_field, non_empty_format(format)) {
            (Some(id_column), None) => {
                self.rows.iter().map(|row| format!("{}\n", printable::line(&field_as_text(row, id_column)))).collect()
            }
            (_, None | Some("table")) => self.render_default_table(),
            (_, Some("json")) => self
                .sorted_rows()
                .map(|row| printable::json(&format!("{}\n", strip_template_method_field(row))))
                .collect(),
            (_, Some(format)) => match format.strip_prefix("table") {
                Some(table_template)
                    if table_template.starts_with([' ', '\t']) || table_template.starts_with("\\t") =>
                {
                    self.render_template_as_table(table_template.trim_start())?
                }
                _ => self.render_with_template(format)?,
            },
        };
        print_verbatim(&text)
    }

    fn render_default_table(&self) -> String {
        let header = self.columns.iter().map(|(title, _)| (*title).to_owned()).collect();
        let table_rows =
            self.rows.iter().map(|row| self.columns.iter().map(|(_, field)| field_as_text(row, field)).collect());
        table::format_aligned_rows(&std::iter::once(header).chain(table_rows).collect::<Vec<_>>())
    }

    /// The rows with their fields sorted alphabetically. Inspect output keeps its own order.
    fn sorted_rows(&self) -> impl Iterator<Item = Value> {
        self.rows.iter().cloned().map(|mut row| {
            row.sort_all_objects();
            if let Some(fields) = row.as_object_mut() {
                fields.shift_remove(TABLE_ONLY);
            }
            row
        })
    }

    fn render_with_template(&self, format: &str) -> Result<String> {
        let template = template::compile(format, Data::Row).map_err(|error| anyhow!(error))?;
        let mut rendered_output = String::new();
        for row in self.sorted_rows() {
            rendered_output
                .push_str(&render_for_stdout(&row, |row| template.render_row(row)).map_err(|error| anyhow!(error))?);
            rendered_output.push('\n');
        }
        Ok(rendered_output)
    }

    fn render_template_as_table(&self, format: &str) -> Result<String> {
        let template = template::compile(format, Data::Headers).map_err(|error| anyhow!(error))?;
        let headers: serde_json::Map<String, Value> = self
            .columns
            .iter()
            .chain(self.extra_columns)
            .map(|(title, field)| ((*field).to_owned(), Value::String((*title).to_owned())))
            .collect();
        let header = template.render_headers(&Value::Object(headers)).map_err(|error| anyhow!(error))?;
        let rows = self.rows.iter().map(|row| printable::value(row, printable::line)).collect();
        let body = List { rows, ..*self }.render_with_template(format)?;
        Ok(table::align_tab_separated(&format!("{header}\n{body}")))
    }
}

/// The `--format` value, treating an empty one as unset.
pub(crate) fn non_empty_format(format: Option<&str>) -> Option<&str> {
    format.filter(|format| !format.is_empty())
}

/// Clears the screen before a live table is redrawn, unless `--format` is given, as in Docker.
pub(crate) fn clear_for_redraw(format: Option<&str>) -> Result<()> {
    if non_empty_format(format).is_none() { print_verbatim("\x1b[H\x1b[2J") } else { Ok(()) }
}

/// Removes the internal `Label` field from an output row. That field exists only so that `--format` templates can call `{{.Label "key"}}`.
pub(crate) fn strip_template_method_field(mut row: Value) -> Value {
    if let Some(fields) = row.as_object_mut() {
        fields.shift_remove(template::METHOD);
    }
    row
}

fn field_as_text(row: &Value, field: &str) -> String {
    match row.get(field) {
        Some(Value::String(text)) => text.clone(),
        Some(Value::Null) | None => String::new(),
        Some(other) => other.to_string(),
    }
}

/// Prints `inspect` output as a JSON array, or with a template as one line for each object.
pub(crate) fn print_inspect_output(objects: &[Value], format: Option<&str>) -> Result<()> {
    match non_empty_format(format) {
        None => print_json(to_indented_json(&Value::Array(objects.to_vec()))?),
        Some("json") => print_json(Value::Array(objects.to_vec())),
        Some(format) => {
            let template = template::compile(format, Data::Object).map_err(|error| anyhow!(error))?;
            let mut rendered_output = String::new();
            for object in objects {
                rendered_output.push_str(
                    &render_for_stdout(object, |object| template.render(object)).map_err(|error| anyhow!(error))?,
                );
                rendered_output.push('\n');
            }
            print_verbatim(&rendered_output)
        }
    }
}

/// Renders a template as [`printable::template`] does, for the standard output.
pub(crate) fn render_for_stdout<E>(data: &Value, render: impl Fn(&Value) -> Result<String, E>) -> Result<String, E> {
    printable::template(data, std::io::stdout().is_terminal(), render)
}

/// Prints a single object; as JSON, it is not wrapped in an array.
pub(crate) fn print_single_object(object: Value, format: &str) -> Result<()> {
    if format == "json" { print_json(object) } else { print_inspect_output(&[object], Some(format)) }
}

/// Formats JSON with four-space indentation, as Docker does.
pub(crate) fn to_indented_json(value: &Value) -> Result<String> {
    let mut bytes = Vec::new();
    let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    let mut serializer = serde_json::Serializer::with_formatter(&mut bytes, formatter);
    serde::Serialize::serialize(value, &mut serializer)?;
    Ok(String::from_utf8(bytes)?)
}

/// Writes text to stdout, without control characters; a closed pipe is not an error.
pub(crate) fn print(text: &str) -> Result<()> {
    print_verbatim(&printable::lines(text))
}

/// Prints encoded JSON and a line end.
pub(crate) fn print_json(json_text: impl std::fmt::Display) -> Result<()> {
    print_verbatim(&printable::json(&format!("{json_text}\n")))
}

/// As [`print()`], but keeps control characters. Use it for a document that must stay exact, or for sanitized text to which escape
/// sequences were added.
pub(crate) fn print_verbatim(text: &str) -> Result<()> {
    use std::io::Write;
    match std::io::stdout().lock().write_all(text.as_bytes()).and_then(|()| std::io::stdout().lock().flush()) {
        Err(failure) if failure.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        write_result => Ok(write_result?),
    }
}

/// Prints a line; a closed pipe is not an error.
pub(crate) fn print_line(text: impl std::fmt::Display) -> Result<()> {
    print(&format!("{text}\n"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use serde_json::json;

    fn list() -> List<'static> {
        List {
            columns: &[("ID", "ID"), ("NAME", "Names")],
            extra_columns: &[("SIZE", "Size")],
            rows: vec![json!({"ID": "abc", "Names": "web", "Size": "1kB"})],
        }
    }

    #[test]
    fn list_output_has_headers_only_in_table_formats() {
        assert_eq!(list().render_default_table(), "ID        NAME\nabc       web\n");
        assert_eq!(
            list().render_template_as_table("{{.Names}}\\t{{.Size}}").unwrap(),
            "NAME      SIZE\nweb       1kB\n"
        );
        assert_eq!(list().render_with_template("{{.ID}}").unwrap(), "abc\n");
    }

    #[test]
    fn table_cell_control_characters_cannot_add_row_or_column() {
        let list = List { rows: vec![json!({"ID": "a\nb\tc", "Names": "\x1b[2J"})], ..list() };
        let expected = "ID        NAME\na b c      [2J\n";
        assert_eq!(list.render_default_table(), expected);
        assert_eq!(list.render_template_as_table("{{.ID}}\\t{{.Names}}").unwrap(), expected);
    }

    #[test]
    fn table_helper_fields_are_hidden_from_json_output() {
        let rows = vec![json!({"ID": "abc", "IDAndSelf": "abc *", "Label": {"k": "v"}})];
        let list = List { rows, ..list() };
        assert_eq!(list.render_with_template("{{json .}} {{.Label \"k\"}}").unwrap(), "{\"ID\":\"abc\"} v\n");
        assert!(list.render_with_template("{{.IDAndSelf}}").is_err());
        let rows: Vec<Value> = list.sorted_rows().map(strip_template_method_field).collect();
        assert_eq!(rows, [json!({"ID": "abc"})]);
    }

    #[test]
    fn empty_format_flag_is_treated_as_unset() {
        assert_eq!(non_empty_format(Some("")), None);
        assert_eq!(non_empty_format(Some("json")), Some("json"));
    }

    #[test]
    fn json_keys_are_sorted_in_list_rows_but_not_in_inspect_output() {
        let rows = vec![json!({"Names": "web", "ID": "abc"})];
        let text = List { rows, ..list() }.render_with_template("{{json .}}").unwrap();
        assert_eq!(text, "{\"ID\":\"abc\",\"Names\":\"web\"}\n");
        assert_eq!(json!({"Names": "web", "ID": "abc"}).to_string(), "{\"Names\":\"web\",\"ID\":\"abc\"}");
    }

    #[test]
    fn json_output_is_indented_by_four_spaces() {
        assert_eq!(to_indented_json(&json!([{"a": 1}])).unwrap(), "[\n    {\n        \"a\": 1\n    }\n]");
    }
}
