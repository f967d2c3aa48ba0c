//! A serde `Deserializer` for the document tree. Scalars are coerced to the target type, since authors do not
//! distinguish `"3"` from `3`, and every error gets its source position.

use serde::de::value::StrDeserializer;
use serde::de::{DeserializeSeed, Deserializer, Error as _, IntoDeserializer, MapAccess, SeqAccess, Visitor};
use serde::forward_to_deserialize_any;

use crate::extensions::{self, validate};
use crate::location::{Error, Result};
use crate::node::{Entry, Node, Value};

/// Deserializes a value from a node.
///
/// # Errors
/// The node has the wrong type or an unknown key.
pub(crate) fn deserialize_from_node<'de, T: serde::Deserialize<'de>>(node: &'de Node) -> Result<T> {
    T::deserialize(node).map_err(|error| error.with_default_position(&node.position))
}

/// Parses Go's and YAML's boolean spellings.
pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "t" | "true" | "y" | "yes" | "on" => Some(true),
        "0" | "f" | "false" | "n" | "no" | "off" => Some(false),
        _ => None,
    }
}

fn word(node: &Node) -> Result<&str> {
    node.as_text().ok_or_else(|| node.type_error("a text"))
}

macro_rules! numbers {
    ($($method:ident $visit:ident $kind:ty),+ $(,)?) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            let text = word(self)?;
            match text.trim().parse::<$kind>() {
                Ok(number) => visitor.$visit(number),
                Err(_) if text.trim().parse::<i128>().is_ok() => Err(Error::at(&self.position, format!("{text} is out of range"))),
                Err(_) if text.trim().parse::<f64>().is_ok() => Err(Error::at(&self.position, format!("{text} is not a whole number"))),
                Err(_) => Err(Error::at(&self.position, format!("{text:?} is not a number"))),
            }
        }
    )+};
}

impl<'de> Deserializer<'de> for &'de Node {
    type Error = Error;

    /// If the target has no fixed type, scalars that look like numbers or booleans are deserialized as numbers or booleans.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match &self.value {
            Value::Null => visitor.visit_unit(),
            Value::List(_) => self.deserialize_seq(visitor),
            Value::Map(_) => self.deserialize_map(visitor),
            Value::Text(text) => match text.as_str() {
                "true" => visitor.visit_bool(true),
                "false" => visitor.visit_bool(false),
                text => match (text.parse::<i64>(), text.parse::<f64>()) {
                    // Treat the text as a number only if it round-trips unchanged.
                    (Ok(number), _) if number.to_string() == text => visitor.visit_i64(number),
                    (_, Ok(number)) if number.to_string() == text && number.is_finite() => visitor.visit_f64(number),
                    _ => visitor.visit_borrowed_str(text),
                },
            },
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let text = word(self)?;
        match parse_bool(text) {
            Some(parsed_bool) => visitor.visit_bool(parsed_bool),
            None => Err(Error::at(&self.position, format!("{text:?} is neither true nor false"))),
        }
    }

    numbers! {
        deserialize_i8 visit_i8 i8,
        deserialize_i16 visit_i16 i16,
        deserialize_i32 visit_i32 i32,
        deserialize_i64 visit_i64 i64,
        deserialize_u8 visit_u8 u8,
        deserialize_u16 visit_u16 u16,
        deserialize_u32 visit_u32 u32,
        deserialize_u64 visit_u64 u64,
        deserialize_f32 visit_f32 f32,
        deserialize_f64 visit_f64 f64,
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match &self.value {
            Value::Null => visitor.visit_borrowed_str(""),
            _ => visitor.visit_borrowed_str(word(self)?),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match &self.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match &self.value {
            Value::Null => visitor.visit_seq(Items { remaining: &[], number: 0 }),
            Value::List(list) => visitor.visit_seq(Items { remaining: list, number: 0 }),
            _ => Err(self.type_error("a list")),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_map(Entries { remaining: map_entries(self)?, current: None, is_open: false })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        validate::validate_keys(name, fields, map_entries(self)?)?;
        visitor.visit_map(Entries { remaining: map_entries(self)?, current: None, is_open: true })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        let text = word(self)?;
        if !variants.contains(&text) {
            return Err(Error::at(&self.position, format!("{text:?} is not one of {}", variants.join(", "))));
        }
        let variant: StrDeserializer<'_, Error> = text.into_deserializer();
        visitor.visit_enum(variant)
    }

    forward_to_deserialize_any! {
        i128 u128 char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any
    }
}

struct Items<'de> {
    remaining: &'de [Node],
    number: usize,
}

impl<'de> SeqAccess<'de> for Items<'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        let Some((item_node, remaining_items)) = self.remaining.split_first() else { return Ok(None) };
        let item_number = self.number;
        (self.remaining, self.number) = (remaining_items, item_number + 1);
        let deserialized_item = seed.deserialize(item_node).map_err(|error| {
            error.with_default_position(&item_node.position).prepend_path_key(&item_number.to_string())
        });
        deserialized_item.map(Some)
    }
}

/// The entries of a mapping. Null counts as empty.
fn map_entries(node: &Node) -> Result<&[Entry]> {
    match &node.value {
        Value::Null => Ok(&[]),
        Value::Map(map) => Ok(&map.0),
        _ => Err(node.type_error("a mapping")),
    }
}

struct Entries<'de> {
    remaining: &'de [Entry],
    current: Option<&'de Entry>,
    /// Whether the Compose specification defines the keys of this mapping. If so, `x-…` keys other than `x-skep` are skipped.
    is_open: bool,
}

impl<'de> MapAccess<'de> for Entries<'de> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>> {
        if self.is_open {
            let extension_count = self
                .remaining
                .iter()
                .take_while(|entry| entry.key.starts_with("x-") && entry.key != extensions::KEY)
                .count();
            self.remaining = self.remaining.get(extension_count..).unwrap_or_default();
        }
        let Some((next_entry, remaining_entries)) = self.remaining.split_first() else { return Ok(None) };
        (self.remaining, self.current) = (remaining_entries, Some(next_entry));
        let key: StrDeserializer<'_, Error> = next_entry.key.as_str().into_deserializer();
        seed.deserialize(key).map(Some).map_err(|error| error.with_default_position(&next_entry.position))
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value> {
        let Some(entry) = self.current.take() else { return Err(Error::custom("a value without a key")) };
        seed.deserialize(&entry.value)
            .map_err(|error| error.with_default_position(&entry.value.position).prepend_path_key(&entry.key))
    }
}
