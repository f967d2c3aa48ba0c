//! Imports a TLS certificate obtained by another ACME client. The swarm treats the certificate as issued by its configured ACME server, and
//! renews it with that server.

use skep_cluster_api::{
    CertificateImport, ImportCertificateRequest, ImportCertificateResponse, RouteCertificate, StoreAction,
};
use skep_cluster_model::error::Error;
use skep_cluster_model::executor::is_staging_directory;
use skep_cluster_store::View;
use skep_routes::{Resolved, Tls};
use x509_parser::pem::parse_x509_pem;

use super::bundle::{Bundle, parse_bundle};
use super::driver::record_of;
use super::{spares, withdrawn};
use crate::routes::RouteResolver;

const PEM_BYTES_MAX: usize = 64 << 10;
/// Substrings of the names of the current and former issuers of Let's Encrypt's staging directory.
const STAGING_ISSUERS: [&str; 2] = ["(STAGING)", "Fake LE "];

/// Returns the import response and the store actions that perform the import. `directory` is the swarm's ACME directory. Fails only if no
/// certificate can be imported.
pub(super) fn decide(
    view: &View,
    resolved_routes: &Resolved,
    directory: &str,
    request: &ImportCertificateRequest,
    now_ns: i64,
) -> Result<(ImportCertificateResponse, Vec<StoreAction>), Error> {
    if is_staging_directory(directory) {
        return Err(Error::conflict(
            "the swarm uses a staging directory: first select the one that is to renew the certificates, \
             with \"skep swarm update --acme-directory URL\"",
        ));
    }
    let respond = |outcome: CertificateImport, reason: &str, actions| {
        Ok((ImportCertificateResponse { outcome: outcome.into(), reason: reason.to_owned() }, actions))
    };
    let respond_skipped = |reason| respond(CertificateImport::Skipped, reason, Vec::new());
    let cert_bundle = match parse(request, now_ns) {
        Ok(cert_bundle) if cert_bundle.expires_at_ns <= now_ns => {
            return respond_skipped("the certificate has expired");
        }
        Ok(cert_bundle) if is_staging(&cert_bundle) => {
            return respond_skipped("the certificate is from a staging directory");
        }
        Ok(cert_bundle) => cert_bundle,
        Err(reason) => return respond(CertificateImport::Refused, &reason, Vec::new()),
    };
    let stored_record = record_of(view, &cert_bundle.certificate.host);
    // A stored certificate that was issued later may have replaced a leaked key, so it is kept even if it expires earlier.
    let supersedes_import = |existing_certificate: &RouteCertificate| {
        existing_certificate.issuer == directory
            && existing_certificate.expires_at_ns > now_ns
            && (existing_certificate.expires_at_ns >= cert_bundle.expires_at_ns
                || existing_certificate.valid_from_ns > cert_bundle.valid_from_ns)
    };
    if supersedes_import(&stored_record) || spares::of(view, &stored_record.id).iter().any(supersedes_import) {
        return respond(CertificateImport::Unchanged, "", Vec::new());
    }
    if withdrawn::contains(view, &cert_bundle.certificate.chain_pem) {
        return respond_skipped("its key was withdrawn by \"skep route renew\", so the host needs a new certificate");
    }
    let mut record = stored_record.clone();
    cert_bundle.install(&mut record, directory, now_ns);
    let actions = spares::replace(view, &stored_record, record, now_ns);
    let uses_internal_ca =
        |resolved_routes: &Resolved| resolved_routes.certificates.get(&stored_record.id) == Some(&Tls::Internal);
    if uses_internal_ca(resolved_routes) {
        // A Traefik router without a resolver uses the internal CA only while its host has no ACME certificate.
        let mut next_view = View::clone(view);
        next_view.apply_speculatively(&actions, now_ns);
        if uses_internal_ca(&RouteResolver::default().resolve(&next_view)) {
            let reason = "its route uses the internal CA: give it tls=acme, and import again";
            return respond(CertificateImport::Refused, reason, Vec::new());
        }
    }
    respond(CertificateImport::Imported, "", actions)
}

fn parse(request: &ImportCertificateRequest, now_ns: i64) -> Result<Bundle, String> {
    if request.pem.len() > PEM_BYTES_MAX {
        return Err(format!("the chain and the key are larger than {} KiB", PEM_BYTES_MAX >> 10));
    }
    let host = skep_routes::route_name(&request.host).map_err(|error| error.to_string())?;
    if host == "*" || host.contains('/') {
        return Err("this is not a host name".to_owned());
    }
    let cert_bundle = parse_bundle(&request.pem, &host)?;
    if cert_bundle.valid_from_ns > now_ns {
        return Err("the certificate is not valid yet: check the leader's clock".to_owned());
    }
    Ok(cert_bundle)
}

/// Whether the certificate is from a staging CA. Only its issuer shows that, because Traefik retains its certificates when its ACME
/// directory changes.
fn is_staging(cert_bundle: &Bundle) -> bool {
    let pem = parse_x509_pem(cert_bundle.certificate.chain_pem.as_bytes()).ok();
    let issuer = pem.and_then(|(_, pem)| pem.parse_x509().ok().map(|leaf| leaf.issuer().to_string()));
    issuer.is_some_and(|issuer| STAGING_ISSUERS.iter().any(|name| issuer.contains(name)))
}
