//! Lenient JSON deserialization that matches Go, and so dockerd: `null` is the zero value of any type, and field names
//! are case-insensitive. Many clients rely on both.

use std::mem;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{Error as _, IntoDeserializer, Visitor};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};
use serde_json::{Error, Map, Value};

/// A value that is deserialized leniently, at every depth.
pub struct Lenient(pub Value);

macro_rules! empty_for_null {
    ($($method:ident => $empty:expr,)+) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            match self.0 {
                Value::Null => Self($empty).deserialize_any(visitor),
                _ => self.deserialize_any(visitor),
            }
        }
    )+};
}

impl<'de> Deserializer<'de> for Lenient {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Array(items) => visitor.visit_seq(SeqDeserializer::new(items.into_iter().map(Self))),
            Value::Object(fields) => {
                visitor.visit_map(MapDeserializer::new(fields.into_iter().map(|(name, value)| (name, Self(value)))))
            }
            // Call the visitor directly for scalars, to limit code size. Delegating to `Value::deserialize_any` would make the compiler
            // generate a second copy of every visitor's array and object handling.
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(value),
            Value::Number(number) => number.deserialize_any(visitor),
            Value::String(text) => visitor.visit_string(text),
        }
    }

    empty_for_null! {
        deserialize_bool => Value::Bool(false),
        deserialize_i8 => Value::from(0),
        deserialize_i16 => Value::from(0),
        deserialize_i32 => Value::from(0),
        deserialize_i64 => Value::from(0),
        deserialize_u8 => Value::from(0),
        deserialize_u16 => Value::from(0),
        deserialize_u32 => Value::from(0),
        deserialize_u64 => Value::from(0),
        deserialize_f32 => Value::from(0),
        deserialize_f64 => Value::from(0),
        deserialize_str => Value::from(""),
        deserialize_string => Value::from(""),
        deserialize_seq => Value::Array(Vec::new()),
        deserialize_map => Value::Object(Map::new()),
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        field_names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.0 {
            Value::Object(fields) => Fields(fields).take_named_fields(field_names).deserialize_map(visitor),
            value => Self(value).deserialize_map(visitor),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0.deserialize_enum(name, variants, visitor)
    }

    forward_to_deserialize_any! {
        char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any
    }
}

impl<'de> IntoDeserializer<'de, Error> for Lenient {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// An object that several types deserialize in turn: a struct consumes its own fields, and a map the rest.
pub(crate) struct Fields(Map<String, Value>);

impl Fields {
    fn take_named_fields(&mut self, names: &'static [&'static str]) -> Lenient {
        let mut matched_fields = Map::new();
        for (name, value) in mem::take(&mut self.0) {
            // As in Go, the last occurrence of a duplicate field wins.
            match match_field_name(names, &name) {
                Some(name) => matched_fields.insert(name.to_owned(), value),
                None => self.0.insert(name, value),
            };
        }
        Lenient(Value::Object(matched_fields))
    }
}

/// The field that `key` refers to: an exact match, or else a case-insensitive one.
fn match_field_name(names: &[&'static str], key: &str) -> Option<&'static str> {
    let exact_match = names.iter().find(|name| **name == key);
    exact_match.or_else(|| names.iter().find(|name| name.eq_ignore_ascii_case(key))).copied()
}

impl<'de> Deserializer<'de> for &mut Fields {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        Lenient(Value::Object(mem::take(&mut self.0))).deserialize_any(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        field_names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.take_named_fields(field_names).deserialize_map(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

/// Deserializes an object whose fields are split among several types.
pub(crate) fn shared<'de, D: Deserializer<'de>, T>(
    deserializer: D,
    read_fields: impl FnOnce(&mut Fields) -> Result<T, Error>,
) -> Result<T, D::Error> {
    read_fields(&mut Fields(Map::deserialize(deserializer)?)).map_err(D::Error::custom)
}

/// Implements serde for types with flattened parts, which are read in the given order. Serde's own flattening would
/// handle neither `null` nor field names as Docker does.
///
/// Each type must name itself in `#[serde(remote = "...")]`, so that the derive generates inherent methods and this macro can implement the
/// serde traits. The derive must also skip the flattened fields when deserializing, because this macro reads them.
macro_rules! with_parts {
    ($($kind:ident: $($part:ident)+;)+) => {$(
        impl serde::Serialize for $kind {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
                Self::serialize(self, serializer)
            }
        }

        impl<'de> serde::Deserialize<'de> for $kind {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
                $crate::json::shared(deserializer, |fields| {
                    let mut read = Self::deserialize(&mut *fields)?;
                    $(read.$part = serde::Deserialize::deserialize(&mut *fields)?;)+
                    Ok(read)
                })
            }
        }
    )+};
}

pub(crate) use with_parts;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::create::CreateRequest;
    use crate::mount::Mount;
    use crate::service::ServiceSpec;
    use crate::swarm::InitRequest;

    fn read<T: for<'de> Deserialize<'de>>(body: Value) -> T {
        T::deserialize(Lenient(body)).unwrap()
    }

    #[test]
    fn json_null_deserializes_as_zero_value() {
        // The JSON that docker-py sends for a tmpfs mount, and for a swarm with a single Raft setting.
        let mount: Mount = read(json!({"Type": "tmpfs", "Source": null, "Target": "/t", "ReadOnly": false}));
        assert_eq!((mount.source.as_str(), mount.target.as_str()), ("", "/t"));
        let init: InitRequest = read(json!({
            "ForceNewCluster": null, "SubnetSize": null, "DefaultAddrPool": null,
            "Spec": {"Raft": {"SnapshotInterval": 5000, "ElectionTick": null}, "Dispatcher": null},
        }));
        assert_eq!((init.spec.raft.snapshot_interval, init.spec.raft.election_tick), (Some(5000), 0));
        let spec: ServiceSpec = read(json!({"Labels": {"a": null}, "TaskTemplate": {"ForceUpdate": null}}));
        assert_eq!(spec.labels, Some([("a".to_owned(), String::new())].into()));
    }

    #[test]
    fn json_null_is_zero_value_throughout_container_create_request() {
        let request: CreateRequest = read(json!({
            "Image": "x", "Hostname": null, "Domainname": null, "User": null, "WorkingDir": null, "Tty": null,
            "OpenStdin": null, "AttachStdin": null, "AttachStdout": null, "AttachStderr": null,
            "ExposedPorts": {"80/tcp": null}, "Cmd": ["a", null],
            "HostConfig": {"NetworkMode": null, "Ulimits": [{"Name": "nofile", "Soft": null, "Hard": 2}]},
        }));
        let config = request.config;
        assert_eq!((config.image.as_str(), config.hostname.as_str(), config.tty), ("x", "", false));
        assert_eq!(config.exposed_ports.unwrap().names().collect::<Vec<_>>(), ["80/tcp"]);
        assert_eq!(config.cmd.unwrap(), ["a", ""]);
        let limits = request.host_config.unwrap().resources.ulimits.flatten().unwrap();
        assert_eq!((limits[0].soft, limits[0].hard), (0, 2));
        assert!(request.other.is_empty());
    }

    #[test]
    fn json_field_names_match_case_insensitively() {
        let request: CreateRequest = read(json!({
            "image": "x", "labels": {"Image": "1", "image": "2"}, "unheardOf": 1,
            "hostconfig": {"networkMode": "none", "nanoCPUs": 5, "mounts": [{"type": "tmpfs", "target": "/t"}]},
        }));
        assert_eq!((request.config.image.as_str(), request.config.labels.unwrap().len()), ("x", 2));
        let host = request.host_config.unwrap();
        assert_eq!((host.network_mode.as_str(), host.resources.nano_cpus), ("none", Some(5)));
        assert_eq!(host.mounts.unwrap()[0].target, "/t");
        assert_eq!(request.other.keys().collect::<Vec<_>>(), ["unheardOf"]);
        // Docker's API reference spells it `HealthCheck`, unlike its engine.
        let container = json!({"HealthCheck": {"Test": ["NONE"]}});
        let spec: ServiceSpec = read(json!({"TaskTemplate": {"ContainerSpec": container}}));
        assert!(spec.task_template.container_spec.unwrap().healthcheck.is_some());
    }

    #[test]
    fn lenient_json_preserves_non_null_service_spec_values() {
        let body =
            json!({"Labels": {"a": "b"}, "TaskTemplate": {"ForceUpdate": 3}, "Mode": {"Global": {}}, "New": [null]});
        let spec: ServiceSpec = read(body.clone());
        assert_eq!(spec, serde_json::from_value::<ServiceSpec>(body.clone()).unwrap());
        assert_eq!(serde_json::to_value(&spec).unwrap(), body);
        assert!(serde_json::from_value::<ServiceSpec>(json!({"Labels": "a"})).is_err());
    }
}
