//! `swarm upgrade` and install.sh accept and refuse the same signatures.

use std::fs;
use std::path::{Path, PathBuf};

use skep_tests::host::Host;
use skep_tests::releases::write_release;
use skep_tests::signing::Signer;
use skep_tests::{Finished, Lab, skep};

const INSTALL_SH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../cli/packaging/install.sh");
const BINARY: &[u8] = b"#!/bin/sh\nmkdir -p /etc/skep; touch /run/executed\n";

struct Fixture {
    host: Host,
    release: PathBuf,
    lab: Lab,
}

impl Fixture {
    fn new() -> Self {
        let lab = Lab::without_images(1).unwrap();
        let release = lab.directory().join("release");
        write_release(&release, "x86_64", BINARY).unwrap();
        Self { host: Host::new(&lab, 1).unwrap(), release, lab }
    }

    fn signer(&self, name: &str) -> Signer {
        Signer::new(self.lab.directory(), name).unwrap()
    }

    fn run_both(&self, key: Option<&Path>) -> [Finished; 2] {
        let mut flags = vec!["--from", self.release.to_str().unwrap()];
        flags.extend(key.iter().flat_map(|key| ["--key", key.to_str().unwrap()]));
        let commands = [format!("'{}' swarm upgrade", skep::binary().unwrap().display()), format!("sh '{INSTALL_SH}'")];
        commands.map(|command| self.host.sh(&format!("rm -f /run/executed; {command} {}", flags.join(" "))))
    }

    /// Returns how many of the two warned that they verified nothing.
    #[track_caller]
    fn accept(&self, key: Option<&Path>) -> usize {
        let [upgrade, install] = self.run_both(key);
        let warnings = format!("{}{}", upgrade.stderr, install.stderr).matches("signature was not verified").count();
        // The release is opened first.
        upgrade.fails_saying(1, &["not a swarm manager"]);
        install.ok();
        assert!(self.host.path("/run/executed").exists());
        warnings
    }

    #[track_caller]
    fn refuse(&self, key: Option<&Path>, reason: &str) {
        for finished in self.run_both(key) {
            finished.fails_saying(1, &[reason]);
        }
        assert!(!self.host.path("/run/executed").exists());
    }
}

#[test]
fn upgrade_and_install_require_release_signed_by_configured_key() {
    let fixture = Fixture::new();
    let (publisher, other_signer, release) =
        (fixture.signer("publisher"), fixture.signer("stranger"), &fixture.release);
    let key = publisher.public_key();
    assert_eq!(fixture.accept(None), 2);
    fixture.refuse(Some(&key), "Download the signature");
    publisher.sign(release).unwrap();
    assert_eq!(fixture.accept(Some(&key)), 0);

    // install.sh has saved the key, and a failed run does not replace it.
    fixture.refuse(Some(&other_signer.public_key()), "another key");
    assert_eq!(fixture.accept(None), 0);
    write_release(release, "x86_64", &[BINARY, b"\n"].concat()).unwrap();
    fixture.refuse(None, "changed after they were signed");
    let signature = release.join("SHA256SUMS.asc");
    publisher.gpg(&["--output", signature.to_str().unwrap(), "--clearsign", INSTALL_SH]).unwrap();
    fixture.refuse(None, "not a detached signature");

    other_signer.sign(release).unwrap();
    fixture.refuse(None, "another key");
    other_signer.revoke().unwrap();
    fixture.refuse(Some(&other_signer.public_key()), "the key is revoked");
    publisher.sign(release).unwrap();
    publisher.expire().unwrap();
    fixture.refuse(Some(&key), "the key has expired");
    fixture.host.sh("mount --bind /dev/null $(command -v gpgv)").ok();
    fixture.refuse(None, "cannot run gpgv");
}

#[test]
fn install_script_keeps_release_key_after_late_failure() {
    let fixture = Fixture::new();
    let publisher = fixture.signer("publisher");
    write_release(&fixture.release, "x86_64", b"#!/bin/sh\n[ $1 = --version ] || exit 7\n").unwrap();
    publisher.sign(&fixture.release).unwrap();
    let [_, install] = fixture.run_both(Some(&publisher.public_key()));
    install.fails_saying(7, &[]);
    write_release(&fixture.release, "x86_64", BINARY).unwrap();
    fixture.refuse(None, "changed after they were signed");
}

#[test]
fn release_key_file_may_be_binary_or_hold_several_public_keys() {
    let fixture = Fixture::new();
    let (signers, key) = (["old", "new"].map(|name| fixture.signer(name)), fixture.lab.directory().join("key"));
    signers[1].sign(&fixture.release).unwrap();
    fixture.refuse(Some(&key), "cannot read the release key");
    signers[1].gpg(&["--output", key.to_str().unwrap(), "--export"]).unwrap();
    assert_eq!(fixture.accept(Some(&key)), 0);
    let both = signers.each_ref().map(|signer| fs::read_to_string(signer.public_key()).unwrap()).concat();
    let edited = both.replacen("\n\n", "\nComment: old\n\n", 1).replace('\n', "\r\n");
    fs::write(&key, format!("\u{feff}{edited}")).unwrap();
    assert_eq!(fixture.accept(Some(&key)), 0);
    let with_private_key = both + &signers[1].gpg(&["--armor", "--export-secret-keys"]).unwrap();
    for content in ["", "<html>", &with_private_key] {
        fs::write(&key, content).unwrap();
        fixture.refuse(Some(&key), "is not an OpenPGP public key");
    }
}

#[test]
fn release_key_file_with_appended_key_update_is_rejected() {
    let fixture = Fixture::new();
    let (publisher, key) = (fixture.signer("publisher"), fixture.lab.directory().join("key"));
    let export = || {
        publisher.gpg(&["--output", key.to_str().unwrap(), "--export"]).unwrap();
        (fs::read(publisher.public_key()).unwrap(), fs::read(&key).unwrap())
    };
    publisher.sign(&fixture.release).unwrap();
    let (old_text, old_binary) = export();
    publisher.revoke().unwrap();
    let (new_text, new_binary) = export();
    // The second packet. Each has a header of two bytes, which ends with its length.
    let rest = &new_binary[2 + usize::from(new_binary[1])..];
    let revocation = rest[..2 + usize::from(rest[1])].to_vec();
    for (old, new, reason) in [
        (&old_text, &new_text, "second copy"),
        (&old_binary, &new_binary, "second copy"),
        (&old_binary, &revocation, "separate revocation"),
        (&old_text, &new_binary, "not an OpenPGP public key"),
        (&old_binary, &new_text, "not an OpenPGP public key"),
    ] {
        fs::write(&key, [&old[..], new].concat()).unwrap();
        fixture.refuse(Some(&key), reason);
    }
}
