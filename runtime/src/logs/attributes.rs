//! Extra attributes that a log driver records with each entry: the container's labels, environment variables and tag.

use std::collections::BTreeMap;

use jiff::Timestamp;
use regex::Regex;
use serde_json::json;
use skep_common::names::short_id;
use skep_common::template;

use super::options::Options;
use crate::error::{Error, Result};

/// The container's details that tag templates and log drivers can use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ContainerInfo<'a> {
    pub(crate) id: &'a str,
    pub(crate) name: &'a str,
    /// The image name as the user gave it.
    pub(crate) image: &'a str,
    pub(crate) image_id: &'a str,
    pub(crate) created: Timestamp,
    pub(crate) entrypoint: &'a [String],
    pub(crate) cmd: &'a [String],
    pub(crate) env: &'a [String],
    pub(crate) labels: &'a BTreeMap<String, String>,
    /// The host's name.
    pub(crate) host: &'a str,
}

impl ContainerInfo<'_> {
    /// The program and its arguments.
    pub(crate) fn command_line(&self) -> String {
        [self.entrypoint, self.cmd].concat().join(" ")
    }

    /// Renders a log tag, which is plain text or a Go template.
    ///
    /// # Errors
    /// The template cannot be parsed, or refers to an unknown field.
    pub(crate) fn render_log_tag(&self, text: &str) -> Result<String> {
        if !text.contains("{{") {
            return Ok(text.to_owned());
        }
        let command = [self.entrypoint, self.cmd].concat();
        let (entrypoint, arguments) = command.split_first().unzip();
        let template_data = json!({
            "ID": short_id(self.id), "FullID": self.id, "Name": self.name, "Command": self.command_line(),
            "ImageID": short_id(self.image_id), "ImageFullID": self.image_id, "ImageName": self.image, "Hostname": self.host,
            "ContainerID": self.id, "ContainerName": format!("/{}", self.name), "ContainerEntrypoint": entrypoint,
            "ContainerArgs": arguments, "ContainerImageID": self.image_id, "ContainerImageName": self.image,
            "ContainerCreated": self.created.to_string(), "ContainerEnv": self.env, "ContainerLabels": self.labels,
            // Expand `{{.DaemonName}}` to `docker` instead of `skep`, because existing scripts that parse log tags expect that name.
            "DaemonName": "docker",
        });
        let rendered_tag = template::compile_verbatim(text).and_then(|template| template.render(&template_data));
        rendered_tag.map_err(Error::InvalidConfig)
    }
}

/// The labels and variables that the options `labels`, `labels-regex`, `env` and `env-regex` name.
///
/// # Errors
/// A `labels-regex` or `env-regex` pattern is invalid.
pub fn log_attributes(
    options: &BTreeMap<String, String>,
    labels: &BTreeMap<String, String>,
    env: &[String],
) -> Result<BTreeMap<String, String>> {
    take_attribute_options(&mut Options::new("", options), labels, env)
}

/// Like [`log_attributes`], but consumes the options.
pub(super) fn take_attribute_options(
    options: &mut Options<'_>,
    labels: &BTreeMap<String, String>,
    env: &[String],
) -> Result<BTreeMap<String, String>> {
    let variables = env.iter().filter_map(|variable| variable.split_once('='));
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let mut attributes = BTreeMap::new();
    for (names, pattern, candidates) in [("labels", "labels-regex", labels), ("env", "env-regex", &variables)] {
        let listed_names: Vec<&str> = options.take(names).into_iter().flat_map(|names| names.split(',')).collect();
        let pattern = options.take_parsed(pattern, |pattern| Regex::new(pattern).ok())?;
        let include_in_log =
            |name: &str| listed_names.contains(&name) || pattern.as_ref().is_some_and(|it| it.is_match(name));
        let matching_attributes = candidates.iter().filter(|(name, _)| include_in_log(name));
        attributes.extend(matching_attributes.map(|(name, value)| (name.clone(), value.clone())));
    }
    Ok(attributes)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    /// Calls `check` with a sample container named `web`.
    pub(crate) fn with_subject<T>(check: impl FnOnce(ContainerInfo<'_>) -> T) -> T {
        let to_owned_strings = |strings: &[&str]| strings.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        check(ContainerInfo {
            id: &"0123456789abcdef".repeat(4),
            name: "web",
            image: "nginx:1",
            image_id: &format!("sha256:{}", "fedcba9876543210".repeat(4)),
            created: "2026-01-02T03:04:05Z".parse().unwrap(),
            entrypoint: &to_owned_strings(&["/entry"]),
            cmd: &to_owned_strings(&["serve", "-v"]),
            env: &to_owned_strings(&["STAGE=prod", "SECRET=x", "APP_ID=7"]),
            labels: &map(&[("tier", "web"), ("com.x.team", "a"), ("com.y", "b")]),
            host: "node1",
        })
    }

    #[test]
    fn log_attributes_select_labels_and_env_by_name_or_regex() {
        with_subject(|subject| {
            let chosen = |options: &[(&str, &str)]| {
                log_attributes(&map(options), subject.labels, subject.env).map_err(|error| error.to_string())
            };
            assert_eq!(chosen(&[("max-size", "1m"), ("tag", "")]), Ok(map(&[])));
            let both = chosen(&[("labels", "tier,none"), ("env", "STAGE")]);
            assert_eq!(both, Ok(map(&[("STAGE", "prod"), ("tier", "web")])));
            let matching = chosen(&[("labels-regex", "^com\\.x"), ("env-regex", "^APP_")]);
            assert_eq!(matching, Ok(map(&[("APP_ID", "7"), ("com.x.team", "a")])));
            assert!(chosen(&[("env-regex", "(")]).is_err());
        });
    }

    #[test]
    fn log_tag_templates_render_like_docker() {
        with_subject(|subject| {
            for (template, expected) in [
                ("plain", "plain"),
                ("{{.ID}}", "0123456789ab"),
                ("{{.DaemonName}}/{{.Name}}", "docker/web"),
                ("{{.ImageName}}@{{.ImageID}}", "nginx:1@fedcba987654"),
                ("{{.Command}} on {{.Hostname}}", "/entry serve -v on node1"),
                ("{{.ContainerName}} {{.ContainerEntrypoint}} {{len .ContainerArgs}}", "/web /entry 2"),
                ("{{index .ContainerLabels \"com.y\"}}{{index .ContainerLabels \"none\"}}", "b"),
                ("{{upper .Name}}", "WEB"),
            ] {
                assert_eq!(subject.render_log_tag(template).unwrap(), expected, "{template}");
            }
            for bad in ["{{.Nope}}", "{{.ID"] {
                assert!(subject.render_log_tag(bad).is_err(), "{bad}");
            }
        });
    }
}
