//! Resolves a container's entrypoint and arguments from the user's and the image's.
//!
//! [`super::merge_with_image_config`] uses this module to determine a container's command line when the container is created.

use skep_image::ImageConfig;

use crate::records::config::ContainerConfig;

/// Returns the entrypoint and the arguments. If the user sets an entrypoint, the image's arguments are ignored too.
pub(super) fn resolve_entrypoint_and_cmd(config: &ContainerConfig, image: &ImageConfig) -> (Vec<String>, Vec<String>) {
    match &config.entrypoint {
        Some(entrypoint) => {
            let entrypoint = if entrypoint.concat().is_empty() { Vec::new() } else { entrypoint.clone() };
            (entrypoint, config.cmd.clone())
        }
        None if config.cmd.is_empty() => (image.entrypoint.clone(), image.cmd.clone()),
        None => (image.entrypoint.clone(), config.cmd.clone()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use crate::error::Error;
    use crate::records::config::ContainerConfig;
    use crate::records::resolve::fixtures::{image, strings};
    use crate::records::resolve::merge_with_image_config;

    fn args(config: &ContainerConfig) -> Vec<String> {
        let resolved = merge_with_image_config(config, &image()).unwrap();
        resolved.entrypoint.into_iter().chain(resolved.cmd).collect()
    }

    #[test]
    fn user_entrypoint_and_cmd_override_image_like_docker() {
        let args_with = |entrypoint: Option<&[&str]>, cmd: &[&str]| {
            args(&ContainerConfig { entrypoint: entrypoint.map(strings), cmd: strings(cmd), ..Default::default() })
        };
        assert_eq!(args_with(None, &[]), ["/entry", "serve", "-v"]);
        assert_eq!(args_with(None, &["sh"]), ["/entry", "sh"]);
        assert_eq!(args_with(Some(&["/bin/x"]), &[]), ["/bin/x"]);
        assert_eq!(args_with(Some(&["/bin/x"]), &["y"]), ["/bin/x", "y"]);
        assert_eq!(args_with(Some(&[""]), &["sh"]), ["sh"]);
        let nothing = ContainerConfig { entrypoint: Some(strings(&[""])), ..Default::default() };
        assert!(matches!(merge_with_image_config(&nothing, &image()), Err(Error::NoCommand)));
    }
}
