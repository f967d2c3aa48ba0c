//! Parses `--external-ca`: an external CA that signs the nodes' certificates.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use skep_common::input;
use skep_engine::docker::swarm::ExternalCa;

use super::csv;

/// `protocol=cfssl,url=https://HOST/PATH[,cacert=FILE]`
pub(crate) fn parse_external_ca(text: &str) -> Result<ExternalCa, String> {
    let (mut protocol, mut url, mut external_ca) = (None, None, ExternalCa::default());
    for field in csv::split_csv_fields(text)? {
        let Some((key, value)) = field.split_once('=') else {
            return Err(format!("invalid field '{field}' must be a key=value pair"));
        };
        match key.to_ascii_lowercase().as_str() {
            "protocol" if value.eq_ignore_ascii_case("cfssl") => protocol = Some("cfssl".to_owned()),
            "protocol" => return Err(format!("unrecognized external CA protocol {value}")),
            "url" => url = Some(value.to_owned()),
            "cacert" => external_ca.ca_cert = read_pem_certificate(value)?,
            _ => _ = external_ca.options.insert(key.to_owned(), value.to_owned()),
        }
    }
    external_ca.protocol = protocol.ok_or("the external-ca option needs a protocol= parameter")?;
    external_ca.url = url.ok_or("the external-ca option needs a url= parameter")?;
    Ok(external_ca)
}

/// Parses `--external-ca`, accepting an empty value, which makes the managers sign certificates themselves.
pub(crate) fn parse_optional_external_ca(text: &str) -> Result<Option<ExternalCa>, String> {
    (!text.is_empty()).then(|| parse_external_ca(text)).transpose()
}

fn read_pem_certificate(path: &str) -> Result<String, String> {
    if crate::remote::is_active() {
        return Err("--external-ca is not available through --host or SKEP_HOST".to_owned());
    }
    let text =
        input::read_text(path).map_err(|error| format!("unable to read CA cert for external CA: {path}: {error}"))?;
    match CertificateDer::from_pem_slice(text.as_bytes()) {
        Ok(_) => Ok(text),
        Err(_) => Err("CA cert for external CA must be in PEM format".to_owned()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn invalid_external_ca_flags_get_docker_error_messages() {
        let read = parse_external_ca("Protocol=CFSSL,url=https://x/y,a=b").unwrap();
        assert_eq!(
            (read.protocol.as_str(), read.url.as_str(), read.options["a"].as_str()),
            ("cfssl", "https://x/y", "b")
        );
        for (text, message) in [
            ("cfssl", "invalid field 'cfssl' must be a key=value pair"),
            ("protocol=scep,url=https://x", "unrecognized external CA protocol scep"),
            ("protocol=cfssl", "the external-ca option needs a url= parameter"),
            ("url=https://x", "the external-ca option needs a protocol= parameter"),
            ("protocol=cfssl,url=https://x,cacert=/dev/null", "CA cert for external CA must be in PEM format"),
        ] {
            assert_eq!(parse_external_ca(text).unwrap_err(), message);
        }
        assert!(
            parse_external_ca("cacert=/nowhere").unwrap_err().starts_with("unable to read CA cert for external CA: ")
        );
    }
}
