//! Reads the certificates in the `acme.json` of Traefik 1, 2 and 3. Accounts are not read, and errors quote nothing.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use skep_common::input;

/// The maximum size of an `acme.json` file.
pub const FILE_BYTES_MAX: usize = 32 << 20;
const HOSTS_MAX: usize = 5000;

/// A certificate entry of `acme.json`.
pub struct StoredCertificate {
    /// The host names for which Traefik ordered the certificate, in lower case. They are printable, but may be invalid.
    pub hosts: BTreeSet<String>,
    /// The certificate chain followed by its private key, in PEM format; `None` if either is missing or is not base64.
    pub pem: Option<Vec<u8>>,
}

/// Parses the certificates of all resolvers in Traefik's `acme.json`. The error says why the file has none that can be read.
pub fn parse(file: &[u8]) -> Result<Vec<StoredCertificate>, String> {
    input::check_size(file, FILE_BYTES_MAX).map_err(|error| error.to_string())?;
    let text = input::decode(file).map_err(|error| error.to_string())?;
    let root: Value = serde_json::from_str(&text)
        .map_err(|error| format!("it is not valid JSON ({error}): copy Traefik's acme.json again"))?;
    // Traefik 1 has one certificate store, and later versions have one for each certificate resolver.
    let resolvers = root.as_object().into_iter().flat_map(|root| root.values());
    let certificate_lists =
        [&root].into_iter().chain(resolvers).map(|resolver_json| field(resolver_json, &["Certificates", "Certs"]));
    let certificates: Vec<_> = certificate_lists.filter_map(Value::as_array).flatten().map(read_entry).collect();
    if let Some(index) = certificates.iter().position(|certificate| certificate.hosts.is_empty()) {
        return Err(format!("certificate {} has no domain: remove that entry", index + 1));
    }
    match certificates.iter().map(|certificate| certificate.hosts.len()).sum() {
        0 => Err("it has no certificates: use the file that Traefik's acme.storage option names".to_owned()),
        1..=HOSTS_MAX => Ok(certificates),
        _ => Err(format!("it has certificates for over {HOSTS_MAX} names: remove those that are no longer used")),
    }
}

fn read_entry(entry: &Value) -> StoredCertificate {
    let domain = field(entry, &["Domain", "Domains"]);
    let names = field(domain, &["SANs"]).as_array().into_iter().flatten().chain([field(domain, &["Main"])]);
    let normalize_domain = |name: &str| name.trim().trim_end_matches('.').to_lowercase().replace(char::is_control, "?");
    // Early releases of Traefik 1 put the certificate chain and private key in a nested object.
    let pem_object = Some(field(entry, &["Certificate"])).filter(|nested| nested.is_object()).unwrap_or(entry);
    let decode_base64_field = |names: &[&str]| STANDARD.decode(field(pem_object, names).as_str()?).ok();
    StoredCertificate {
        hosts: names.filter_map(Value::as_str).map(normalize_domain).filter(|name| !name.is_empty()).collect(),
        pem: decode_base64_field(&["Certificate"])
            .zip(decode_base64_field(&["Key", "PrivateKey"]))
            .map(|(chain, key)| [chain, key].join(&b'\n')),
    }
}

/// Looks up a JSON field by any of `names`, ignoring case as Go's JSON decoder does.
fn field<'a>(object: &'a Value, names: &[&str]) -> &'a Value {
    let mut fields = object.as_object().into_iter().flatten();
    let entry = fields.find(|(key, _)| names.iter().any(|name| key.eq_ignore_ascii_case(name)));
    entry.map_or(&Value::Null, |(_, field_value)| field_value)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn acme_json_of_every_traefik_version_is_parsed() {
        let domain = json!({"Main": "A.test.", "SANs": ["*.a.test", "a.test"]});
        let current = json!({"domain": {"main": "a.test", "sans": ["*.a.test"]}, "certificate": "Yw==", "key": "aw=="});
        for file in [
            json!({"DomainsCertificate": {"Certs": [{"Domains": domain, "Certificate": {"Certificate": "Yw==", "PrivateKey": "aw=="}}]}}),
            json!({"Account": {}, "Certificates": [{"Domain": domain, "Certificate": "Yw==", "Key": "aw=="}]}),
            json!({"unused": {"Account": null, "Certificates": null}, "certificates": {"Certificates": [current]}}),
        ] {
            let certificates = parse(format!("\u{feff}{file}\r\n").as_bytes()).unwrap();
            assert_eq!(certificates.len(), 1);
            assert_eq!(Vec::from_iter(&certificates[0].hosts), ["*.a.test", "a.test"]);
            assert_eq!(certificates[0].pem.as_deref().unwrap(), b"c\nk");
        }
    }

    #[test]
    fn damaged_acme_json_entry_is_returned_without_pem() {
        let file = br#"{"Certificates": [{"domain": {"main": "a.test"}, "certificate": "Yw==", "key": "!"}]}"#;
        assert_eq!(parse(file).unwrap()[0].pem, None);
    }

    #[test]
    fn invalid_empty_or_oversized_acme_json_is_rejected() {
        let many = json!({"Certificates": vec![json!({"domain": {"main": "a"}}); HOSTS_MAX + 1]}).to_string();
        for (file, expected) in [
            (&b""[..], "not valid JSON"),
            (b"\xff\xfe[\0]\0", "no certificates"),
            (b"{\"\xe9\": 1}", "save it as UTF-8"),
            (b"[1]", "no certificates"),
            (br#"{"Certificates": [1]}"#, "certificate 1 has no domain"),
            (many.as_bytes(), "over 5000 names"),
            (&vec![0; FILE_BYTES_MAX + 1], "32 MiB"),
        ] {
            let error = parse(file).err().unwrap();
            assert!(error.contains(expected), "{error}");
        }
    }
}
