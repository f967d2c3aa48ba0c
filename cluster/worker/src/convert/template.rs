//! Expands Go templates such as `{{.Node.Hostname}}` in a task's environment, hostname, mounts, secrets and configs.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use serde_json::Value;
use skep_cluster_model::executor::ExecutorError;
use skep_cluster_model::{AssignedBlob, BlobKind, BlobReference, Task, blob_references};
use skep_common::template::{self, Compiled, Lookup};

/// The total output limit for one task's templates: each is bounded, but there can be thousands.
const RENDERED_BYTES_MAX: usize = 64 << 20;

/// The data available to one task's templates, and the number of bytes rendered so far.
pub struct TemplateContext {
    values: Value,
    rendered_bytes: AtomicUsize,
}

impl TemplateContext {
    /// Creates the context for a task on the node with this hostname.
    pub fn new(task: &Task, hostname: &str) -> Self {
        Self { values: task.template_facts(hostname, std::env::consts::ARCH), rendered_bytes: AtomicUsize::new(0) }
    }

    fn render(&self, template: &Compiled) -> Result<String, String> {
        if self.rendered_bytes.load(Ordering::Relaxed) > RENDERED_BYTES_MAX {
            return Err(format!("the task's templates expand to more than {RENDERED_BYTES_MAX} bytes in total"));
        }
        let text = template.render(&self.values)?;
        self.rendered_bytes.fetch_add(text.len(), Ordering::Relaxed);
        Ok(text)
    }

    /// The text with its templates expanded.
    pub fn expand(&self, text: &str) -> Result<String, ExecutorError> {
        if !text.contains("{{") {
            return Ok(text.to_owned());
        }
        let expanded_text = template::compile_verbatim(text).and_then(|template| self.render(&template));
        expanded_text.map_err(|error| ExecutorError::Fatal(format!("cannot expand {text:?}: {error}")))
    }

    /// The file contents of a task's secrets and configs, in the order of [`blob_references`], or a template error.
    /// **Errors never reveal a secret's content**, or anything derived from it.
    pub(crate) fn render_secrets_and_configs(
        &self,
        task: &Task,
        secrets_and_configs: &[Arc<AssignedBlob>],
    ) -> Vec<Result<Vec<u8>, ExecutorError>> {
        secrets_and_configs
            .iter()
            .map(|secret_or_config| {
                if secret_or_config.is_template {
                    self.render_secret_or_config(task, secret_or_config, secrets_and_configs)
                } else {
                    Ok(secret_or_config.data.to_vec())
                }
            })
            .collect()
    }

    fn render_secret_or_config(
        &self,
        task: &Task,
        secret_or_config: &AssignedBlob,
        secrets_and_configs: &[Arc<AssignedBlob>],
    ) -> Result<Vec<u8>, ExecutorError> {
        let is_config = secret_or_config.kind() == BlobKind::Config;
        let render_error = |message: Option<&str>| {
            let message = message.filter(|_| is_config).map(|message| format!(": {message}")).unwrap_or_default();
            ExecutorError::Fatal(format!(
                "{} {} cannot be expanded{message}",
                secret_or_config.kind(),
                secret_or_config.name
            ))
        };
        let text = std::str::from_utf8(&secret_or_config.data).map_err(|_| render_error(Some("it is not text")))?;
        let missing_target = Arc::new(OnceLock::<(&str, String)>::new());
        let build_lookup = |name: &'static str, entries: Vec<(String, String)>| {
            let missing_target = Arc::clone(&missing_target);
            let find_value = move |lookup_key: &str| match entries.iter().find(|(key, _)| key == lookup_key) {
                Some((_, value)) => Ok(value.clone()),
                // As in Docker, an unset variable expands to an empty string.
                None if name == "env" => Ok(String::new()),
                None => {
                    missing_target.set((name, lookup_key.to_owned())).ok();
                    Err("not found".to_owned())
                }
            };
            (name, Box::new(find_value) as Lookup)
        };
        let [secret, config, env] = TEMPLATE_LOOKUPS;
        let template_functions = vec![
            build_lookup(secret, text_blobs_by_target(task, secrets_and_configs, BlobKind::Secret)),
            build_lookup(config, text_blobs_by_target(task, secrets_and_configs, BlobKind::Config)),
            build_lookup(env, self.expand_env_vars(task)?),
        ];
        let template =
            template::compile_with_lookups(text, template_functions).map_err(|message| render_error(Some(&message)))?;
        let rendered_text = self.render(&template).map_err(|message| {
            let cost_error = message.contains(template::TOO_COSTLY).then_some(template::TOO_COSTLY);
            let missing_target =
                missing_target.get().map(|(kind, target)| target_not_found_message(kind, target, text));
            render_error(missing_target.as_deref().or(cost_error))
        })?;
        Ok(rendered_text.into_bytes())
    }

    /// Returns the task's environment variables with their templates expanded.
    fn expand_env_vars(&self, task: &Task) -> Result<Vec<(String, String)>, ExecutorError> {
        let variables = task.spec.container.env.iter().map(|variable| {
            let variable = self.expand(variable)?;
            let (name, value) = variable.split_once('=').unwrap_or((&variable, ""));
            Ok((name.to_owned(), value.to_owned()))
        });
        variables.collect()
    }
}

/// The message for a template lookup that found nothing. It names the target only if that is a literal in the template, because a computed
/// target may be derived from a secret.
fn target_not_found_message(kind: &str, target: &str, template: &str) -> String {
    match ['"', '`'].iter().any(|quote| template.contains(&format!("{quote}{target}{quote}"))) {
        true => format!("{kind} target {target} not found"),
        false => format!("{kind} target not found (its name is computed, and may show a secret)"),
    }
}

/// A task's secrets or configs by target. Only text ones, since binary data cannot be part of a template.
fn text_blobs_by_target(
    task: &Task,
    secrets_and_configs: &[Arc<AssignedBlob>],
    kind_filter: BlobKind,
) -> Vec<(String, String)> {
    let matching_items =
        blob_references(&task.spec.container).zip(secrets_and_configs).filter(|((kind, _), _)| *kind == kind_filter);
    let to_text_entry = |((_, reference), secret_or_config): ((BlobKind, &BlobReference), &Arc<AssignedBlob>)| {
        Some((reference.target.clone(), String::from_utf8(secret_or_config.data.to_vec()).ok()?))
    };
    matching_items.filter_map(to_text_entry).collect()
}

/// Template functions that look up a task's secrets, configs and variables by the names that the task uses.
pub const TEMPLATE_LOOKUPS: [&str; 3] = ["secret", "config", "env"];

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use skep_cluster_model::Annotations;

    use super::*;

    #[test]
    fn task_templates_expand_node_service_and_task_fields() {
        let task = Task {
            id: "t1".into(),
            slot: 2,
            node_id: "n1".into(),
            service_annotations: Annotations { name: "web".to_owned(), ..Annotations::default() },
            ..Task::default()
        };
        let facts = TemplateContext::new(&task, "host1");
        assert_eq!(facts.expand("{{.Node.Hostname}}-{{.Task.Slot}}").unwrap(), "host1-2");
        assert_eq!(facts.expand("X={{.Task.Name}} {{.Service.Name}}").unwrap(), "X=web.2.t1 web");
        assert_eq!(facts.expand("a\\tb").unwrap(), "a\\tb");
        assert!(facts.expand("{{.Node").is_err());
        let large = "{{range 100}}".to_owned() + &"a".repeat(5000) + "{{end}}";
        assert!(facts.expand(&large).is_ok() && (0..200).any(|_| facts.expand(&large).is_err()));
    }

    #[test]
    fn config_template_reads_task_secrets_without_leaking_them_in_errors() {
        let reference = |name: &str| BlobReference { target: name.to_owned(), ..BlobReference::default() };
        let mut task = Task {
            service_annotations: Annotations { name: "web".to_owned(), ..Annotations::default() },
            ..Task::default()
        };
        task.spec.container.secrets = vec![reference("password")];
        task.spec.container.configs = vec![reference("app")];
        task.spec.container.env = vec!["WHO={{.Node.Hostname}}".to_owned()];
        let facts = TemplateContext::new(&task, "host1");
        let item = |kind: BlobKind, text: &str, is_template| {
            Arc::new(AssignedBlob {
                kind: kind.into(),
                name: "it".to_owned(),
                data: text.as_bytes().to_vec().into(),
                is_template,
                ..AssignedBlob::default()
            })
        };
        let app = |text: &str| {
            let assigned = [item(BlobKind::Secret, "hunter2", false), item(BlobKind::Config, text, true)];
            facts
                .render_secrets_and_configs(&task, &assigned)
                .remove(1)
                .map(|content| String::from_utf8(content).unwrap())
        };
        let text = r#"{{.Service.Name}}:{{secret "password"}}@{{env "WHO"}}{{env "NONE"}}"#;
        assert_eq!(app(text).unwrap(), "web:hunter2@host1");
        let error = app(r#"{{secret "other"}}"#).unwrap_err().to_string();
        assert_eq!(error, "config it cannot be expanded: secret target other not found");
        let error = app("{{range 100000}}{{end}}").unwrap_err().to_string();
        assert_eq!(error, "config it cannot be expanded: it takes too much");
        for hostile in [
            r#"{{secret (secret "password")}}"#,
            r#"{{secret "password" | printf "/etc/%s" | config}}"#,
            r#"{{index (secret "password") "x"}}"#,
            r#"{{(secret "password").Length}}"#,
            r#"{{truncate "a" (secret "password")}}"#,
        ] {
            let error = app(hostile).unwrap_err().to_string();
            assert!(!error.contains("hunter2"), "{hostile}: {error}");
        }
        let secret = [item(BlobKind::Secret, "{{hunter2}}", true), item(BlobKind::Config, "", false)];
        let error = facts.render_secrets_and_configs(&task, &secret).remove(0).unwrap_err().to_string();
        assert_eq!(error, "secret it cannot be expanded");
    }
}
