//! Handles the swarm secrets that store alert webhook URLs. Error messages never include any part of such a secret.

use hyper::Uri;
use itertools::Itertools;
use skep_cluster_api::{AlertFormat, AlertTarget};
use skep_cluster_model::Blob;
use skep_cluster_model::error::Error;
use skep_cluster_store::View;
use skep_common::input;

const URL_BYTES_MAX: usize = 4096;

/// Returns an alert target's URL from the current version of the secret that holds it.
pub(crate) fn read(secret: &Blob, format: AlertFormat) -> Result<String, String> {
    let url = match secret.template_driver.is_empty() {
        true => parse(secret.version(secret.version).map_or(&[][..], |version| &version.data), format),
        false => Err("is a template, which only a task can expand: use a plain secret".into()),
    };
    url.map_err(|reason| format!("secret {} {reason}", secret.name()))
}

fn parse(data: &[u8], format: AlertFormat) -> Result<String, String> {
    const INVALID: &str = "is not a URL: store one line of the form https://HOST[:PORT]/PATH";
    if data.len() > URL_BYTES_MAX {
        return Err("has more than 4096 bytes: store only the URL".into());
    }
    let text = input::decode(data).map_err(|error| format!("cannot be read: {error}"))?;
    let text = text.trim();
    if !text.is_ascii() || text.contains('#') {
        return Err("contains # or a character that is not ASCII: percent-encode it".into());
    }
    let uri: Uri = text.parse().map_err(|_| INVALID)?;
    let authority = uri.authority().filter(|authority| !authority.host().is_empty()).ok_or(INVALID)?;
    let has_valid_port = authority.port_u16().is_some() || authority.as_str().ends_with(authority.host());
    if !matches!(uri.scheme_str(), Some("http" | "https")) || !has_valid_port {
        return Err(INVALID.into());
    }
    if format == AlertFormat::Ntfy && uri.path().ends_with('/') {
        return Err("does not end in an ntfy topic: use https://HOST/TOPIC".into());
    }
    Ok(text.to_owned())
}

/// The current version of the secret that holds the alert target's URL.
pub(crate) fn version(view: &View, target: &AlertTarget) -> u64 {
    view.blobs().get(target.secret_id.as_str()).map_or(0, |secret| secret.version)
}

fn users<'a>(view: &'a View, secret: &'a Blob) -> impl Iterator<Item = &'a AlertTarget> {
    view.alert_targets().filter(|target| target.secret_id == secret.id.as_str())
}

/// Refuses a version of a secret that an alert target could not use as its URL.
pub(crate) fn check_fits_targets(view: &View, secret: &Blob) -> Result<(), Error> {
    users(view, secret).try_for_each(|target| {
        let target_error = |reason| Error::bad_argument(format!("alert target {}: {reason}", target.name));
        read(secret, target.format()).map(drop).map_err(target_error)
    })
}

pub(crate) fn check_not_used_by_targets(view: &View, secret: &Blob) -> Result<(), Error> {
    let target_names = users(view, secret).map(|target| &target.name).join(" ");
    if target_names.is_empty() {
        return Ok(());
    }
    let name = secret.name();
    Err(Error::in_use(format!("secret '{name}' is in use by alerts: free it by `skep alert target rm {target_names}`")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alert_target_secret_must_hold_single_http_url() {
        for url in ["https://a.test/b?c=d", "http://user:pass@[::1]:8080/b", "http://[::1]", "https://:token@a.test/b"]
        {
            assert_eq!(parse(format!("\u{feff}{url}\r\n").as_bytes(), AlertFormat::Json), Ok(url.to_owned()));
        }
        let long = format!("http://a/{}", "b".repeat(URL_BYTES_MAX));
        for url in [
            "\n",
            "a.test/b",
            "ftp://a/b",
            "http://a/\nhttp://b/",
            "http://a:99999/",
            "http://:80",
            "http://a/#b",
            &long,
        ] {
            assert!(parse(url.as_bytes(), AlertFormat::Json).is_err(), "{url}");
        }
        assert!(parse(b"http://a/\xe4", AlertFormat::Json).unwrap_err().contains("UTF-8"));
        assert!(parse(b"https://a.test", AlertFormat::Ntfy).unwrap_err().contains("topic"));
    }
}
