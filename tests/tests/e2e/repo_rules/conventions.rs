//! Conventions for all source files, and the jobs that have only one implementation.

use regex::Regex;

use super::{PRODUCT, assert_only_in, members, read, sources};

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
        &["runtime/common/src/blocking.rs", "cluster/src/{env,raft/files}.rs"],
    );
    // The function in `cli/base` is a released adapter for the engine's error type.
    assert_only_in("", r"fn (run_blocking|blocking<)", &["{runtime/common,cli/base}/src/blocking.rs", "cluster/src/"]);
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
