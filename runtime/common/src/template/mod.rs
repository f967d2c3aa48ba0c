//! Go's text/template, for `--format`. The only module that depends on the template crate.

mod budget;
mod fields;
mod functions;
mod typed;
mod zero;

use std::sync::Arc;

use gotmpl::parse::Parser;
use gotmpl::{Template, TemplateError, Value as Item};
use serde_json::Value;

/// The field of a row that holds its labels, and that templates call: `{{.Label "key"}}`.
pub const METHOD: &str = "Label";

/// The error text for a template that exceeds its budget.
pub const TOO_COSTLY: &str = "it takes too much";

/// The evaluation cost limit, in bytes, for a template in a service setting. The leader expands one for each task.
const SETTING_BYTES: usize = 1 << 20;
/// The evaluation cost limit, in bytes, for a template that is a whole file.
const FILE_BYTES: usize = 16 << 20;

/// The kind of data that a template is rendered with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Data {
    /// An object in the shape of docker's API.
    Object,
    /// A row of a CLI table, for which `.Label` is a method that takes a key.
    Row,
    /// The column headers of a CLI table: any template function applied to a header returns it unchanged.
    Headers,
}

/// A successfully parsed template.
pub struct Compiled(Template);

/// Parses a template, expanding literal `\\t` and `\\n` as the Docker CLI does.
pub fn compile(text: &str, data: Data) -> Result<Compiled, String> {
    parse_template(&text.replace("\\t", "\t").replace("\\n", "\n"), data, Vec::new(), None)
}

/// Parses a setting's template verbatim, to be rendered once: its total cost is limited.
pub fn compile_verbatim(text: &str) -> Result<Compiled, String> {
    parse_template(text, Data::Object, Vec::new(), Some(SETTING_BYTES))
}

/// An extra template function, which maps a string to a string or an error.
pub type Lookup = Box<dyn Fn(&str) -> Result<String, String> + Send + Sync>;

/// Compiles a Go template that renders a whole file. Compared with [`compile_verbatim`], the rendering size limit is larger, and the
/// template can also call the named functions in `lookups`.
pub fn compile_with_lookups(text: &str, lookups: Vec<(&'static str, Lookup)>) -> Result<Compiled, String> {
    parse_template(text, Data::Object, lookups, Some(FILE_BYTES))
}

fn parse_template(
    text: &str,
    input_kind: Data,
    lookups: Vec<(&'static str, Lookup)>,
    budget_bytes: Option<usize>,
) -> Result<Compiled, String> {
    budget::check_else_chain_depth(text).map_err(|failure| error_message(&failure))?;
    let (mut tree, named_templates) = Parser::with_name(Some(""), text, "{{", "}}")
        .and_then(Parser::parse)
        .map_err(|failure| error_message(&failure))?;
    let names = lookups.iter().map(|(name, _)| *name).collect();
    let mut fields = fields::Fields::new(text, input_kind, names);
    fields.rewrite_list(&mut tree)?;
    let mut template = functions::register_template_functions(Template::new(""), input_kind);
    for (name, lookup) in lookups {
        template = template.func(name, functions::wrap_lookup_function(lookup));
    }
    if let Some(budget_bytes) = budget_bytes {
        budget::add_cost_counting_to_list(&mut tree);
        template = budget::add_budget(template, budget_bytes);
    }
    for mut define in named_templates {
        fields.rewrite_list(&mut define.body)?;
        if budget_bytes.is_some() {
            budget::add_cost_counting_to_list(&mut define.body);
        }
        template = template.add_parse_tree(&define.name, define.body);
    }
    template = template.add_parse_tree("", tree);
    Ok(Compiled(fields.register_lookup_functions(template)))
}

fn error_message(failure: &TemplateError) -> String {
    let text = match failure {
        TemplateError::Exec(text) => text.clone(),
        other_error => other_error.to_string(),
    };
    if text.starts_with("template: ") {
        return format!("template parsing error: {text}");
    }
    format!("template parsing error: template: {text}")
}

impl Compiled {
    /// Renders an object.
    pub fn render(&self, data: &Value) -> Result<String, String> {
        self.execute(&json_to_item(data))
    }

    /// Renders a list's row.
    pub fn render_row(&self, row: &Value) -> Result<String, String> {
        let mut data = json_to_item(row);
        if let Item::Map(fields) = &mut data
            && let Some(label) = Arc::make_mut(fields).get_mut(METHOD)
        {
            *label = functions::label_lookup_method(label.clone());
        }
        self.execute(&data)
    }

    /// Renders a list's headers.
    pub fn render_headers(&self, headers: &Value) -> Result<String, String> {
        let mut template_input = json_to_item(headers);
        if let Item::Map(fields) = &mut template_input {
            Arc::make_mut(fields).insert(METHOD.into(), functions::label_header_method());
        }
        self.execute(&template_input)
    }

    fn execute(&self, template_input: &Item) -> Result<String, String> {
        self.0.execute_template_to_string("", template_input).map_err(|failure| error_message(&failure))
    }
}

fn json_to_item(value: &Value) -> Item {
    match value {
        Value::Null => Item::Nil,
        Value::Bool(flag) => Item::Bool(*flag),
        Value::Number(number) => match (number.as_i64(), number.as_u64(), number.as_f64()) {
            (Some(integer), ..) => Item::Int(integer),
            (_, Some(integer), _) => Item::Uint(integer),
            (.., float) => Item::Float(float.unwrap_or(0.0)),
        },
        Value::String(text) => Item::String(text.as_str().into()),
        Value::Array(items) => Item::List(items.iter().map(json_to_item).collect()),
        Value::Object(fields) => Item::Map(Arc::new(
            fields.iter().map(|(name, field)| (name.as_str().into(), json_to_item(field))).collect(),
        )),
    }
}

#[cfg(test)]
mod tests;
