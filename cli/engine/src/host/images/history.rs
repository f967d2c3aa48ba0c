//! `GET /images/NAME/history`: lists the steps that built an image.

use skep_image::{HistoryEntry, Image, Reference};

use super::PlatformChoice;
use crate::docker::NEVER_SECONDS;
use crate::docker::image::HistoryItem;
use crate::engine::Engine;
use crate::error::Result;

/// The ID of a history entry that has no local image.
const MISSING: &str = "<missing>";

impl Engine {
    /// How an image was built, the last step first.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the image does not exist or is for another platform.
    pub fn image_history(&self, name: &str, platform: &PlatformChoice) -> Result<Vec<HistoryItem>> {
        let image = self.runtime()?.images().resolve(name)?;
        platform.require_requested_platform(name, &image)?;
        Ok(build_history_items(&image))
    }
}

fn build_history_items(image: &Image) -> Vec<HistoryItem> {
    let mut layer_sizes = image.layers.iter().map(|layer| i64::try_from(layer.size).unwrap_or(i64::MAX));
    let placeholder_steps =
        vec![HistoryEntry::default(); if image.history.is_empty() { image.layers.len() } else { 0 }];
    let to_item = |history_entry: &HistoryEntry| HistoryItem {
        id: MISSING.to_owned(),
        created: history_entry
            .created
            .as_ref()
            .and_then(|time| time.parse().ok())
            .map_or(NEVER_SECONDS, |time: jiff::Timestamp| time.as_second()),
        created_by: history_entry.created_by.clone().unwrap_or_default(),
        tags: None,
        size: if history_entry.empty_layer { 0 } else { layer_sizes.next().unwrap_or_default() },
        comment: history_entry.comment.clone().unwrap_or_default(),
    };
    let mut items: Vec<HistoryItem> = image.history.iter().chain(&placeholder_steps).map(to_item).collect();
    items.reverse();
    if let Some(newest_item) = items.first_mut() {
        newest_item.id = image.id.to_string();
        newest_item.tags = Some(image.references.iter().map(Reference::familiar_reference).collect());
    }
    items
}
