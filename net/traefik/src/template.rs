//! Fills in `{{ env "NAME" }}`, the only part of Go's templates that skep reads in dynamic files.

use crate::flat::FILE_BYTES_MAX;

/// Fills in the `env` actions of a template. `environment` has the `NAME=VALUE` variables of Traefik's service. Errors never quote a value.
pub(crate) fn render(text: &str, environment: &[String]) -> Result<String, String> {
    let mut output = String::new();
    for (mut rest, line_number) in text.split_inclusive('\n').zip(1..) {
        let format_error = |reason: &str| {
            format!(
                "line {line_number} is a Go template {reason}: name a copy with the values filled in with --traefik-dynamic"
            )
        };
        let is_comment = rest.trim_start().starts_with('#');
        while let Some((literal, action)) = rest.split_once("{{") {
            let Some((name, after_action)) = parse_action(action) else {
                // An unsupported template action inside a comment line is harmless, because its output stays in the comment. The exception
                // is a block closed by `end`, which can span other lines.
                if is_comment && !action.contains("end") {
                    break;
                }
                return Err(format_error("other than {{ env \"NAME\" }}"));
            };
            let env_value =
                environment.iter().rev().find_map(|it| it.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default();
            // Fail if the Traefik service has no literal value for the environment variable. The real value may come from the image, from
            // the shell that deployed the stack, or from a swarm template, and none of these is available here.
            if !is_comment && (env_value.is_empty() || env_value.contains("{{")) {
                return Err(format_error(&format!(
                    "that needs {name}, for which Traefik's service has no fixed value"
                )));
            }
            output.extend([literal, env_value]);
            if output.len() > FILE_BYTES_MAX {
                return Err("it is larger than 1 MiB with its variables filled in".to_owned());
            }
            rest = after_action;
        }
        output.push_str(rest);
    }
    Ok(output)
}

/// Parses an `env "NAME"` template action. Returns the variable's name and the text after the action.
fn parse_action(action: &str) -> Option<(&str, &str)> {
    let (action, after_action) = action.split_once("}}")?;
    let argument = action.trim().strip_prefix("env")?.strip_prefix([' ', '\t'])?.trim_start();
    let name = ['"', '`'].into_iter().find_map(|quote| argument.strip_prefix(quote)?.strip_suffix(quote))?;
    name.chars().all(|it| it.is_ascii_alphanumeric() || "_-.".contains(it)).then_some((name, after_action))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rendered(text: &str) -> Result<String, String> {
        let large = format!("LARGE={}", "x".repeat(FILE_BYTES_MAX));
        render(text, &["A=old", "A=a=1", "AB=b", "EMPTY=", "NODE={{.Node.ID}}", &large].map(str::to_owned))
    }

    #[test]
    fn traefik_template_expands_env_and_allows_unset_variables_in_comments() {
        let text = "x: {{env \"A\"}}.{{ env `AB` }}\r\n# {{ env `UNSET` }}backend\n# {{ .Name }}";
        assert_eq!(rendered(text).unwrap(), "x: a=1.b\r\n# backend\n# {{ .Name }}");
    }

    #[test]
    fn traefik_template_rejects_unknown_variables_and_other_actions() {
        for (text, expected) in [
            ("\n{{ env `UNSET` }}", "line 2 is a Go template that needs UNSET"),
            ("{{ env `EMPTY` }}", "needs EMPTY"),
            ("{{ env `NODE` }}", "needs NODE"),
            ("{{ env `A` | default `b` }}", "other than"),
            ("{{- env `A` }}", "other than"),
            ("{{ env `A`", "other than"),
            ("# {{ end }}", "other than"),
            ("x{{ env `LARGE` }}", "larger than 1 MiB"),
        ] {
            assert!(rendered(text).unwrap_err().contains(expected), "{text}");
        }
    }
}
