//! Docker API types for disk usage: `GET /system/df`.

use serde::{Deserialize, Serialize};

use super::{container, image, volume};

/// Everything that can be removed, with its size in bytes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DiskUsage {
    pub layers_size: i64,
    /// The part of the total layer size that belongs to images used by containers.
    #[serde(skip)]
    pub used_layers_size: i64,
    pub images: Vec<image::Summary>,
    pub containers: Vec<container::Summary>,
    pub volumes: Vec<volume::Volume>,
    pub build_cache: Vec<BuildCache>,
}

/// A build cache entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BuildCache {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "Type")]
    pub kind: String,
    pub in_use: bool,
    pub shared: bool,
    pub size: i64,
}
