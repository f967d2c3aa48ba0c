//! Merges a container's configuration with its image's for storing, and converts the stored result to kernel settings.
//! Pure.
//!
//! The merge rules match Docker's, and each submodule covers one group of settings. When a container is created,
//! [`merge_with_image_config`] combines the user's and the image's command, environment, labels, ports and health check, and the result is
//! stored. Every start converts that result to kernel settings with [`build_main_process`] (environment and capabilities),
//! [`parse_security_options`], [`to_kernel_mounts`] and [`resolve_resource_limits`]. The `create` command also calls all of these except
//! `to_kernel_mounts`, to reject invalid settings early.

mod command;
mod environment;
mod health;
mod labels;
mod limits;
mod mounts;
mod ports;
mod process;
mod security;

use skep_common::signal;
use skep_image::ImageConfig;

pub(crate) use self::environment::merge_env_variables as merge_variables;
pub(crate) use self::limits::{resolve_resource_limits, storage_size_limit};
pub(crate) use self::mounts::to_kernel_mounts;
pub(crate) use self::process::build_main_process;
pub(crate) use self::security::parse_security_options;
use crate::error::{Error, Result};
use crate::records::config::{ContainerConfig, ResolvedConfig};

/// Merges the user's configuration with the image's.
///
/// # Errors
/// [`Error::NoCommand`] if there is neither an entrypoint nor a command, [`Error::InvalidSignal`] for an invalid stop signal,
/// [`Error::InvalidConfig`] for an invalid health check.
pub(crate) fn merge_with_image_config(config: &ContainerConfig, image: &ImageConfig) -> Result<ResolvedConfig> {
    let (entrypoint, cmd) = command::resolve_entrypoint_and_cmd(config, image);
    if entrypoint.is_empty() && cmd.is_empty() {
        return Err(Error::NoCommand);
    }
    let stop_signal = config.stop_signal.clone().or_else(|| image.stop_signal.clone());
    let stop_signal = stop_signal.unwrap_or_else(|| "SIGTERM".to_owned());
    signal::parse(&stop_signal)?;
    let exposed_ports = ports::collect_exposed_ports(config, image);
    Ok(ResolvedConfig {
        entrypoint,
        cmd,
        env: environment::merge_env_variables(&config.env, &image.env),
        working_dir: first_non_empty(config.working_dir.as_deref(), &image.working_dir).unwrap_or("/").to_owned(),
        user: first_non_empty(config.user.as_deref(), &image.user).unwrap_or_default().to_owned(),
        labels: labels::merge_labels(&config.labels, &image.labels),
        stop_signal,
        stop_timeout: config.stop_timeout.unwrap_or(10),
        health: health::resolve_health_check(config.health.as_ref(), image)?,
        ports: ports::collect_published_ports(config, &exposed_ports),
        exposed_ports,
        own_ids: None,
    })
}

fn first_non_empty<'a>(first: Option<&'a str>, second: &'a str) -> Option<&'a str> {
    first.filter(|text| !text.is_empty()).or((!second.is_empty()).then_some(second))
}

/// Fixtures shared by the tests of several files.
#[cfg(test)]
mod fixtures {
    use skep_image::ImageConfig;

    pub(super) fn strings(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    pub(super) fn image() -> ImageConfig {
        ImageConfig {
            entrypoint: strings(&["/entry"]),
            cmd: strings(&["serve", "-v"]),
            env: strings(&["PATH=/image", "LANG=C"]),
            exposed_ports: strings(&["80/tcp", "53/udp"]),
            working_dir: "/srv".to_owned(),
            user: "www".to_owned(),
            labels: [("a".to_owned(), "image".to_owned()), ("b".to_owned(), "image".to_owned())].into(),
            stop_signal: Some("SIGQUIT".to_owned()),
            ..ImageConfig::default()
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use skep_image::ImageConfig;

    use super::fixtures::{image, strings};
    use super::merge_with_image_config;
    use crate::error::Error;
    use crate::records::config::ContainerConfig;

    #[test]
    fn image_config_fills_unset_container_options() {
        let mut config = ContainerConfig::default();
        config.labels.insert("a".to_owned(), "user".to_owned());
        let resolved = merge_with_image_config(&config, &image()).unwrap();
        assert_eq!((resolved.working_dir.as_str(), resolved.user.as_str()), ("/srv", "www"));
        assert_eq!((resolved.stop_signal.as_str(), resolved.stop_timeout), ("SIGQUIT", 10));
        assert_eq!((resolved.labels["a"].as_str(), resolved.labels["b"].as_str()), ("user", "image"));
        assert_eq!(
            merge_with_image_config(&config, &ImageConfig { cmd: strings(&["x"]), ..Default::default() })
                .unwrap()
                .working_dir,
            "/"
        );
        let bad = ContainerConfig { stop_signal: Some("NOPE".to_owned()), ..Default::default() };
        assert!(matches!(merge_with_image_config(&bad, &image()), Err(Error::InvalidSignal(_))));
    }
}
