//! Tests of the signature policy, from parsing its file to verifying a signature.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::error::Error as _;
use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{KeyPair, SigningKey as _};
use serde_json::{Value, json};
use skep_common::ErrorKind;

use super::*;
use crate::digest::Digest;

/// Evaluates the policy text for an image.
fn demands(policy: &str, image: &str) -> Result<Option<Demands>, PolicyError> {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("policy.json"), policy).unwrap();
    let files = PolicyFiles { policy: None, directories: vec!["/nonexistent".into(), directory.path().into()] };
    files.required_signatures(&image.parse().unwrap())
}

fn demands_of(requirement: Value, image: &str) -> Result<Option<Demands>, PolicyError> {
    demands(&json!({"default": [requirement]}).to_string(), image)
}

fn signed_by(keys: &[&KeyPair]) -> Value {
    let keys: Vec<String> = keys.iter().map(|key| STANDARD.encode(key.public_key_pem())).collect();
    json!({"type": "sigstoreSigned", "keyDatas": keys})
}

fn payload(digest: &Digest, name: &str) -> Value {
    json!({"critical": {
        "type": "cosign container image signature",
        "image": {"docker-manifest-digest": digest},
        "identity": {"docker-reference": name},
    }, "optional": {"creator": "somebody"}})
}

fn sign(key: &KeyPair, payload: &Value) -> Signature {
    let payload = payload.to_string().into_bytes();
    let signature = STANDARD.encode(key.sign(&payload).unwrap());
    Signature { payload: payload.into(), signature }
}

#[test]
fn signature_policy_scopes_for_image_are_ordered_from_most_to_least_specific() {
    let image: Reference = "a.b.io:5000/team/app:1".parse().unwrap();
    assert_eq!(
        policy_scopes_for_image(&image.name(), &image.tag_and_digest_suffix()),
        ["a.b.io:5000/team/app:1", "a.b.io:5000/team/app", "a.b.io:5000/team", "a.b.io:5000", "*.b.io", "*.io", ""]
    );
    let hub: Reference = "nginx".parse().unwrap();
    assert_eq!(
        policy_scopes_for_image(&hub.name(), &hub.tag_and_digest_suffix())[..2],
        ["docker.io/library/nginx:latest", "docker.io/library/nginx"]
    );
}

#[test]
fn signature_policy_applies_only_most_specific_scope() {
    let accept = json!([{"type": "insecureAcceptAnything"}]);
    let reject = json!([{"type": "reject"}]);
    let pinned = format!("a.io/team/app@{}", Digest::of(b""));
    let tagged = pinned.replace('@', ":bad@");
    let policy = json!({"default": reject, "transports": {
        "docker": {
            "a.io": accept, "a.io/team": reject, "a.io/team/app": accept, "a.io/team/app:bad": reject,
            "*.b.io": accept, "x.b.io": reject, "docker.io/library/nginx": accept,
        },
        "docker-daemon": {"": accept},
    }});
    for (image, section) in [
        ("a.io/app", None),
        ("a.io/team/other", Some("transports.docker.\"a.io/team\"")),
        ("a.io/teams/other", None),
        ("a.io/team/app", None),
        ("a.io/team/app:bad", Some("transports.docker.\"a.io/team/app:bad\"")),
        (pinned.as_str(), None),
        (tagged.as_str(), None),
        ("a.io:5000/app", Some("default")),
        ("y.z.b.io/app", None),
        ("x.b.io/app", Some("transports.docker.\"x.b.io\"")),
        ("b.io/app", Some("default")),
        ("nginx", None),
        ("busybox", Some("default")),
    ] {
        match (demands(&policy.to_string(), image), section) {
            (Ok(None), None) => {}
            (Err(error @ PolicyError::Rejected { .. }), Some(section)) => {
                assert_eq!(error.kind(), ErrorKind::Forbidden);
                assert!(error.to_string().contains(&format!("(in {section})")), "{image}: {error}");
            }
            (other, _) => panic!("{image}: {other:?}"),
        }
    }
    let everything = json!({"default": reject, "transports": {"docker": {"": accept}}}).to_string();
    assert!(demands(&everything, "a.io/app").unwrap().is_none());
}

#[test]
fn malformed_signature_policy_is_rejected_with_line_number() {
    for (text, expected) in [
        ("{", "EOF"),
        ("{}", "missing field `default`"),
        (r#"{"default": []}"#, "a list of requirements is empty"),
        ("{\"default\": [\n{\"type\": \"accept\"}]}", "unknown variant `accept`, expected one of"),
        (r#"{"default": [{"type": "reject", "more": 1}]}"#, "unknown field `more`"),
        (r#"{"default": [{"type": "reject"}], "other": 1}"#, "unknown field `other`"),
        (r#"{"default": [{"type": "reject"}], "transports": {"dir": {}, "dir": {}}}"#, r#""dir" is listed twice"#),
        (r#"{"default": [{"type": "sigstoreSigned"}]}"#, "one of keyPath"),
        (r#"{"default": [{"type": "sigstoreSigned", "keyPath": "a", "keyData": "YQ=="}]}"#, "one of keyPath"),
        (r#"{"default": [{"type": "sigstoreSigned", "keyData": "?"}]}"#, "not in base64"),
    ] {
        let error = demands(text, "a.io/app").unwrap_err();
        let cause = error.source().unwrap().to_string();
        assert!(
            matches!(error, PolicyError::Malformed { .. }) && error.to_string().contains("/policy.json"),
            "{error}"
        );
        assert!(cause.contains(expected) && cause.contains(" at line "), "{text}: {cause}");
    }
    let missing = PolicyFiles { policy: Some("/nonexistent/policy.json".into()), directories: Vec::new() };
    assert!(matches!(missing.required_signatures(&"a".parse().unwrap()), Err(PolicyError::Read { .. })));
}

#[test]
fn hostile_signature_policy_does_not_panic() {
    let mut signed = signed_by(&[&KeyPair::generate().unwrap()]);
    signed["signedIdentity"] = json!({"type": "remapIdentity", "prefix": "a.io/team", "signedPrefix": "b.io"});
    let accept = json!([{"type": "insecureAcceptAnything"}]);
    let valid = json!({
        "default": [{"type": "reject"}],
        "transports": {"docker": {"a.io/team": [signed], "*.io": accept}, "docker-daemon": {"": accept}},
    });
    assert!(demands(&valid.to_string(), "a.io/team/app").unwrap().is_some());
    skep_test_support::fuzz_json::each(&valid, |policy| _ = demands(&policy.to_string(), "a.io/team/app"));
}

#[test]
fn unsupported_policy_requirement_is_rejected_only_where_it_applies() {
    let gpg = json!({"type": "signedBy", "keyType": "GPGKeys", "keyPaths": ["/a"]});
    let fulcio = json!({"type": "sigstoreSigned", "fulcio": {"caPath": "/a"}, "rekorPublicKeyPath": "/b"});
    let rekor = json!({"type": "sigstoreSigned", "keyPath": "/a", "rekorPublicKeyData": "YQ=="});
    for (demand, name) in [(&gpg, "signedBy"), (&fulcio, "fulcio"), (&rekor, "rekorPublicKeyData")] {
        let error = demands_of(demand.clone(), "a.io/app").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NotSupported);
        assert!(error.to_string().contains(&format!("demands {name}")), "{error}");
        assert!(error.to_string().contains("with sigstoreSigned and a public key (keyPath)"), "{error}");
    }
    let other_scope =
        json!({"default": [{"type": "insecureAcceptAnything"}], "transports": {"docker": {"b.io": [gpg, fulcio]}}});
    assert!(demands(&other_scope.to_string(), "a.io/app").unwrap().is_none());
}

#[test]
fn signature_must_match_trusted_key_and_image() {
    let [key, second, other] = [(); 3].map(|()| KeyPair::generate().unwrap());
    let (digest, index) = (Digest::of(b"manifest"), Digest::of(b"index"));
    let requirements = demands_of(signed_by(&[&second, &key]), "a.io/app:1").unwrap().unwrap();
    let check = |signatures: &[Signature]| {
        requirements.check_image_signed(&[index, digest], signatures).map_err(|error| error.to_string())
    };
    let good = payload(&digest, "a.io/app:1");
    check(&[sign(&key, &good)]).unwrap();
    check(&[sign(&other, &good), sign(&second, &payload(&index, "a.io/app:1"))]).unwrap();

    let mut altered = sign(&key, &payload(&Digest::of(b"x"), "a.io/app:1"));
    altered.payload = good.to_string().into_bytes().into();
    let mut kind = good.clone();
    kind["critical"]["type"] = "atomic container signature".into();
    let mut with_unknown_field = good.clone();
    with_unknown_field["critical"]["until"] = "yesterday".into();
    for (signature, expected) in [
        (None, "it has no signature"),
        (Some(sign(&other, &good)), "signed with another key"),
        (Some(altered), "signed with another key"),
        (Some(Signature { signature: "?".into(), ..sign(&key, &good) }), "signed with another key"),
        (Some(sign(&key, &payload(&Digest::of(b"x"), "a.io/app:1"))), "its signature is for another manifest, sha256:"),
        (Some(sign(&key, &payload(&digest, "a.io/app"))), "it is signed as a.io/app, which"),
        (Some(sign(&key, &kind)), "its signature has the unsupported type \"atomic"),
        (Some(sign(&key, &with_unknown_field)), "unknown field `until`"),
    ] {
        let error = check(&Vec::from_iter(signature)).unwrap_err();
        assert!(
            error.starts_with("a.io/app:1 is not signed as the signature policy ") && error.contains(expected),
            "{error}"
        );
    }
}

#[test]
fn sigstore_bundle_is_accepted_unless_signed_identity_is_required() {
    const SIGN: &str = "https://sigstore.dev/cosign/sign/v1";
    let [key, other] = [(); 2].map(|()| KeyPair::generate().unwrap());
    let (manifest, digest) = (b"manifest", Digest::of(b"manifest"));
    let encoded = |bytes: &[u8]| STANDARD.encode(bytes);
    let enveloped = |key: &KeyPair, digest: &Digest, predicate: &str| {
        let statement = json!({
            "_type": "https://in-toto.io/Statement/v1", "predicateType": predicate, "predicate": {},
            "subject": [{"digest": {"sha256": digest.hex()}}],
        });
        let statement = statement.to_string();
        let signed = format!("DSSEv1 28 application/vnd.in-toto+json {} {statement}", statement.len());
        let signature = encoded(&key.sign(signed.as_bytes()).unwrap());
        json!({"mediaType": "application/vnd.dev.sigstore.bundle.v0.3+json", "dsseEnvelope": {
            "payload": encoded(statement.as_bytes()), "payloadType": "application/vnd.in-toto+json",
            "signatures": [{"sig": signature}],
        }})
    };
    let plain = |key: &KeyPair, signed: &[u8]| {
        json!({"messageSignature": {
            "messageDigest": {"algorithm": "SHA2_256", "digest": "AAAA"}, "signature": encoded(&key.sign(signed).unwrap()),
        }})
    };
    let check = |requirement: Value, bundle: &Value| {
        let signature = Signature::from_bundle(bundle.to_string().as_bytes(), &Arc::from(manifest.as_slice()));
        let requirements = demands_of(requirement, "a.io/app:1").unwrap().unwrap();
        requirements.check_image_signed(&[digest], &Vec::from_iter(signature)).map_err(|error| error.to_string())
    };
    let good = enveloped(&key, &digest, SIGN);
    check(signed_by(&[&key]), &good).unwrap();
    check(signed_by(&[&key]), &plain(&key, manifest)).unwrap();

    let mut doubled = good.clone();
    doubled["messageSignature"] = plain(&key, manifest)["messageSignature"].clone();
    let mut altered = enveloped(&key, &Digest::of(b"x"), SIGN);
    altered["dsseEnvelope"]["payload"] = good["dsseEnvelope"]["payload"].clone();
    let mut retyped = good.clone();
    retyped["dsseEnvelope"]["payloadType"] = "text/plain".into();
    for (bundle, expected) in [
        (enveloped(&other, &digest, SIGN), "signed with another key"),
        (plain(&other, manifest), "signed with another key"),
        (plain(&key, b"x"), "signed with another key"),
        (altered, "signed with another key"),
        (enveloped(&key, &Digest::of(b"x"), SIGN), "its signature is for another manifest, sha256:"),
        (enveloped(&key, &digest, "https://slsa.dev/provenance/v1"), "its signature is a \"https://slsa.dev"),
        (doubled, "it has no signature"),
        (retyped, "it has no signature"),
        (json!({}), "it has no signature"),
    ] {
        let error = check(signed_by(&[&key]), &bundle).unwrap_err();
        assert!(error.contains(expected), "{bundle}: {error}");
    }
    let mut with_identity = signed_by(&[&key]);
    with_identity["signedIdentity"] = json!({"type": "matchRepository"});
    let error = check(with_identity, &good).unwrap_err();
    assert!(error.contains("names no image") && error.contains("--new-bundle-format=false"), "{error}");
    skep_test_support::fuzz_json::each(&good, |bundle| _ = check(signed_by(&[&key]), &bundle));
}

#[test]
fn every_signature_requirement_must_be_satisfied() {
    let [one, two] = [(); 2].map(|()| KeyPair::generate().unwrap());
    let policy = json!({"default": [signed_by(&[&one]), signed_by(&[&two])]}).to_string();
    let (requirements, digest) = (demands(&policy, "a.io/app").unwrap().unwrap(), Digest::of(b""));
    let signature_by = |key: &KeyPair| sign(key, &payload(&digest, "a.io/app:latest"));
    requirements.check_image_signed(&[digest], &[signature_by(&one), signature_by(&two)]).unwrap();
    assert!(requirements.check_image_signed(&[digest], &[signature_by(&two), signature_by(&two)]).is_err());
}

#[test]
fn policy_key_path_is_loaded_and_errors_name_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("cosign.pub");
    let demand = || demands_of(json!({"type": "sigstoreSigned", "keyPath": path}), "a.io/app");
    assert!(matches!(demand(), Err(PolicyError::Read { path: file, .. }) if file == path));
    fs::write(&path, "no key").unwrap();
    assert!(matches!(demand(), Err(PolicyError::Key { path: file, .. }) if file == path));
    let key = KeyPair::generate().unwrap();
    fs::write(&path, key.public_key_pem()).unwrap();
    let digest = Digest::of(b"");
    demand()
        .unwrap()
        .unwrap()
        .check_image_signed(&[digest], &[sign(&key, &payload(&digest, "a.io/app:latest"))])
        .unwrap();
}

#[test]
fn registries_d_enables_sigstore_attachments_per_scope() {
    let write = |directory: &Path, name: &str, text: &str| {
        fs::create_dir_all(directory.join("registries.d")).unwrap();
        fs::write(directory.join("registries.d").join(name), text).unwrap();
    };
    let [user, system] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let directories = ["/nonexistent".into(), user.path().to_owned(), system.path().to_owned()];
    let uses_attachments =
        |repository: &str| AttachmentConfig::load(&directories).unwrap().uses_sigstore_attachments(repository, ":1");
    assert!(!uses_attachments("a.io/app"));
    write(system.path(), "default.yaml", "# Nothing.\ndefault-docker:\n  lookaside-staging: file:///var/lib\n");
    write(system.path(), "a.yaml", "docker:\n  a.io:\n    use-sigstore-attachments: true\n  b.io:\n");
    write(system.path(), "ignored.txt", "{");
    assert!(uses_attachments("a.io/app") && !uses_attachments("b.io/app"));
    write(user.path(), "a.yaml", "docker:\n  a.io/app:1:\n    use-sigstore-attachments: false\n");
    assert!(!uses_attachments("a.io/app") && uses_attachments("a.io/other"));
    write(user.path(), "a.yaml", "default-docker:\n  use-sigstore-attachments: true\n");
    assert!(uses_attachments("b.io/app"));
    write(user.path(), "b.yaml", "docker: [");
    let error = AttachmentConfig::load(&directories).unwrap_err().to_string();
    assert!(error.contains("registries.d/b.yaml is malformed"), "{error}");
}

#[test]
fn user_signature_policy_takes_precedence_over_system_policy() {
    let files = |variables: &[(&str, &str)]| {
        let value = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| OsString::from(value));
        PolicyFiles::for_environment(&Environment::new(value, 0))
    };
    let system = SYSTEM_DIRECTORIES.map(PathBuf::from).to_vec();
    assert_eq!(files(&[]), PolicyFiles { policy: None, directories: system.clone() });
    let found = files(&[("HOME", "/h"), ("CONTAINERS_POLICY_JSON", "/p")]);
    assert_eq!(found.policy.as_deref(), Some(Path::new("/p")));
    assert_eq!(found.directories, [vec!["/h/.config/containers".into()], system].concat());
}
