//! The scripts that package, describe, sign and publish a release.

use std::process::{Command, Stdio};
use std::time::Duration;

use skep_tests::{Finished, program, skep};

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// A temporary directory in which scripts run, with the functions of `tests/clients/release.sh`.
struct Publisher(tempfile::TempDir);

impl Publisher {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// The PID namespace ends the gpg-agent and the web server that the script starts.
    fn sh(&self, script: &str) -> Finished {
        let mut command = Command::new("unshare");
        command.args(["--net", "--pid", "--kill-child", "--mount-proc", "bash", "-euo", "pipefail", "-c"]);
        command.arg(format!("source \"$SOURCE/tests/clients/release.sh\"\n{script}"));
        command.env("SOURCE", SOURCE).env("SKEP", skep::binary().unwrap());
        command.env("CLIENTS", skep::target().join("clients")).current_dir(&self.0).stdin(Stdio::null());
        program::start(&mut command).unwrap().finish(Duration::from_secs(300)).unwrap()
    }
}

#[test]
fn release_tag_must_match_version_and_changelog() {
    let publisher = Publisher::new();
    let notes = |tag: &str, changelog: &str| {
        publisher.sh(&format!(
            "echo 'version = \"1.2.3\"' >Cargo.toml; printf '{changelog}' >CHANGELOG.md; release-notes {tag}"
        ))
    };
    let changelog = "## Unreleased\n\n## [1.2.3] - 2027-01-01\n### Added\n- new\n## [1.2.2]\n- old\n";
    assert_eq!(notes("v1.2.3", changelog).ok(), "### Added\n- new");
    notes("v1.2.2", changelog).fails_saying(1, &["Cargo.toml has version 1.2.3"]);
    notes("v1.2.3", "## Unreleased\n- newer\n## [1.2.3]\n- new\n").fails_saying(1, &["unreleased changes"]);
    notes("v1.2.3", "## [1.2.2]\n- old\n").fails_saying(1, &["no section for 1.2.3"]);
}

/// Only in `make test-all`.
mod extended {
    use std::collections::BTreeSet;

    use serde_json::Value;

    use super::*;

    #[test]
    fn actionlint_accepts_the_workflows() {
        Publisher::new().sh(r#"cd "$SOURCE"; "$CLIENTS/linters/bin/actionlint" .github/workflows/*.yml"#).ok();
    }

    #[test]
    fn packages_do_not_depend_on_the_builders_environment() {
        let publisher = Publisher::new();
        let first = publisher.sh("make_release 1.0.0; cat 1.0.0/SHA256SUMS").ok();
        assert_eq!(first.lines().count(), 9, "{first}");
        let second = publisher.sh("mkdir 'other place'; cd 'other place'; umask 077; taskset -pc 0 $$ >&2
            echo '%vendor somebody' >.rpmmacros
            HOME=$PWD TZ=XYZ-14 LC_ALL=C.UTF-8 GZIP=-1 DPKG_DEB_COMPRESSOR_LEVEL=1 make_release 1.0.0
            cat 1.0.0/SHA256SUMS");
        assert_eq!(second.ok(), first);
    }

    #[test]
    fn sbom_is_valid_and_lists_only_linked_components() {
        let publisher = Publisher::new();
        let generate = r#"SKEP_COMMIT=abc sbom 1.0.0 x86_64 "$SKEP" /dev/null | tee sbom.json"#;
        let text = publisher.sh(generate).ok();
        assert_eq!(publisher.sh(generate).ok(), text);
        publisher.sh("validate_sbom sbom.json").ok();
        publisher.sh("sed -i s/SHA-256/SHA-255/ sbom.json; validate_sbom sbom.json").fails_saying(1, &["SHA-255"]);

        let sbom: Value = serde_json::from_str(&text).unwrap();
        let column = |key: &str| -> BTreeSet<&str> {
            sbom["components"].as_array().unwrap().iter().map(|it| it[key].as_str().unwrap()).collect()
        };
        let names = column("name");
        assert!(names.is_superset(&["glibc", "libgcc", "rust-std", "libzstd", "ring", "openraft"].into()), "{names:?}");
        assert!(names.is_superset(&["@xterm/xterm", "@xterm/addon-fit"].into()), "{names:?}");
        assert!(names.is_disjoint(&["proptest", "serde_derive", "cc", "windows-sys"].into()), "{names:?}");
        let edges = sbom["dependencies"].as_array().unwrap().iter().flat_map(|it| it["dependsOn"].as_array().unwrap());
        assert_eq!(edges.map(|it| it.as_str().unwrap()).collect::<BTreeSet<_>>(), column("bom-ref"));
    }

    #[test]
    fn release_signing_rejects_bad_keys_and_files_and_can_be_undone() {
        let publisher = Publisher::new();
        let sh = |script: &str| publisher.sh(script);
        sh("make_release 1.0.0; cp -a 1.0.0 unsigned; make_key publisher rsa2048 --passphrase secret
            make_key curve ed25519; make_key expired rsa2048 --faked-system-time 20200101T000000")
        .ok();
        for (key, message) in
            [("", "set SIGNING_KEY"), ("nobody", "no secret key"), ("curve", "not RSA"), ("expired", "has expired")]
        {
            sh(&format!("SIGNING_KEY={key} sign 1.0.0")).fails_saying(1, &[message]);
        }
        for change in ["echo >>changed/install.sh", "rm changed/install.sh", "touch changed/.other.deb"] {
            sh(&format!("rm -rf changed; cp -a 1.0.0 changed; {change}; sign changed"))
                .fails_saying(1, &["do not match"]);
        }
        let workflow = r#"SECRET_KEY=$(gpg --batch --pinentry-mode loopback --passphrase secret -a --export-secret-keys publisher) \
            "$SOURCE/.github/sign" 1.0.0"#;
        sh(&format!("PASSPHRASE=wrong {workflow}")).fails_saying(1, &["is unchanged"]);
        assert!(sh(r#"SIGNING_KEY= "$SOURCE/.github/sign" 1.0.0"#).ok().contains("not signed"));
        sh("diff -r unsigned 1.0.0").ok();

        sh(&format!("PASSPHRASE=secret {workflow}")).ok();
        sh("cd 1.0.0; gpg --verify SHA256SUMS.asc SHA256SUMS; sha256sum --check SHA256SUMS").ok();
        let signatures = sh("rpm -qp --qf '%{RSAHEADER:pgpsig} %{SIGPGP:pgpsig} ' 1.0.0/*.rpm").ok();
        assert_eq!(signatures.matches("RSA/SHA256").count(), 6, "{signatures}");
        sh("cd 1.0.0; rpmsign --delsign *.rpm; sha256sum --check ../unsigned/SHA256SUMS").ok();
    }

    #[test]
    fn package_repository_signs_only_verified_releases_and_can_rotate_its_key() {
        let publisher = Publisher::new();
        let sh = |script: &str| publisher.sh(script);
        sh("make_key publisher rsa2048; make_key successor rsa2048; make_release 1.0.0").ok();
        sh("repository 1.0.0 site").fails_saying(1, &["is not signed"]);
        sh("sign 1.0.0; repository 1.0.0 site; repository 1.0.0 site; cp -a site before").ok();
        sh("mkdir -p foreign/dists; repository 1.0.0 foreign").fails_saying(1, &["another repository"]);
        for planted in ["site/releases/1.0.0/other_1_all.deb", "site/releases/.other_1_all.deb"] {
            sh(&format!("cp 1.0.0/*_all.deb {planted}; repository 1.0.0 site")).fails_saying(1, &["other_1_all.deb"]);
            sh(&format!("rm {planted}")).ok();
        }
        sh("mkdir again; cd again; SOURCE_DATE_EPOCH=1800000000 make_release 1.0.0; sign 1.0.0; repository 1.0.0 ../site")
            .fails_saying(1, &["with other contents"]);
        sh("SIGNING_KEY=successor repository 1.0.0 site").fails_saying(1, &["is not signed"]);
        sh("diff -r before site; SIGNING_KEY=successor; sign site/releases/1.0.0; repository site/releases/1.0.0 site")
            .ok();
        for manager in ["apt", "dnf"] {
            assert_eq!(sh(&format!("install_with {manager} site successor skep")).ok(), "1.0.0 x86_64");
        }
    }

    #[test]
    fn revoked_release_signing_subkey_is_rejected_and_can_be_replaced() {
        let publisher = Publisher::new();
        let sh = |script: &str| publisher.sh(script);
        sh(r#"make_key publisher rsa2048; make_release 1.0.0; source signing.sh; find_key
            add_subkey() { gpg --batch --passphrase '' --quick-add-key "$fingerprint" rsa2048 sign 1y; }
            add_subkey; sign 1.0.0
            printf 'key 1\nrevkey\ny\n1\n\ny\nsave\n' | gpg --batch --command-fd 0 --edit-key publisher
            add_subkey"#)
        .ok();
        sh("repository 1.0.0 site").fails_saying(1, &["is not signed"]);
        sh("sign 1.0.0; repository 1.0.0 site").ok();
    }

    #[test]
    fn apt_and_dnf_install_from_the_repository_and_refuse_forgeries() {
        let publisher = Publisher::new();
        let sh = |script: &str| publisher.sh(script);
        sh("make_key publisher rsa2048; make_key stranger rsa2048
            for version in 1.9.0 1.10.0; do make_release $version; sign $version; repository $version site; done")
        .ok();
        for (manager, older) in [("apt", "skep=1.9.0-1"), ("dnf", "skep-1.9.0")] {
            assert_eq!(sh(&format!("install_with {manager} site publisher skep-docker")).ok(), "1.10.0 x86_64");
            assert_eq!(sh(&format!("install_with {manager} site publisher {older}")).ok(), "1.9.0 x86_64");
        }
        let unsigned_rpm =
            "rpmsign --delsign releases/*/*.rpm; createrepo_c .; gpg --yes -abu publisher repodata/repomd.xml";
        for (manager, key, change, message) in [
            ("apt", "stranger", ":", "NO_PUBKEY"),
            ("apt", "publisher", "damage releases/*/*.deb", "Hash Sum mismatch"),
            ("apt", "publisher", "damage dists/stable/main/*/Packages*", "Hash Sum mismatch"),
            ("apt", "publisher", "sed -i s/skep/peks/ dists/stable/InRelease", "BADSIG"),
            ("dnf", "stranger", ":", "GPG signature verification error"),
            ("dnf", "publisher", "damage releases/*/*.rpm", "checksum doesn't match"),
            ("dnf", "publisher", "damage repodata/*primary*", "checksum doesn't match"),
            ("dnf", "publisher", "echo >>repodata/repomd.xml", "GPG signature verification error"),
            ("dnf", "publisher", unsigned_rpm, "is not signed"),
        ] {
            sh(&format!("rm -rf forged; cp -a site forged; cd forged; {change}")).ok();
            let code = if manager == "apt" { 100 } else { 1 };
            sh(&format!("install_with {manager} forged {key} skep")).fails_saying(code, &[message]);
            assert!(!publisher.0.path().join("root/usr/bin/skep").exists(), "{change}");
        }
    }
}
