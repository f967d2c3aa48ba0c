//! Template functions: those Docker adds to Go's, and Go built-ins that depend on the type of a nil value.

use gotmpl::{Result, Template, TemplateError, Value as Item};
use serde_json::Value;

use super::{Data, Lookup};

type Function = fn(&[Item]) -> Result<Item>;

/// The functions that a template can call: Go's built-ins and Docker's additions.
pub(super) const NAMES: [&str; 27] = [
    "and", "call", "eq", "ge", "gt", "html", "index", "join", "js", "json", "le", "len", "lower", "lt", "ne", "not",
    "or", "pad", "print", "printf", "println", "slice", "split", "title", "truncate", "upper", "urlquery",
];

/// Maximum padding: wider than any terminal.
const PAD_MAX: i64 = 4096;

/// Registers the functions on a template.
pub(super) fn register_template_functions(template: Template, data: Data) -> Template {
    let functions: [(&str, Function); 10] = [
        ("index", index),
        ("len", len),
        ("pad", pad),
        ("json", json),
        ("join", join),
        ("split", split),
        ("lower", lower),
        ("upper", upper),
        ("title", title),
        ("truncate", truncate),
    ];
    functions.into_iter().fold(template, |template, (name, function)| match data {
        Data::Headers if !matches!(name, "index" | "len" | "pad") => template.func(name, return_first_argument),
        _ => template.func(name, function),
    })
}

/// The method that looks up a label by key.
pub(super) fn label_lookup_method(labels: Item) -> Item {
    Item::Function(std::sync::Arc::new(move |arguments| {
        let [Item::String(name)] = arguments else {
            return execution_error(format!("wrong number of args for Label: want 1 got {}", arguments.len()));
        };
        Ok(labels.field(name).cloned().unwrap_or_else(|| Item::String("".into())))
    }))
}

/// Wraps a function that takes one string.
pub(super) fn wrap_lookup_function(lookup: Lookup) -> impl Fn(&[Item]) -> Result<Item> + Send + Sync {
    move |arguments| match arguments {
        [Item::String(text)] => lookup(text).map(string_item).or_else(execution_error),
        _ => execution_error(format!("wrong number or type of args: want 1 string, got {}", arguments.len())),
    }
}

/// The `Label` method for a header row: it returns the last part of the label's name as the column header.
pub(super) fn label_header_method() -> Item {
    Item::Function(std::sync::Arc::new(|arguments| {
        let name = string_argument(arguments, 0)?;
        Ok(string_item(name.rsplit('.').next().unwrap_or_default().replace(['-', '_'], " ")))
    }))
}

/// Returns an execution error with this message.
pub(super) fn execution_error<T>(message: String) -> Result<T> {
    Err(TemplateError::Exec(message))
}

fn item_to_json(item: &Item) -> Value {
    match item {
        Item::Nil | Item::Function(_) => Value::Null,
        Item::Bool(flag) => Value::Bool(*flag),
        Item::Int(number) => Value::from(*number),
        Item::Uint(number) => Value::from(*number),
        Item::Float(number) => Value::from(*number),
        Item::String(text) => Value::from(&**text),
        Item::List(items) => Value::Array(items.iter().map(item_to_json).collect()),
        Item::Map(fields) => {
            let data_fields = fields.iter().filter(|(_, field)| !matches!(field, Item::Function(_)));
            Value::Object(data_fields.map(|(name, field)| (name.to_string(), item_to_json(field))).collect())
        }
    }
}

fn string_item(text: String) -> Item {
    Item::String(text.into())
}

fn required_argument(items: &[Item], index: usize) -> Result<&Item> {
    items.get(index).map_or_else(|| execution_error("too few arguments".to_owned()), Ok)
}

fn string_argument(items: &[Item], index: usize) -> Result<String> {
    required_argument(items, index).map(ToString::to_string)
}

fn number_argument(items: &[Item], index: usize) -> Result<usize> {
    match required_argument(items, index)? {
        Item::Int(number) if (0..=PAD_MAX).contains(number) => Ok(usize::try_from(*number).unwrap_or_default()),
        other => execution_error(format!("expected a number from 0 to {PAD_MAX}, got {other}")),
    }
}

fn return_first_argument(items: &[Item]) -> Result<Item> {
    required_argument(items, 0).cloned()
}

/// Go's `index`. A missing map key yields the zero value: the empty string for a map of strings.
pub(super) fn index(items: &[Item]) -> Result<Item> {
    let mut current_value = required_argument(items, 0)?.clone();
    for key in &items[1..] {
        current_value = match (&current_value, key) {
            (Item::Nil, Item::String(_)) => Item::String("".into()),
            (Item::Map(fields), Item::String(key)) => match fields.get(key) {
                Some(map_value) => map_value.clone(),
                None if fields.values().all(|map_value| matches!(map_value, Item::String(_))) => {
                    Item::String("".into())
                }
                None => Item::Nil,
            },
            (Item::Nil, Item::Int(position)) => {
                return execution_error(format!("error calling index: index out of range: {position}"));
            }
            _ => match current_value.index(key) {
                Ok(indexed_item) => indexed_item,
                Err(TemplateError::Exec(message)) => return execution_error(format!("error calling index: {message}")),
                Err(failure) => return execution_error(format!("error calling index: {failure}")),
            },
        };
    }
    Ok(current_value)
}

fn len(items: &[Item]) -> Result<Item> {
    let length = match required_argument(items, 0)? {
        Item::Nil => 0,
        other_value => match other_value.len() {
            Some(length) => length,
            None => return execution_error(format!("error calling len: len of type {}", other_value.type_name())),
        },
    };
    Ok(Item::Int(i64::try_from(length).unwrap_or(i64::MAX)))
}

fn json(items: &[Item]) -> Result<Item> {
    Ok(string_item(item_to_json(required_argument(items, 0)?).to_string()))
}

/// Joins a list's items, or a map's sorted values, with a separator.
pub(super) fn join(items: &[Item]) -> Result<Item> {
    let separator = string_argument(items, 1)?;
    let parts: Vec<String> = match required_argument(items, 0)? {
        Item::List(parts) => parts.iter().map(ToString::to_string).collect(),
        Item::Map(fields) => {
            let mut values: Vec<String> = fields.values().map(ToString::to_string).collect();
            values.sort();
            values
        }
        _ => Vec::new(),
    };
    Ok(string_item(parts.join(&separator)))
}

fn split(items: &[Item]) -> Result<Item> {
    let (input, separator) = (string_argument(items, 0)?, string_argument(items, 1)?);
    if separator.is_empty() {
        return Ok(Item::List(input.chars().map(|letter| string_item(letter.to_string())).collect()));
    }
    Ok(Item::List(input.split(&separator).map(|part| Item::String(part.into())).collect()))
}

fn lower(items: &[Item]) -> Result<Item> {
    Ok(string_item(string_argument(items, 0)?.to_lowercase()))
}

fn upper(items: &[Item]) -> Result<Item> {
    Ok(string_item(string_argument(items, 0)?.to_uppercase()))
}

fn title(items: &[Item]) -> Result<Item> {
    let mut title_case_text = String::new();
    let mut at_word_start = true;
    for character in string_argument(items, 0)?.chars() {
        if at_word_start {
            title_case_text.extend(character.to_uppercase());
        } else {
            title_case_text.push(character);
        }
        at_word_start = character.is_whitespace();
    }
    Ok(string_item(title_case_text))
}

fn pad(items: &[Item]) -> Result<Item> {
    let text_to_pad = string_argument(items, 0)?;
    if text_to_pad.is_empty() {
        return Ok(string_item(text_to_pad));
    }
    let (left_padding, right_padding) = (number_argument(items, 1)?, number_argument(items, 2)?);
    Ok(string_item(format!("{}{text_to_pad}{}", " ".repeat(left_padding), " ".repeat(right_padding))))
}

fn truncate(items: &[Item]) -> Result<Item> {
    let limit = number_argument(items, 1)?;
    Ok(string_item(string_argument(items, 0)?.chars().take(limit).collect()))
}
