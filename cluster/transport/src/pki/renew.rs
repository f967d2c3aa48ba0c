//! Validates node certificates and schedules their renewal, at a random point between 50 and 80 % of their lifetime.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_cluster_model::env::{Clock, Random};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::CaError;
use crate::{Caller, Credentials, WireError};

/// The validity period of the first certificate in a chain (PEM).
///
/// # Errors
/// If `chain_pem` does not contain a certificate.
pub fn certificate_validity_period(chain_pem: &[u8]) -> Result<Range<SystemTime>, CaError> {
    let malformed_error = || CaError::Malformed { what: "the node's certificate" };
    let der = CertificateDer::from_pem_slice(chain_pem).map_err(|_| malformed_error())?;
    let (_, certificate) = X509Certificate::from_der(&der).map_err(|_| malformed_error())?;
    let to_system_time = |seconds: i64| {
        u64::try_from(seconds).ok().and_then(|s| SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(s)))
    };
    let validity = certificate.validity();
    let valid_from = to_system_time(validity.not_before.timestamp()).ok_or_else(malformed_error)?;
    let valid_until = to_system_time(validity.not_after.timestamp()).ok_or_else(malformed_error)?;
    Ok(valid_from..valid_until)
}

/// A user-facing reason why a certificate with this validity cannot be used at `now`, if any.
pub fn validity_error(validity: &Range<SystemTime>, now: SystemTime) -> Option<String> {
    match now {
        now if now >= validity.end => Some(format!(
            "the node's certificate expired at {} (it is {} now): correct this node's clock if it is wrong; otherwise a \
             manager signs a new one by itself, and a worker must leave the swarm and join it again",
            format_rfc3339(validity.end),
            format_rfc3339(now)
        )),
        now if now < validity.start => Some(format!(
            "the node's certificate is valid from {} on (it is {} now): correct this node's clock if it is wrong; otherwise \
             the node asks for a new one, and a worker that gets none must leave the swarm and join it again",
            format_rfc3339(validity.start),
            format_rfc3339(now)
        )),
        _ => None,
    }
}

/// Validates a chain (PEM) that a manager has just issued, so that an unusable one does not replace a working one.
///
/// # Errors
/// If the chain cannot be read, or is not valid at `now`: then the manager's clock or this node's is wrong.
pub fn check_certificate_valid_now(chain_pem: &[u8], now: SystemTime) -> Result<(), CaError> {
    let validity = certificate_validity_period(chain_pem)?;
    match validity.contains(&now) {
        true => Ok(()),
        false => Err(CaError::Clock {
            from: format_rfc3339(validity.start),
            until: format_rfc3339(validity.end),
            now: format_rfc3339(now),
        }),
    }
}

/// Validates a chain (PEM) that a manager has just issued for `identity`, whose key is `key_pem`, so that an unusable one
/// does not replace a working one.
///
/// # Errors
/// If the certificate belongs to another node, does not chain to a root in `root_pem`, or is not valid at `now`.
pub fn verify_issued_certificate(
    root_pem: &[u8],
    chain_pem: &[u8],
    key_pem: &[u8],
    identity: &Caller,
    clock: &Arc<dyn Clock>,
) -> Result<(), CaError> {
    check_certificate_valid_now(chain_pem, clock.now())?;
    let to_ca_error = |error: WireError| CaError::NotOurs(skep_cluster_model::error::format_error_chain(&error));
    let issued_identity = Credentials::from_pem(root_pem, chain_pem, key_pem, clock).map_err(to_ca_error)?.identity;
    if (&issued_identity.node_id, &issued_identity.cluster_id) != (&identity.node_id, &identity.cluster_id) {
        return Err(CaError::NotOurs(format!(
            "the certificate was issued to node {} of swarm {}",
            issued_identity.node_id, issued_identity.cluster_id
        )));
    }
    crate::verify_pem_chain(root_pem, chain_pem, clock.now()).map_err(to_ca_error)
}

fn format_rfc3339(time: SystemTime) -> String {
    let time = OffsetDateTime::from(time).replace_nanosecond(0);
    time.ok().and_then(|time| time.format(&Rfc3339).ok()).unwrap_or_default()
}

/// When to start renewing a certificate with this validity period.
pub fn choose_renewal_time(validity: &Range<SystemTime>, rng: &dyn Random) -> SystemTime {
    let lifetime = validity.end.duration_since(validity.start).unwrap_or_default();
    validity.start + lifetime.mul_f64(rng.within(0.5..0.8))
}

#[cfg(test)]
mod tests {
    use skep_cluster_model::env::SystemRng;

    use super::*;

    #[test]
    fn certificate_validity_error_shows_validity_limit_and_current_time() {
        let start = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
        let validity = start..start + Duration::from_secs(3600);
        assert_eq!(validity_error(&validity, start), None);
        assert_eq!(
            validity_error(&validity, validity.end).unwrap(),
            "the node's certificate expired at 2001-09-09T02:46:40Z (it is 2001-09-09T02:46:40Z now): correct this node's \
             clock if it is wrong; otherwise a manager signs a new one by itself, and a worker must leave the swarm and \
             join it again"
        );
        assert!(
            validity_error(&validity, SystemTime::UNIX_EPOCH).unwrap().contains("is valid from 2001-09-09T01:46:40Z")
        );
    }

    #[test]
    fn certificate_renewal_is_at_50_to_80_percent_of_lifetime() {
        let start = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        let validity = start..start + Duration::from_secs(1000);
        for _ in 0..50 {
            let due = choose_renewal_time(&validity, &SystemRng).duration_since(start).unwrap();
            assert!(due >= Duration::from_secs(500) && due <= Duration::from_secs(800));
        }
    }
}
