//! Loads the manual's YAML examples, and checks how they spell the keys of `x-skep`.
//! The manual's commands are parsed in `cli/src/args/manual_tests.rs`.

use std::fs;
use std::path::PathBuf;

use serde_json::Value;
use skep_tests::{Lab, program, swarm};

use crate::manual::{pages, repository, run_commands};

/// The first lines of the examples that are not Compose files, and are not loaded here.
const OTHER_FORMATS: [&str; 2] = [
    // Prometheus's configuration.
    "rule_files:",
    // A file in /etc/containers/registries.d.
    "docker:",
];

/// Creates what the examples refer to.
const SETUP: &str = r#"```console
node1# printf swordfish | skep secret create password -
node1# echo 'admin:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=' | skep secret create admins -
node1# skep backup target create offsite --url "$PWD/backups" --password password
```"#;
const TRAEFIK_FILE: &str = "http: {middlewares: {staff: {ipAllowList: {sourceRange: [10.0.0.0/8]}}}}";

/// The YAML code blocks, and the here-documents that write a YAML file, with their pages.
fn examples() -> Vec<(PathBuf, String)> {
    let mut examples = Vec::new();
    for page in pages() {
        let text = fs::read_to_string(&page).unwrap();
        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            let end = match (line.trim(), line.split_once("<<")) {
                ("```yaml" | "```yml", _) => "```",
                (_, Some((_, delimiter))) if line.contains(".yaml") || line.contains(".yml") => {
                    delimiter.trim_matches('\'')
                }
                ("services:" | "x-skep:" | "deploy:", _) => {
                    panic!("{}: a block lacks the language yaml", page.display())
                }
                _ => continue,
            };
            let indent = line.len() - line.trim_start().len();
            let body = lines.by_ref().take_while(|line| line.trim() != end);
            let body: Vec<&str> = body.map(|line| line.get(indent..).unwrap_or_default()).collect();
            examples.push((page.clone(), body.join("\n")));
        }
    }
    assert!(examples.len() > 10, "{examples:?}");
    examples
}

/// An example without `services` shows keys of one service. `stack plan` builds nothing, so an image replaces `build`.
fn to_stack_file(example: &str) -> String {
    match example.lines().any(|line| line == "services:") {
        true => example.replace("build: .\n", "image: app\n"),
        false => format!("services:\n  web:\n    image: nginx\n    {}", example.replace('\n', "\n    ")),
    }
}

#[test]
fn swarm_accepts_every_compose_example_in_the_manual() {
    let mut examples = examples();
    for start in OTHER_FORMATS {
        let listed = examples.iter().position(|(_, text)| text.starts_with(start));
        examples.remove(listed.unwrap_or_else(|| panic!("no example starts with {start}")));
    }
    let lab = Lab::without_images(1).unwrap();
    swarm::init(lab.node(1));
    run_commands(&lab, SETUP);
    let [stack_file, traefik_file] = ["stack.yaml", "traefik.yaml"].map(|name| lab.directory().join(name));
    fs::write(&traefik_file, TRAEFIK_FILE).unwrap();
    let mut errors = Vec::new();
    for (page, example) in examples {
        fs::write(&stack_file, to_stack_file(&example)).unwrap();
        let mut check = |arguments: &[&str]| {
            let mut command = lab.node(1).command(arguments);
            let finished = program::run(command.arg("-c").arg(&stack_file).env("DB_PASSWORD", "a")).unwrap();
            errors.extend((finished.code != 0).then(|| format!("{}:\n{example}\n{finished}", page.display())));
        };
        check(&["stack", "plan", "--resolve-image", "never", "shop"]);
        if example.contains("traefik.http.") {
            check(&["route", "check", "--traefik-dynamic", traefik_file.to_str().unwrap()]);
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n\n"));
}

#[test]
fn the_manual_lists_every_x_skep_key_and_spells_it_with_underscores() {
    let read = |name: &str| fs::read_to_string(repository().join("docs/reference").join(name)).unwrap();
    let (reference, schema) = (read("x-skep.md"), serde_json::from_str::<Value>(&read("x-skep.schema.json")).unwrap());
    // Flags and their options have hyphens, so only YAML and the code spans that look like it are searched.
    let mut snippets = examples();
    for page in pages() {
        let prose: String = fs::read_to_string(&page).unwrap().split("```").step_by(2).collect();
        let spans = prose.split('`').skip(1).step_by(2).filter(|span| span.contains("x-skep") || span.contains(": "));
        snippets.extend(spans.map(|span| (page.clone(), span.to_owned())));
    }
    let definitions = schema["definitions"].as_object().unwrap().values();
    for (key, _) in definitions.filter_map(|definition| definition["properties"].as_object()).flatten() {
        assert!(reference.contains(&format!("`{key}`")), "docs/reference/x-skep.md lacks {key}");
        let hyphenated = key.replace('_', "-");
        let is_misspelled = |word: &str| {
            word.strip_suffix(':') == Some(hyphenated.as_str())
                || word.starts_with("x-skep.") && word.contains(&hyphenated)
        };
        for (page, snippet) in snippets.iter().filter(|_| hyphenated != *key) {
            assert!(
                !snippet.split([' ', '\n', '{']).any(is_misspelled),
                "{}: write {key} in {snippet}",
                page.display()
            );
        }
    }
}
