//! Platforms, and the choice of an image for one from an index.
//!
//! Field names and values: OCI image specification, `image-index.md`. Called by the pull.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use skep_common::ErrorKind;
use thiserror::Error;

/// Why a text is not a platform.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "invalid platform {text:?}: unknown operating system or architecture; expected OS/ARCHITECTURE or OS/ARCHITECTURE/VARIANT, such as linux/amd64"
)]
pub struct PlatformError {
    /// The input text.
    pub text: String,
}

impl PlatformError {
    /// The kind of failure: always a bad argument.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        ErrorKind::BadArgument
    }
}

/// An operating system and a CPU architecture.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Platform {
    /// The operating system as a GOOS name: `linux`.
    #[serde(default)]
    pub os: String,
    /// The architecture as a GOARCH name: `amd64`, `arm64`.
    #[serde(default)]
    pub architecture: String,
    /// The CPU variant: `v8`, `v7`; on amd64 `v1` to `v4`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variant: Option<String>,
}

impl Platform {
    /// The platform of this host.
    #[must_use]
    pub fn host() -> Platform {
        let architecture = skep_common::host_architecture();
        let variant = match architecture {
            "amd64" => Some(x86_microarchitecture_level()),
            "arm64" => Some("v8"),
            "arm" => Some("v7"),
            _ => None,
        };
        Platform { os: "linux".into(), architecture: architecture.into(), variant: variant.map(str::to_owned) }
    }

    /// How well an image built for `offered` suits this platform: higher is better, and `None` means that it cannot run.
    fn compatibility_score(&self, offered: &Platform) -> Option<u32> {
        if offered.os != self.os || skep_common::to_go_architecture(&offered.architecture) != self.architecture {
            return None;
        }
        let baseline_level = match self.architecture.as_str() {
            "amd64" => 1,
            "arm64" => 8,
            "arm" => 7,
            _ => 0,
        };
        let supported_level = variant_number(self.variant.as_deref()).unwrap_or(baseline_level);
        let offered = variant_number(offered.variant.as_deref()).unwrap_or(baseline_level.min(supported_level));
        (offered <= supported_level).then_some(offered)
    }

    /// Whether an image built for `image_platform` runs on this platform. An image that declares no architecture is accepted.
    #[must_use]
    pub fn can_run_image_for(&self, image_platform: &Platform) -> bool {
        image_platform.architecture.is_empty() || self.compatibility_score(image_platform).is_some()
    }

    /// The index of the best offered platform; the first wins a tie.
    pub(crate) fn choose_best_match<'a>(
        &self,
        available_platforms: impl Iterator<Item = Option<&'a Platform>>,
    ) -> Option<usize> {
        let mut best_match: Option<(usize, u32)> = None;
        let mut without_platform = Vec::new();
        let mut entry_count = 0;
        for (position, platform) in available_platforms.enumerate() {
            entry_count += 1;
            let Some(platform) = platform else {
                without_platform.push(position);
                continue;
            };
            if let Some(score) = self.compatibility_score(platform)
                && best_match.is_none_or(|(_, best_score)| score > best_score)
            {
                best_match = Some((position, score));
            }
        }
        // If an index has a single entry without a platform, choose that entry.
        best_match
            .map(|(position, _)| position)
            .or((entry_count == 1).then(|| without_platform.first().copied()).flatten())
    }
}

fn variant_number(variant: Option<&str>) -> Option<u32> {
    variant?.trim_start_matches('v').parse().ok()
}

#[cfg(target_arch = "x86_64")]
fn x86_microarchitecture_level() -> &'static str {
    use std::arch::is_x86_feature_detected as has;
    if !(has!("sse3") && has!("ssse3") && has!("sse4.1") && has!("sse4.2") && has!("popcnt")) {
        return "v1";
    }
    if !(has!("avx") && has!("avx2") && has!("bmi1") && has!("bmi2") && has!("fma") && has!("lzcnt")) {
        return "v2";
    }
    if !(has!("avx512f") && has!("avx512bw") && has!("avx512cd") && has!("avx512dq") && has!("avx512vl")) {
        return "v3";
    }
    "v4"
}

#[cfg(not(target_arch = "x86_64"))]
fn x86_microarchitecture_level() -> &'static str {
    "v1"
}

impl FromStr for Platform {
    type Err = PlatformError;

    fn from_str(text: &str) -> Result<Platform, PlatformError> {
        let parts: Vec<&str> = text.split('/').collect();
        let well_formed =
            |part: &&str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
        if !(2..=3).contains(&parts.len()) || !parts.iter().all(well_formed) {
            return Err(PlatformError { text: text.into() });
        }
        Ok(Platform {
            os: parts[0].to_ascii_lowercase(),
            architecture: skep_common::to_go_architecture(&parts[1].to_ascii_lowercase()).into(),
            variant: parts.get(2).map(|variant| variant.to_ascii_lowercase()),
        })
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.os, self.architecture)?;
        match &self.variant {
            Some(variant) => write!(formatter, "/{variant}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use super::*;

    fn choose(host: &str, offered: &[&str]) -> Option<usize> {
        let offered: Vec<Platform> = offered.iter().map(|text| text.parse().unwrap()).collect();
        host.parse::<Platform>().unwrap().choose_best_match(offered.iter().map(Some))
    }

    #[test]
    fn platform_match_picks_highest_compatible_variant() {
        assert_eq!(choose("linux/amd64", &["linux/arm64", "linux/amd64"]), Some(1));
        assert_eq!(choose("linux/amd64/v3", &["linux/amd64/v4", "linux/amd64/v2", "linux/amd64"]), Some(1));
        assert_eq!(choose("linux/amd64/v1", &["linux/amd64/v2"]), None);
        assert_eq!(choose("linux/amd64", &["linux/amd64", "linux/amd64"]), Some(0));
        assert_eq!(choose("linux/arm/v6", &["linux/arm/v7", "linux/arm/v5", "linux/arm/v6"]), Some(2));
        assert_eq!(choose("linux/arm64", &["linux/arm64/v8"]), Some(0));
        assert_eq!(choose("linux/amd64", &["windows/amd64", "unknown/unknown"]), None);
    }

    #[test]
    fn sole_index_entry_without_platform_is_selected() {
        let host: Platform = "linux/amd64".parse().unwrap();
        assert_eq!(host.choose_best_match([None].into_iter()), Some(0));
        assert_eq!(host.choose_best_match([None, None].into_iter()), None);
        assert_eq!(host.choose_best_match([None, Some(&host)].into_iter()), Some(1));
    }

    #[test]
    fn image_for_other_architecture_or_os_cannot_run() {
        let runs = |host_platform: &str, image_platform: &str| {
            host_platform.parse::<Platform>().unwrap().can_run_image_for(&image_platform.parse().unwrap())
        };
        assert!(runs("linux/amd64", "linux/amd64") && runs("linux/arm64", "linux/arm64/v8"));
        assert!(!runs("linux/arm64", "linux/amd64") && !runs("linux/amd64", "windows/amd64"));
        assert!(Platform::host().can_run_image_for(&Platform {
            os: String::new(),
            architecture: String::new(),
            variant: None
        }));
    }

    #[test]
    fn platform_strings_are_parsed_and_normalized() {
        assert_eq!("linux/x86_64".parse::<Platform>().unwrap().to_string(), "linux/amd64");
        assert_eq!("linux/arm/v7".parse::<Platform>().unwrap().to_string(), "linux/arm/v7");
        for text in ["", "linux", "linux/", "a/b/c/d", "linux/am d64"] {
            assert!(text.parse::<Platform>().is_err(), "{text}");
        }
        assert_eq!(Platform::host().os, "linux");
    }
}
