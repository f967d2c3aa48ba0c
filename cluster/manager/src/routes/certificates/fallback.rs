//! The certificate of `--proxy-fallback-cert`.

use skep_cluster_model::Blob;
use skep_cluster_store::View;
use skep_routes::config::FALLBACK_HOST;

use super::parse_bundle;
use crate::routes::secrets::{find_secret, secret_data};

/// The certificate in a secret of `--proxy-fallback-cert`, and when it expires.
pub(crate) fn fallback_certificate(secret: &Blob) -> Result<(skep_routes::config::Certificate, i64), String> {
    let mut cert_bundle =
        parse_bundle(secret_data(secret)?, "*").map_err(|reason| format!("secret {}: {reason}", secret.name()))?;
    FALLBACK_HOST.clone_into(&mut cert_bundle.certificate.host);
    Ok((cert_bundle.certificate, cert_bundle.expires_at_ns))
}

/// What `route ls` reports about the fallback certificate.
pub(crate) fn fallback_warning(view: &View, now_ns: i64) -> Option<String> {
    let name = Some(&view.proxy_options().fallback_cert_secret).filter(|name| !name.is_empty())?;
    match find_secret(view, name).and_then(|secret| fallback_certificate(secret)) {
        Ok((_, expires_at_ns)) => (expires_at_ns <= now_ns)
            .then(|| format!("the fallback certificate has expired: replace it with `skep secret update {name}`")),
        Err(reason) => Some(format!("the fallback certificate is not served: {reason}")),
    }
}
