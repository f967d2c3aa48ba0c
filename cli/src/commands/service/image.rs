//! Formats a service's image name for display.

/// An image as lists show it: without its digest, when it has a tag.
pub(crate) fn display_name(image: &str) -> String {
    match image.split_once('@') {
        Some((name_and_tag, _))
            if name_and_tag.rsplit('/').next().is_some_and(|last_component| last_component.contains(':')) =>
        {
            name_and_tag.to_owned()
        }
        _ => image.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_image_display_omits_digest_when_tagged() {
        assert_eq!(display_name("nginx:latest@sha256:ab"), "nginx:latest");
        assert_eq!(display_name("nginx@sha256:ab"), "nginx@sha256:ab");
        assert_eq!(display_name("h:5000/nginx"), "h:5000/nginx");
    }
}
