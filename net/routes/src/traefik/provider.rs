//! The options of Traefik's swarm provider: which services it exposes, and the rule of a router without one.

use super::expression::evaluate;
use super::labels::{Labels, TEXT};
use super::pattern::translate;
use crate::error::{Result, bail, error};
use crate::{ServiceInput, compile_regex, values};

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Provider {
    needs_enable_label: bool,
    constraints: Option<String>,
    /// The constraints of Traefik 1: a pattern, and whether one of the service's tags must match it.
    tags: Vec<(String, bool)>,
    pub(super) default_rule: Option<String>,
}

impl Provider {
    pub(super) fn read(options: &mut Labels) -> Result<Self> {
        let mut tags = options.list("constraints", tag_constraint)?;
        tags.extend(options.list("docker.constraints", tag_constraint)?);
        let mut provider_sections =
            ["providers.swarm", "providers.docker", "docker"].into_iter().map(|key| options.subtree(key));
        let mut provider_options =
            provider_sections.find(|provider_options| !provider_options.is_empty()).unwrap_or_default();
        let swarm_provider = Self {
            needs_enable_label: provider_options.optional("exposedbydefault", values::boolean)? == Some(false),
            constraints: provider_options.optional("constraints", TEXT)?,
            tags,
            default_rule: provider_options.optional("defaultrule", TEXT)?,
        };
        provider_options.ignore(&["", "swarmmode"]);
        let connection_options =
            ["endpoint", "tls", "username", "password", "httpclienttimeout", "network", "usebindportip"];
        let polling_options = ["watch", "refreshseconds", "swarmmoderefreshseconds", "allowemptyservices"];
        provider_options.not_needed(
            &[&connection_options[..], &polling_options].concat(),
            "the proxy learns of tasks from the swarm itself",
        );
        provider_options.no_effect(&["domain"], "a frontend needs a rule");
        provider_options.finish()?;
        Ok(swarm_provider)
    }

    /// Why Traefik does not read the service's labels, if it does not.
    pub(super) fn exclusion(&self, service: &ServiceInput<'_>, enabled_by_label: bool) -> Result<Option<&'static str>> {
        if self.needs_enable_label && !enabled_by_label {
            return Ok(Some("exposedByDefault is false, and traefik.enable is not set"));
        }
        let meets_constraints = self.matches(service).map_err(|error| error.context("the provider's constraints"))?;
        Ok((!meets_constraints).then_some("the provider's constraints exclude the service"))
    }

    fn matches(&self, service: &ServiceInput<'_>) -> Result<bool> {
        let label_value = |key: &str| service.labels.get(key).map_or("", String::as_str);
        for (pattern, is_required) in &self.tags {
            let regex = compile_regex(pattern)?;
            if label_value("traefik.tags").split(',').any(|tag| !tag.is_empty() && regex.is_match(tag.trim()))
                != *is_required
            {
                return Ok(false);
            }
        }
        let Some(constraints) = &self.constraints else { return Ok(true) };
        let (meets_constraints, trailing_error) = evaluate(constraints, |name, arguments| match (name, arguments) {
            ("Label", [key, value]) => Ok(label_value(key) == value),
            ("LabelRegex", [key, regex]) => Ok(compile_regex(&translate(regex))?.is_match(label_value(key))),
            _ => bail!("use Label or LabelRegex, with a key and a value"),
        })?;
        trailing_error.map_or(Ok(meets_constraints), Err)
    }
}

fn tag_constraint(text: &str) -> Result<(String, bool)> {
    let glob = text.strip_prefix("tag==").or_else(|| text.strip_prefix("tag!="));
    let glob = glob.ok_or_else(|| error!("{text:?} is neither tag==NAME nor tag!=NAME"))?;
    Ok((format!("^{}$", regex::escape(glob).replace(r"\*", ".*")), text.starts_with("tag==")))
}
