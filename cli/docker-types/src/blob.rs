//! Secrets and configs: `GET /secrets`, `/secrets/ID`, `/configs`, `/configs/ID`, and the body of `POST /secrets/create`
//! and `/configs/create`.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

use super::json::with_parts;
use super::mount::Driver;
use super::service::Version;

with_parts! {
    BlobSpec: other;
}

/// A secret or a config.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Blob {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: String,
    pub updated_at: String,
    pub spec: BlobSpec,
    /// The current content version of the secret or config. This field and `content_versions` are skep extensions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_version: Option<u64>,
    /// The retained content versions, by number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_versions: Option<Vec<ContentVersion>>,
}

/// The metadata of one version of a secret's or config's content.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContentVersion {
    pub number: u64,
    pub created_at: String,
}

impl Blob {
    /// The user-assigned name.
    pub fn name(&self) -> &str {
        self.spec.name.as_deref().unwrap_or_default()
    }
}

/// The spec of a secret or config.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, remote = "Self")]
pub struct BlobSpec {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    pub labels: Option<BTreeMap<String, String>>,
    /// The content. It is never returned for a secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<Data>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub driver: Option<Driver>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub templating: Option<Driver>,
    #[serde(flatten, skip_deserializing)]
    pub other: Map<String, Value>,
}

/// The content of a secret or config. It is base64 in JSON, and is never displayed otherwise.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Data(pub Vec<u8>);

impl fmt::Debug for Data {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("…")
    }
}

impl Serialize for Data {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Data {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // The base64 decoder's error is not used because it quotes the input.
        let text = String::deserialize(deserializer)?;
        let data = BASE64_STANDARD.decode(text).map_err(|_| serde::de::Error::custom("Data is not base64"))?;
        Ok(Self(data))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn secret_data_is_base64_and_redacted_in_debug_and_errors() {
        let text = r#"{"Name":"db","Labels":null,"Data":"aHVudGVyMg=="}"#;
        let spec: BlobSpec = serde_json::from_str(text).unwrap();
        assert_eq!(spec.data.as_ref().unwrap().0, b"hunter2");
        assert_eq!(serde_json::to_string(&spec).unwrap(), text);
        let debug = format!("{spec:?}");
        assert!(!debug.contains("hunter2") && !debug.contains("aHVudGVyMg"), "{debug}");
        let error = serde_json::from_str::<BlobSpec>(r#"{"Data":"hunter2!"}"#).unwrap_err().to_string();
        assert!(!error.contains("hunter2"), "{error}");
    }
}
