//! Certificates from secrets.

use std::process::Command;

use super::HOST;
use crate::routes::certificates::{parse_bundle, x509};

/// A key, its certificate, and the issuer's.
fn issue(host: &str) -> [String; 3] {
    let ca = x509::new_root(1 << 60).unwrap();
    let leaf = x509::issue_leaf(&x509::load_issuer(&ca).unwrap(), host, 1 << 60).unwrap().certificate;
    [leaf.key_pem.0, leaf.chain_pem, ca.cert_pem]
}

/// The output of a script that runs in an empty directory.
fn shell(script: &str) -> Vec<u8> {
    let directory = tempfile::tempdir().unwrap();
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory.path()).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

#[test]
fn certificate_bundle_accepts_any_order_and_line_ending() {
    let parts = issue(HOST);
    let styles: [fn(&str) -> String; 3] =
        [str::to_owned, |part| format!("\u{feff}{}", part.replace('\n', "\r\n")), |part| part.trim().to_owned()];
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        for style in styles {
            let pem = order.map(|index| style(&parts[index])).concat();
            let certificate = parse_bundle(pem.as_bytes(), HOST).unwrap().certificate;
            assert_eq!(certificate.chain_pem, parts[1..].concat());
            assert_eq!(certificate.key_pem.0, parts[0]);
        }
    }
    let utf16: Vec<u8> = format!("\u{feff}{}", parts.concat()).encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(parse_bundle(&utf16, HOST), parse_bundle(parts.concat().as_bytes(), HOST));
}

#[test]
fn certificate_bundle_accepts_openssl_key_formats() {
    for generate in [
        "genrsa -traditional 2048",
        "genpkey -algorithm rsa",
        "ecparam -genkey -name secp384r1",
        "genpkey -algorithm ed25519",
    ] {
        let sign = format!("openssl req -x509 -key key -subj /CN=test -addext subjectAltName=DNS:{HOST}");
        let bundle = parse_bundle(&shell(&format!("openssl {generate} >key; cat key; {sign}")), HOST).unwrap();
        let canonical = format!("{}{}", bundle.certificate.chain_pem, bundle.certificate.key_pem.0);
        assert_eq!(parse_bundle(canonical.as_bytes(), HOST), Ok(bundle));
    }
}

#[test]
fn unusable_certificate_bundle_is_rejected_with_reason() {
    let ([key, leaf, _], [other_key, ..]) = (issue(HOST), issue(HOST));
    let generate = "openssl ecparam -genkey -name prime256v1 >key";
    let cases = [
        (shell(&format!("{generate}; openssl pkey -in key -aes128 -passout pass:secret")), "encrypted"),
        (shell(&format!("{generate}; openssl ec -in key -aes128 -passout pass:secret")), "encrypted"),
        (shell(&format!("{generate}; openssl req -x509 -key key -subj /CN=test -outform der")), "DER"),
        (shell(&format!("{generate}; cat key; openssl req -x509 -key key -subj /CN={HOST}")), "subjectAltName"),
        (format!("{other_key}{leaf}").into_bytes(), "does not match"),
        (format!("{key}{other_key}{leaf}").into_bytes(), "several private keys"),
        (format!("{key}{}", &leaf[..100]).into_bytes(), "incomplete"),
        (leaf.into_bytes(), "no private key"),
        (key.into_bytes(), "no certificate"),
        (b"\xff\xfe-\0".to_vec(), "not PEM"),
        (Vec::new(), "not PEM"),
    ];
    for (pem, reason) in cases {
        let error = parse_bundle(&pem, HOST).unwrap_err();
        assert!(error.contains(reason), "{reason}: {error}");
    }
}

#[test]
fn certificate_bundle_must_cover_host() {
    for (name, host, covers) in [
        ("*.example.com", HOST, true),
        ("*.example.com", "*.example.com", true),
        ("*.example.com", "example.com", false),
        ("*.example.com", "a.b.example.com", false),
        (HOST, "*.example.com", false),
        (HOST, "*", true),
        ("SHOP.example.com", HOST, true),
        ("10.0.0.1", "10.0.0.2", false),
        ("fd00::1", "[fd00::1]", true),
    ] {
        assert_eq!(parse_bundle(issue(name).concat().as_bytes(), host).is_ok(), covers, "{name} for {host}");
    }
}
