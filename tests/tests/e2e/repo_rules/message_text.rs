//! Code decides by kinds and fields, not by the text of a message. This rule counts every place that looks into such a text.

use std::collections::BTreeMap;

use regex::Regex;

use super::PRODUCT;

/// Wording that a release has made part of a format. Add nothing here.
const RELEASED_FORMATS: &[(&str, usize)] = &[
    ("cli/docker-types/src/node.rs", 2),
    ("cli/engine/src/swarm/membership/quorum.rs", 1),
    ("cluster/agent/src/step.rs", 3),
    ("cluster/model/src/migrate/views.rs", 19),
    ("cluster/manager/src/releases/probe.rs", 1),
    ("image/src/registry/transport/mod.rs", 2),
];

/// Output of other programs, which have no other way to report it.
const OTHER_PROGRAMS: &[(&str, usize)] = &[
    ("cli/client/src/credentials.rs", 1),
    ("cli/engine/src/host/firewall/firewalld.rs", 1),
    ("cli/engine/src/host/firewall/ufw.rs", 2),
    ("cli/src/format/build/steps.rs", 1),
    ("net/src/host/firewalld.rs", 1),
    ("runtime/src/kernel/cgroup/systemd.rs", 1),
];

/// The result is only the wording of another message.
const REWORDING: &[(&str, usize)] = &[
    ("cli/api/src/query.rs", 2),
    ("cli/compose/src/config.rs", 1),
    ("cli/compose/src/yaml.rs", 4),
    ("cli/engine/src/swarm/volumes/list.rs", 1),
    ("cli/engine/src/swarm/volumes/operations.rs", 1),
    ("cli/src/args/usage.rs", 1),
    ("cli/src/commands/events.rs", 1),
    ("cli/src/commands/service/tasks.rs", 2),
    ("cli/src/commands/volume/follow.rs", 1),
    ("cluster/worker/src/convert/template.rs", 1),
    ("cluster/api/src/volume.rs", 1),
    ("cluster/model/src/objects/convergence.rs", 1),
    ("cluster/model/src/objects/node.rs", 1),
    ("cluster/src/node/leader_proxy.rs", 1),
    ("cluster/manager/src/orchestrator/order.rs", 1),
    ("cluster/transport/src/lib.rs", 2),
    ("cluster/manager/src/volumes/steps.rs", 3),
    ("net/routes/src/values.rs", 1),
    ("runtime/common/src/error.rs", 1),
    ("runtime/common/src/template/mod.rs", 1),
    ("runtime/src/kernel/container.rs", 1),
    ("runtime/src/kernel/pre_exec.rs", 1),
];

/// Command names, file formats and a test fixture, which only look like messages.
const NO_MESSAGES: &[(&str, usize)] = &[
    ("cli/engine/src/host/compose/fixture.rs", 1),
    ("cli/engine/src/installation/migrate/raft_log.rs", 1),
    ("cli/src/remote/policy.rs", 3),
    ("cli/src/remote/server.rs", 1),
    ("cluster/store/src/backup/key_file.rs", 2),
    ("image/src/policy/signature.rs", 1),
    ("runtime/src/oci/resources.rs", 1),
];

/// The start of a string literal that has several words.
const PROSE: &str = r#""[^"\n]*(?:[a-z]{2}:? [a-z`]|[a-z]{3}: "| [a-z]{3,} )"#;
const SEARCH: &str =
    r"\.(?:contains|(?:starts|ends)_with|strip_(?:pre|suf)fix|r?split(?:_once)?|r?find|trim_(?:start|end)_matches)\(";
/// A value that is named like a message.
const MESSAGE: &str = concat!(
    r"(?:\b|_)(?:message|err|error|reason|cause|problem|warning|note|failure|trouble|stderr|waits_for|waits_out)(?:_text|_header|\(\))?",
    r"(?:\s*\.(?:as_str|as_deref|to_string|to_lowercase|trim|trim_end)\(\)\??)*"
);

/// Counts in each file the searches in a message, and the searches for or comparisons with prose, also through a constant.
fn count_places(files: &[(String, String)]) -> BTreeMap<&str, usize> {
    let definition = Regex::new(&format!(r"(pub\S* )?const (\w+): &str =\s*{PROSE}")).unwrap();
    let mut constants = Vec::new();
    for (path, code) in files {
        constants.extend(definition.captures_iter(code).map(|it| (it[2].to_owned(), it.get(1).is_some(), path)));
    }
    let text = format!(r"(?:{PROSE}|(?:\w+::)*([A-Z][A-Z_]+)\b)");
    let pattern = format!(
        r#"{MESSAGE}(?:\s*{SEARCH}[^|]| [!=]= (?:"[^"]|[A-Z_]{{4}}))|(?:{SEARCH}|[!=]= )(?:&|Some\(|format!\()*{text}|Some\({text}[^()\n]*\) =>"#
    );
    let place = Regex::new(&pattern.replace(r"\b", r"(?-u:\b)")).unwrap();
    let counts = files.iter().map(|(path, code)| {
        let is_prose =
            |name: &str| constants.iter().any(|(it, is_shared, file)| it == name && (*is_shared || *file == path));
        let constant_names = place.captures_iter(code).map(|it| it.get(1).or(it.get(2)));
        (path.as_str(), constant_names.filter(|name| name.is_none_or(|name| is_prose(name.as_str()))).count())
    });
    counts.filter(|(_, count)| *count > 0).collect()
}

#[test]
fn product_code_does_not_match_on_error_message_text() {
    let mut found = count_places(&PRODUCT);
    let mut allowed = [RELEASED_FORMATS, OTHER_PROGRAMS, REWORDING, NO_MESSAGES].concat();
    allowed.retain(|(path, count)| found.get(path) != Some(count) || found.remove(path).is_none());
    assert!(
        found.is_empty() && allowed.is_empty(),
        "use a kind or a field in: {found:?}\noutdated exceptions: {allowed:?}"
    );
}

#[test]
fn rule_about_message_text_sees_each_form_of_matching() {
    for (code, is_seen) in [
        ("message.split([' ', ':']).any(|word| task.id == *word)", true),
        ("status\n    .message\n    .find(separator)", true),
        ("status.message().contains(name)", true),
        ("error.to_string().ends_with(&suffix)", true),
        ("task.status.message == PAUSED", true),
        ("text.contains(\"not found\")", true),
        ("line.starts_with(&format!(\"No such {kind}\"))", true),
        ("const GONE: &str = \"the node left\"; it == Self::GONE", true),
        ("const GONE: &str = \"the node left\"; match it { Some(GONE) => 1 }", true),
        ("const PREFIX: &str = \"sha256:\"; name.starts_with(PREFIX)", false),
        ("error.kind() == ErrorKind::NotFound", false),
    ] {
        assert_eq!(!count_places(&[(String::new(), code.to_owned())]).is_empty(), is_seen, "{code}");
    }
}
