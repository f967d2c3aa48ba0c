//! Registry operations: `POST /images/NAME/push`, `GET /images/search`, `GET /distribution/NAME/json` and tag listing.

use serde::{Deserialize, Serialize};
use skep_common::blocking::try_blocking;
use skep_image::{Progress, PullOptions, Pushed, Reference, SearchResult};

use super::PlatformChoice;
use crate::docker::image::{Descriptor, Distribution};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::filters::Filters;

/// The maximum and the default number of search results.
const RESULTS_MAX: i64 = 100;
const RESULTS_DEFAULT: i64 = 25;

/// An image search request.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SearchImages {
    /// The search term, prefixed with the registry unless that is Docker Hub.
    pub term: String,
    /// The maximum number of results; 0 means Docker's default of 25.
    pub limit: i64,
    /// The filters `stars`, `is-official` and `is-automated`.
    pub filters: Filters,
}

impl Engine {
    /// Pushes the image with this tag and reports each layer to `progress`.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if no local image has this tag, or an error from the registry.
    pub async fn push_image(
        &self,
        reference: &Reference,
        platform: &PlatformChoice,
        options: &PullOptions,
        progress: &dyn Progress,
    ) -> Result<Pushed> {
        let (engine, name, platform) = (self.clone(), reference.clone(), platform.clone());
        let runtime = try_blocking(move || {
            let runtime = engine.runtime()?;
            if platform.0.is_some() {
                platform.check(&name.familiar_reference(), &runtime.images().resolve(&name.canonical())?)?;
            }
            Ok(runtime)
        })
        .await?;
        let pushed_image = skep_image::push(runtime.images(), reference, options, progress).await?;
        let (reference, id) = (reference.clone(), pushed_image.id);
        let record_event = try_blocking(move || {
            let labels = runtime.images().image(&id)?.config.labels;
            runtime.journal().record_image_event(
                "push",
                &reference.familiar_reference(),
                &reference.familiar_name(),
                &labels,
            );
            Ok(())
        });
        // The image may have been removed since the push.
        record_event.await.ok();
        Ok(pushed_image)
    }

    /// The local tags of a repository.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the repository has no local tag.
    pub fn local_tags(&self, repository: &Reference) -> Result<Vec<Reference>> {
        let tags = self.runtime()?.images().repository_tags(repository)?;
        match tags.is_empty() {
            true => Err(skep_image::PushError::NoImage { name: repository.familiar_name() }.into()),
            false => Ok(tags.into_iter().map(|(name, _)| name).collect()),
        }
    }

    /// The tags that a repository has at its registry.
    ///
    /// # Errors
    /// The registry returns an error.
    pub async fn remote_tags(&self, repository: &Reference, options: &PullOptions) -> Result<Vec<Reference>> {
        let tags = skep_image::remote_tags(repository, options).await?;
        Ok(tags.iter().filter_map(|tag| repository.tagged(tag)).collect())
    }

    /// Resolves a reference at its registry without pulling it.
    ///
    /// # Errors
    /// The registry returns an error.
    pub async fn image_distribution(&self, reference: &Reference, options: &PullOptions) -> Result<Distribution> {
        let resolved_manifest = skep_image::resolve_digest(reference, options).await?;
        let descriptor = Descriptor {
            media_type: Some(resolved_manifest.media_type),
            digest: Some(resolved_manifest.digest.to_string()),
            size: Some(resolved_manifest.size),
        };
        Ok(Distribution { descriptor, platforms: resolved_manifest.platforms.into_iter().map(Into::into).collect() })
    }

    /// Searches a registry for repositories.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid limit or filter, or a registry error.
    pub async fn search_images(&self, request: &SearchImages, options: &PullOptions) -> Result<Vec<SearchResult>> {
        let filters = &request.filters;
        filters.reject_unknown_keys(&["is-automated", "is-official", "stars"])?;
        let (official_filter, automated_filter) = (filters.flag("is-official")?, filters.flag("is-automated")?);
        let mut min_stars = 0;
        for text in filters.values("stars") {
            let invalid_filter_error = |_| Error::bad_argument(format!("invalid filter 'stars={text}'"));
            min_stars = text.parse::<i64>().map_err(invalid_filter_error)?.max(min_stars);
        }
        let limit = if request.limit == 0 { RESULTS_DEFAULT } else { request.limit };
        let limit = u32::try_from(limit).ok().filter(|limit| (1..=RESULTS_MAX).contains(&i64::from(*limit)));
        let limit = limit.ok_or_else(|| {
            Error::bad_argument(format!("limit {} is outside the range of [1, {RESULTS_MAX}]", request.limit))
        })?;
        let mut results = skep_image::search(&request.term, limit, options).await?;
        results.retain(|search_result| {
            search_result.star_count >= min_stars
                && official_filter.is_none_or(|official_filter| official_filter == search_result.is_official)
                && automated_filter.is_none_or(|automated_filter| automated_filter == search_result.is_automated)
        });
        Ok(results)
    }
}
