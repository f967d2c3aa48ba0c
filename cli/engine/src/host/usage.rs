//! `GET /system/df`: disk usage of images, containers, volumes and the build cache.

use serde::{Deserialize, Serialize};

use crate::docker::container::Summary;
use crate::docker::usage::DiskUsage;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::host::containers::ListContainers;
use crate::host::images::ListImages;
use crate::host::images::layer_usage::Layers;

/// A kind of object that uses disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The disk space used by images.
    Image,
    /// The disk space used by containers.
    Container,
    /// The disk space used by volumes.
    Volume,
    /// The build cache.
    BuildCache,
}

impl Kind {
    /// Every kind of object that uses disk space.
    pub const ALL: [Self; 4] = [Self::Image, Self::Container, Self::Volume, Self::BuildCache];

    /// Parses Docker's name for a kind of object in a disk usage request.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an unknown name.
    pub fn from_name(name: &str) -> Result<Self> {
        match name {
            "image" => Ok(Self::Image),
            "container" => Ok(Self::Container),
            "volume" => Ok(Self::Volume),
            "build-cache" => Ok(Self::BuildCache),
            _ => Err(Error::bad_argument(format!("unknown object type: {name}"))),
        }
    }

    /// This kind's field name in the disk usage response.
    pub fn field(self) -> &'static str {
        match self {
            Self::Image => "Images",
            Self::Container => "Containers",
            Self::Volume => "Volumes",
            Self::BuildCache => "BuildCache",
        }
    }

    /// The total disk usage of all objects of this kind.
    pub fn totals(self, usage: &DiskUsage) -> Totals {
        match self {
            Self::Image => image_totals(usage),
            Self::Container => container_totals(&usage.containers),
            Self::Volume => volume_totals(usage),
            Self::BuildCache => {
                let size = usage.build_cache.iter().map(|cache| cache.size).sum();
                let reclaimable = usage.build_cache.iter().filter(|cache| !cache.shared).map(|cache| cache.size).sum();
                Totals { active: 0, total: usage.build_cache.len(), reclaimable, size }
            }
        }
    }
}

/// Totals for one kind of object; sizes are in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Totals {
    /// The number of objects in use.
    #[serde(rename = "ActiveCount")]
    pub active: usize,
    /// The total number of objects.
    #[serde(rename = "TotalCount")]
    pub total: usize,
    /// The bytes that removing the unused objects would free.
    pub reclaimable: i64,
    /// The total size of all objects of this kind.
    #[serde(rename = "TotalSize")]
    pub size: i64,
}

impl std::iter::Sum for Totals {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            active: sum.active.saturating_add(part.active),
            total: sum.total.saturating_add(part.total),
            reclaimable: sum.reclaimable.saturating_add(part.reclaimable),
            size: sum.size.saturating_add(part.size),
        })
    }
}

fn image_totals(usage: &DiskUsage) -> Totals {
    let used_images = usage.images.iter().filter(|image| image.containers > 0);
    Totals {
        active: used_images.count(),
        total: usage.images.len(),
        reclaimable: usage.layers_size - usage.used_layers_size,
        size: usage.layers_size,
    }
}

fn container_totals(containers: &[Summary]) -> Totals {
    let writable_size = |container: &Summary| container.size_rw.unwrap_or(0);
    let is_active = |container: &&Summary| matches!(container.state.as_str(), "running" | "paused" | "restarting");
    let (active_containers, stopped_containers): (Vec<&Summary>, Vec<&Summary>) =
        containers.iter().partition(is_active);
    Totals {
        active: active_containers.len(),
        total: containers.len(),
        reclaimable: stopped_containers.into_iter().map(writable_size).sum(),
        size: containers.iter().map(writable_size).sum(),
    }
}

fn volume_totals(usage: &DiskUsage) -> Totals {
    let usage_records = usage.volumes.iter().filter_map(|volume| volume.usage_data);
    let sum_sizes = |unused_only: bool| -> i64 {
        usage_records
            .clone()
            .filter(|usage| usage.size >= 0 && (!unused_only || usage.ref_count == 0))
            .map(|usage| usage.size)
            .sum()
    };
    Totals {
        active: usage_records.clone().filter(|usage| usage.ref_count > 0).count(),
        total: usage.volumes.len(),
        reclaimable: sum_sizes(true),
        size: sum_sizes(false),
    }
}

impl Engine {
    /// The disk usage of each object of these kinds.
    ///
    /// # Errors
    /// The objects of one of the kinds cannot be read.
    pub fn disk_usage(&self, kinds: &[Kind]) -> Result<DiskUsage> {
        let includes_kind = |kind| kinds.contains(&kind);
        let mut usage = DiskUsage::default();
        // Containers are always listed, because volumes report how many use them.
        let list_request =
            ListContainers { all: true, size: includes_kind(Kind::Container), ..ListContainers::default() };
        let containers = self.list_containers(&list_request)?;
        if includes_kind(Kind::Image) {
            let mut images = self.runtime()?.images().list()?;
            usage.layers_size = Layers::from_images(&images).total_size();
            images.retain(|image| containers.iter().any(|container| container.image_id == image.id.to_string()));
            usage.used_layers_size = Layers::from_images(&images).total_size();
            let list_request = ListImages { shared_size: true, containers: true, ..ListImages::default() };
            usage.images = self.list_images(&list_request)?;
        }
        if includes_kind(Kind::Volume) {
            usage.volumes = self.list_volumes_with_usage(&containers)?;
        }
        if includes_kind(Kind::BuildCache) {
            usage.build_cache = self.build_cache_usage()?;
        }
        if includes_kind(Kind::Container) {
            usage.containers = containers;
        }
        Ok(usage)
    }
}
