//! Projects for tests.
#![allow(clippy::unwrap_used, clippy::panic)]

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::Path;

use skep_compose::{Environment, Loaded, Project, Request, Warning, load};

use crate::error::Result;

/// A project that sets every key of the Compose specification.
const EVERY_KEY: &str = include_str!("../../../../compose/tests/every_key.yaml");

/// A project's conversion result, in any text form, and its warnings.
pub(crate) type RecordedCall = (String, Vec<String>);

/// Loads a project named `app` from a single Compose file containing `text`.
pub(crate) fn project(text: &str) -> Project {
    loaded(text).unwrap().project
}

/// A fake file reader that returns the contents of the files referenced by the test Compose file [`EVERY_KEY`].
pub(crate) fn read_neighbour(path: &Path) -> io::Result<String> {
    match path.to_str() {
        Some("/p/base.yaml") => Ok("services:\n  base: {labels: {from: base}}\n".to_owned()),
        Some("/p/words.env") => Ok("WORD='a'\n".to_owned()),
        _ => Err(io::Error::from(io::ErrorKind::NotFound)),
    }
}

fn loaded(compose_yaml: &str) -> Result<Loaded, String> {
    let read_file = |path: &Path| match path.to_str() {
        Some("/p/compose.yaml") => Ok(compose_yaml.to_owned()),
        _ => read_neighbour(path),
    };
    let request = Request {
        files: vec!["/p/compose.yaml".into()],
        directory: "/p".into(),
        name: Some("app".to_owned()),
        environment: Environment::from([("WORD".to_owned(), "b".to_owned())]),
        env_files: Vec::new(),
        profiles: Vec::new(),
        services: Vec::new(),
        is_raw: false,
        read: &read_file,
    };
    load(&request).map_err(|error| error.to_string())
}

/// Returns the lines of the test Compose file [`EVERY_KEY`], minus the keys that `convert_project` rejects. Each rejection error must
/// include the key's line number.
pub(crate) fn accepted_keys(convert_project: impl Fn(&Project) -> Result<()>) -> Vec<&'static str> {
    let mut lines: Vec<&str> = EVERY_KEY.lines().collect();
    // Check that the Compose loader accepts every key of the specification.
    project(EVERY_KEY);
    while let Err(message) = loaded(&lines.join("\n"))
        .and_then(|loaded_project| convert_project(&loaded_project.project).map_err(|error| error.to_string()))
    {
        let index = line_in(&message) - 1;
        assert!(!lines[index].is_empty(), "{message}");
        lines = without(&lines, index);
    }
    lines
}

/// The keys that `convert_project` neither applies nor refuses: removing them does not change the result. Those without a warning are in
/// parentheses.
pub(crate) fn dropped(convert_project: impl Fn(&Project) -> Result<RecordedCall>) -> Vec<String> {
    let accepted_lines = accepted_keys(|project| convert_project(project).map(drop));
    let convert_lines = |accepted_lines: &[&str]| -> Result<RecordedCall, String> {
        let Loaded { project, warnings } = loaded(&accepted_lines.join("\n"))?;
        let (request, extra_warnings) = convert_project(&project).map_err(|error| error.to_string())?;
        Ok((request, warnings.iter().map(Warning::to_string).chain(extra_warnings).collect()))
    };
    let (request, baseline_warnings) = convert_lines(&accepted_lines).unwrap();
    baseline_warnings.iter().for_each(|message| _ = line_in(message));

    let (mut handled_keys, mut ignored_keys, mut ancestors) =
        (BTreeSet::new(), BTreeSet::new(), Vec::<(usize, &str)>::new());
    let (mut next_index, mut warned_keys) = (0, BTreeSet::new());
    for (index, line) in accepted_lines.iter().enumerate() {
        let key = line.split_once(':').map(|(key, _)| key.trim_start()).filter(|key| !key.starts_with(['#', '-']));
        let Some(key) = key.filter(|_| index >= next_index) else { continue };
        ancestors.retain(|(ancestor_depth, _)| *ancestor_depth < depth(line));
        ancestors.push((depth(line), key));
        let path = ancestors.iter().map(|(_, key)| *key).collect::<Vec<_>>().join(".");
        let child_lines = below(&accepted_lines, index);
        match convert_lines(&without(&accepted_lines, index)) {
            Ok((other_request, other_warnings)) if other_request == request && other_warnings == baseline_warnings => {
                // For a YAML key with nested keys, check the nested keys instead.
                if accepted_lines[child_lines].iter().all(|line| line.is_empty()) {
                    ignored_keys.insert(path);
                }
            }
            Ok((other_request, _)) if other_request == request => {
                // Only the warnings differ, so the conversion warns that it ignores this key. The warning covers the nested keys too.
                next_index = child_lines.end;
                warned_keys.insert(path.clone());
                handled_keys.insert(path);
            }
            _ => _ = handled_keys.insert(path),
        }
    }
    let keys = ignored_keys.difference(&handled_keys).map(|key| format!("({key})")).chain(warned_keys);
    keys.map(|key| key.replace("services.web.", "").replace("services.work.", "")).collect()
}

/// The line number that an error message refers to.
fn line_in(message: &str) -> usize {
    let line = message.strip_prefix("/p/compose.yaml:").and_then(|rest| rest.split(':').next()?.parse().ok());
    line.unwrap_or_else(|| panic!("no line is named: {message}"))
}

fn depth(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

/// The range of lines nested under a key.
fn below(lines: &[&str], index: usize) -> Range<usize> {
    let ends_block = |line: &&str| !line.is_empty() && depth(line) <= depth(lines[index]);
    let count = lines[index + 1..].iter().position(ends_block);
    index + 1..count.map_or(lines.len(), |count| index + 1 + count)
}

/// Returns the YAML lines, with the key at `index` and its nested keys blanked out.
fn without<'a>(lines: &[&'a str], index: usize) -> Vec<&'a str> {
    let mut lines = lines.to_vec();
    let block_end = below(&lines, index).end;
    lines[index..block_end].fill("");
    lines
}
