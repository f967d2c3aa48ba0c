//! Conventions for all source files, and the jobs that have only one implementation.

use regex::Regex;

use super::{assert_only_in, members, read, sources};

#[test]
fn every_source_file_starts_with_a_module_doc_comment() {
    for member in members() {
        for path in sources(&member) {
            let text = read(&path);
            assert!(text.starts_with("//!"), "{path} does not start with a module doc comment");
        }
    }
}

#[test]
fn product_code_does_not_hardcode_amd64() {
    // Names of architectures are translated in one place.
    assert_only_in(
        "",
        r#"linux/amd64|"amd64"|x86_64-unknown"#,
        &["runtime/common/src/architecture", "image/src/platform.rs", "runtime/src/kernel/seccomp/"],
    );
}

/// A renamed item keeps no alias: see "Compatibility" in CONTRIBUTING.md.
#[test]
fn no_item_is_deprecated() {
    assert_only_in("", r"#\[deprecated", &[]);
}

#[test]
fn spawn_blocking_is_called_only_from_allowlisted_wrapper_modules() {
    // The simulator replaces the threads of `cluster`.
    assert_only_in(
        "",
        r"task::(\{[^}]*)?spawn_blocking",
        &["runtime/common/src/blocking.rs", "cluster/{model/src/env,store/src/raft/files}.rs"],
    );
}

#[test]
fn http_clients_and_dns_resolver_come_from_skep_http() {
    // The OpenTelemetry exporter needs reqwest's blocking client.
    assert_only_in("", r"\WClient::builder\(\)|reqwest::(Client::new|get)\(", &["net/http/", "cli/src/traces.rs"]);
    assert_only_in(
        "",
        r"skep_image::(\{[^}]*)?((http|tls)_client|Resolver|resolve_(blocking|host)|install_crypto)",
        &[],
    );
}

#[test]
fn product_code_does_not_use_the_reader_of_the_tar_crate() {
    assert_only_in("", r"\Wtar::(Archive\W|\*|\{([^}]*\s)?Archive\W)", &[]);
}

/// `skep_common::input` decodes with one library call, so that every input accepts the same encodings.
#[test]
fn byte_order_marks_are_handled_in_one_place() {
    let marks = r"(?i)u\{feff\}|0xfeff|(0x|\\x)(ff(, 0x|\\x)fe|fe(, 0x|\\x)ff|ef(, 0x|\\x)bb)|(from|decode)_utf16";
    // The interface identifier of an IPv6 address has the same two bytes.
    assert_only_in("", marks, &["net/src/model/ipv6.rs"]);
    assert_only_in("", r"encoding_rs|save it as UTF-8", &["runtime/common/src/input.rs"]);
    // As in restic, a password may be binary after its mark.
    assert_only_in("", r"mark_length", &["runtime/common/src/input.rs", "runtime/volumes/src/backup/secrets.rs"]);
}

/// These words say nothing about a value. Use `request`, `response`, `output`, `event`, `timeout`, `env` and the like.
#[test]
fn local_variables_avoid_vague_words() {
    let vague = "asked|told|said|heard|news|wanted|given|begun|patience|surroundings|brain|anew";
    let binding = Regex::new(&format!(r"(?-u)(let (mut )?|\(\|)(\w+_)?({vague})(_\w+)?( =|:|\|)")).unwrap();
    let paths = members().into_iter().flat_map(|member| sources(&member));
    let found: Vec<_> =
        paths.filter_map(|path| Some(format!("{path}: {}", binding.find(&read(&path))?.as_str()))).collect();
    assert!(found.is_empty(), "rename these vague variables: {found:#?}");
}
