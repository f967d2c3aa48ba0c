//! Validates a registry's redirect targets and token server URLs, against SSRF and TLS downgrades.

use reqwest::Url;
use skep_http::{host_as_ip_address, is_cloud_metadata, is_internal_address};

/// Checks a redirect, which must not point to this host or to a cloud metadata service. It may go from https to http only if the content is
/// verified by its digest (`is_verified`), because some registries keep blobs in object stores without TLS.
pub(super) fn check_redirect(source_url: &Url, target_url: &Url, is_verified: bool) -> Result<(), &'static str> {
    match (source_url.scheme(), target_url.scheme()) {
        ("https", "http") if !is_verified => return Err("it downgrades https to http"),
        (_, "http" | "https") => {}
        _ => return Err("it is not an http or https URL"),
    }
    check_target_url(source_url, target_url)
}

/// Checks that `source_url` may refer the client to `target_url`, by a redirect or as its token server.
pub(super) fn check_target_url(source_url: &Url, target_url: &Url) -> Result<(), &'static str> {
    if !target_url.username().is_empty() || target_url.password().is_some() {
        return Err("it contains credentials");
    }
    if target_url.host_str() == source_url.host_str() {
        return Ok(());
    }
    if host_as_ip_address(target_url).is_some_and(is_cloud_metadata) {
        return Err("it is a cloud metadata address");
    }
    if has_internal_host(target_url) && !has_internal_host(source_url) {
        return Err("it is an address of this machine");
    }
    Ok(())
}

/// Whether the URL's host is literally an internal address. The resolver checks what DNS names resolve to.
fn has_internal_host(url: &Url) -> bool {
    let Some(host) = url.host_str() else { return true };
    match host_as_ip_address(url) {
        Some(address) => is_internal_address(address),
        None => host == "localhost" || host.ends_with(".localhost"),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(from: &str, to: &str, allowed: bool) {
        let (from, to) = (Url::parse(from).unwrap(), Url::parse(to).unwrap());
        assert_eq!(check_redirect(&from, &to, false).is_ok(), allowed, "{from} to {to}");
    }

    #[test]
    fn registry_redirect_to_local_or_metadata_address_or_http_is_rejected() {
        check("https://a.io/x", "https://cdn.io/y", true);
        check("http://10.0.0.1:5000/x", "http://10.0.0.2/y", true);
        check("http://127.0.0.1:5000/x", "http://127.0.0.1:6000/y", true);
        check("https://a.io/x", "http://a.io/x", false);
        check("https://a.io/x", "ftp://a.io/x", false);
        check("https://a.io/x", "https://user:pw@a.io/x", false);
        let cloud = ["169.254.169.254", "[fd00:ec2::254]", "100.100.100.200", "[::ffff:169.254.169.254]"];
        let local = ["127.0.0.1", "[::1]", "localhost", "[::ffff:127.0.0.1]", "[fe80::1]", "0.0.0.0"];
        for inside in cloud.into_iter().chain(local) {
            check("http://a.io/x", &format!("http://{inside}/x"), false);
        }
        // A local registry may redirect within this host, but never to a cloud metadata service.
        for inside in cloud {
            check("http://127.0.0.1:5000/x", &format!("http://{inside}/x"), false);
        }
    }
}
