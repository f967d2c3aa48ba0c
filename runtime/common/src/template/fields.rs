//! Field and method lookup in templates. Go resolves these by type; here each `.A.B` is rewritten to a function call
//! that knows its source position, because the library has no methods and no error for a missing field.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use gotmpl::parse::{CommandNode, Expr, ListNode, Node, PipeNode, Pos};
use gotmpl::{Result, Template, Value as Item};

use super::{Data, functions, typed, zero};

/// Maps with user-defined keys.
const MAPS: [&str; 15] = [
    "Attributes",
    "Labels",
    "EngineLabels",
    "Options",
    "DriverOpts",
    "Networks",
    "Ports",
    "PortBindings",
    "ExposedPorts",
    "Volumes",
    "Sysctls",
    "Tmpfs",
    "Annotations",
    "Containers",
    "ContainerLabels",
];

/// The context in which a Go template uses the result of a field access such as `.A.B`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LookupUse {
    /// The template writes the field's value to its output, as in `{{.Name}}`.
    Print,
    /// The template tests the field's value, as in `{{if .Name}}`.
    Test,
    /// The template passes the field's value to a function, as in `{{json .Name}}`.
    Argument,
    /// The value is an argument of `printf`.
    Format,
}

/// The field lookups, such as `.A.B`, of one Go template.
pub(super) struct Fields {
    /// The start offset of each line after the first.
    lines: Vec<usize>,
    data: Data,
    /// The names of the functions available to this Go template in addition to the standard ones.
    extra_functions: Vec<&'static str>,
    sites: Vec<LookupSite>,
}

struct LookupSite {
    data: Data,
    used: LookupUse,
    position: String,
    path: Vec<String>,
}

impl Fields {
    /// Creates an empty table of field accesses for the Go template `source`, and records where its lines start, for error messages.
    pub(super) fn new(source: &str, data: Data, extra_functions: Vec<&'static str>) -> Self {
        let line_starts = source.match_indices('\n').map(|(end, _)| end + 1).collect();
        Self { lines: line_starts, data, extra_functions, sites: Vec::new() }
    }

    /// Registers the functions that the template's parse trees refer to.
    pub(super) fn register_lookup_functions(self, template: Template) -> Template {
        self.sites.into_iter().enumerate().fold(template, |template, (index, field_access)| {
            template.func(&lookup_function_name(index), move |arguments| field_access.resolve_field_path(arguments))
        })
    }

    /// Rewrites a parse tree's lookups as calls, and rejects undefined functions.
    pub(super) fn rewrite_list(&mut self, list: &mut ListNode) -> std::result::Result<(), String> {
        for node in &mut list.nodes {
            match node {
                Node::List(list) => self.rewrite_list(list)?,
                Node::Action(action) => {
                    let pipe = &mut action.pipe;
                    let is_printed = pipe.decl.is_empty() && pipe.commands.len() == 1;
                    self.rewrite_pipe(pipe, if is_printed { LookupUse::Print } else { LookupUse::Argument })?;
                }
                Node::If(branch) | Node::With(branch) | Node::Range(branch) => {
                    self.rewrite_pipe(&mut branch.pipe, LookupUse::Test)?;
                    self.rewrite_list(&mut branch.body)?;
                    if let Some(else_branch) = &mut branch.else_body {
                        self.rewrite_list(else_branch)?;
                    }
                }
                Node::Template(call) => {
                    if let Some(pipe) = &mut call.pipe {
                        self.rewrite_pipe(pipe, LookupUse::Argument)?;
                    }
                }
                Node::Define(define) => self.rewrite_list(&mut define.body)?,
                Node::Text(_) | Node::Break(_) | Node::Continue(_) => {}
            }
        }
        Ok(())
    }

    fn rewrite_pipe(&mut self, pipe: &mut PipeNode, usage: LookupUse) -> std::result::Result<(), String> {
        for command in &mut pipe.commands {
            self.rewrite_command(command, usage)?;
        }
        Ok(())
    }

    fn rewrite_command(
        &mut self,
        command: &mut CommandNode,
        value_usage: LookupUse,
    ) -> std::result::Result<(), String> {
        let argument_usage = match command.args.first() {
            _ if value_usage == LookupUse::Test => LookupUse::Test,
            Some(Expr::Identifier(_, name)) if name.as_str() == "printf" => LookupUse::Format,
            _ => LookupUse::Argument,
        };
        for (index, expression) in command.args.iter_mut().enumerate() {
            if index > 0 {
                self.rewrite_expression(expression, argument_usage)?;
            }
        }
        let Some(command_head) = command.args.first_mut() else { return Ok(()) };
        if let Some(mut call) = self.rewrite_lookup_as_call(command_head, value_usage)? {
            call.extend(command.args.drain(1..));
            command.args = call;
        }
        Ok(())
    }

    fn rewrite_expression(&mut self, expression: &mut Expr, usage: LookupUse) -> std::result::Result<(), String> {
        if let Some(args) = self.rewrite_lookup_as_call(expression, usage)? {
            let pos = expression.pos();
            let commands = vec![CommandNode { pos, args }];
            *expression = Expr::Pipe(pos, PipeNode { pos, decl: Vec::new(), commands, is_assign: false });
        }
        Ok(())
    }

    /// Converts a template field access such as `.A.B` into a call of a generated function. Returns the function's name and the expression
    /// whose field is accessed.
    fn rewrite_lookup_as_call(
        &mut self,
        expression: &mut Expr,
        usage: LookupUse,
    ) -> std::result::Result<Option<Vec<Expr>>, String> {
        let argument_usage = if usage == LookupUse::Test { LookupUse::Test } else { LookupUse::Argument };
        let (pos, receiver_text, path, receiver) = match expression {
            Expr::Field(pos, path) => (*pos, String::new(), path, Expr::Dot(*pos)),
            Expr::Variable(pos, name, path) if !path.is_empty() => {
                (*pos, name.to_string(), path, Expr::Variable(*pos, name.clone(), Vec::new()))
            }
            Expr::Chain(pos, inner, path) => {
                self.rewrite_expression(inner, LookupUse::Argument)?;
                (*pos, "(...)".to_owned(), path, (**inner).clone())
            }
            Expr::Pipe(_, pipe) => {
                self.rewrite_pipe(pipe, argument_usage)?;
                return Ok(None);
            }
            Expr::Identifier(pos, name)
                if !functions::NAMES.contains(&name.as_str()) && !self.extra_functions.contains(&name.as_str()) =>
            {
                return Err(format!(
                    "template parsing error: template: :{}: function {:?} not defined",
                    pos.line,
                    name.as_str()
                ));
            }
            _ => return Ok(None),
        };
        let path: Vec<String> = path.iter().map(ToString::to_string).collect();
        let position = self.error_position(pos, &receiver_text, &path);
        let function = Expr::Identifier(pos, lookup_function_name(self.sites.len()).into());
        self.sites.push(LookupSite { data: self.data, used: usage, position, path });
        Ok(Some(vec![function, receiver]))
    }

    /// Formats a position as Go does: columns count from 0, and a field chain is reported at its second element.
    fn error_position(&self, pos: Pos, receiver_text: &str, path: &[String]) -> String {
        let line_starts = &self.lines[..self.lines.partition_point(|start| *start <= pos.offset)];
        let chain_offset = match path {
            [first_field, _, ..] if receiver_text.is_empty() => first_field.len() + 1,
            _ if receiver_text.starts_with('$') => receiver_text.len(),
            _ => 0,
        };
        let column = pos.offset - line_starts.last().copied().unwrap_or(0) + chain_offset;
        format!("template: :{}:{column}: executing \"\" at <{receiver_text}.{}>", pos.line, path.join("."))
    }
}

/// Returns the name of the generated function that implements the template's field access number `index`. The name starts with a dot, so
/// template authors cannot call the function.
fn lookup_function_name(index: usize) -> String {
    format!(".{index}")
}

impl LookupSite {
    fn resolve_field_path(&self, arguments: &[Item]) -> Result<Item> {
        let [receiver, arguments @ ..] = arguments else { return Ok(Item::Nil) };
        let mut current_value = receiver.clone();
        let mut was_called = false;
        for (index, name) in self.path.iter().enumerate() {
            let is_last = index + 1 == self.path.len();
            let parent = index.checked_sub(1).and_then(|before| self.path.get(before)).map(String::as_str);
            let typed_value = self.typed_field_value(&current_value, name, parent);
            let field_value = match &current_value {
                Item::Map(fields) => typed_value.as_ref().or_else(|| fields.get(name.as_str())),
                Item::Nil => return self.fail_at_position(&format!("nil pointer evaluating interface {{}}.{name}")),
                non_map_value => {
                    return self.fail_at_position(&format!(
                        "can't evaluate field {name} in type {}",
                        non_map_value.type_name()
                    ));
                }
            };
            current_value = match field_value {
                Some(Item::Function(method)) => {
                    was_called = is_last;
                    match method(if is_last { arguments } else { &[] }) {
                        Err(gotmpl::TemplateError::Exec(message)) => return self.fail_at_position(&message),
                        method_result => method_result?,
                    }
                }
                Some(field_value) => field_value.clone(),
                None => self.missing_field_value(&current_value, name, parent, is_last)?,
            };
        }
        match current_value {
            _ if !arguments.is_empty() && !was_called => {
                let name = self.path.last().map_or("", String::as_str);
                self.fail_at_position(&format!("{name} is not a method but has arguments"))
            }
            Item::Nil if self.used == LookupUse::Print => {
                Ok(zero::format_null_field(self.path.last().map_or("", |name| typed::json_key(name))))
            }
            Item::String(text) if self.used == LookupUse::Format && self.path == ["Spec", "Data"] => {
                self.decode_config_data(&text)
            }
            current_value => Ok(current_value),
        }
    }

    /// The value of a field in Docker's Go type, where that differs from the JSON.
    fn typed_field_value(&self, parent_object: &Item, name: &str, parent: Option<&str>) -> Option<Item> {
        if self.data != Data::Object || parent.is_some_and(|parent| MAPS.contains(&parent)) {
            return None;
        }
        let find_renamed_field =
            || parent_object.field(typed::json_key(name)).filter(|_| parent_object.field(name).is_none()).cloned();
        typed::duration_field(parent_object, parent, name, self.used == LookupUse::Print).or_else(find_renamed_field)
    }

    /// Decodes a config's data, which is bytes in Docker's Go type and base64 only in JSON.
    fn decode_config_data(&self, encoded: &str) -> Result<Item> {
        match BASE64_STANDARD.decode(encoded).ok().and_then(|bytes| String::from_utf8(bytes).ok()) {
            Some(text) => Ok(Item::String(text.into())),
            None => self.fail_at_position("the data is not UTF-8 text: use json to get it as base64"),
        }
    }

    fn missing_field_value(
        &self,
        parent_object: &Item,
        name: &str,
        parent: Option<&str>,
        is_last_segment: bool,
    ) -> Result<Item> {
        let missing_key_error = || self.fail_at_position(&format!("map has no entry for key {name:?}"));
        if self.data == Data::Headers {
            return Ok(Item::String("<no value>".into()));
        }
        if !is_last_segment {
            return missing_key_error();
        }
        if self.data == Data::Row {
            return self.fail_at_position(&format!("can't evaluate field {name} in type interface {{}}"));
        }
        if parent.is_some_and(|parent| MAPS.contains(&parent)) {
            return Ok(if self.used == LookupUse::Print { Item::String("<no value>".into()) } else { Item::Nil });
        }
        match zero::zero_value(parent_object, name, self.used == LookupUse::Print) {
            Some(default_value) => Ok(default_value),
            None if self.used == LookupUse::Test => Ok(Item::Nil),
            None => missing_key_error(),
        }
    }

    fn fail_at_position<T>(&self, message: &str) -> Result<T> {
        functions::execution_error(format!("{}: {message}", self.position))
    }
}
