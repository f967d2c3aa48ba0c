//! Environment variables: the user's, the image's, and the ones every container has.
//!
//! [`merge_env_variables`] produces the stored environment when a container is created; [`add_default_variables`] runs at each start, since
//! the host name may have changed.

const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

fn variable_name(variable: &str) -> &str {
    variable.split('=').next().unwrap_or(variable)
}

/// Returns the `user_env` variables, followed by the `image_env` variables that they do not override. A user variable without a value
/// removes the image variable of that name.
pub(crate) fn merge_env_variables(user_env: &[String], image_env: &[String]) -> Vec<String> {
    let mut merged_env: Vec<String> = Vec::with_capacity(user_env.len() + image_env.len());
    for (index, variable) in user_env.iter().enumerate() {
        let name = variable_name(variable);
        let is_overridden = user_env[index + 1..]
            .iter()
            .any(|later_variable| variable_name(later_variable) == name && later_variable.contains('='));
        if !is_overridden && variable.contains('=') {
            merged_env.push(variable.clone());
        }
    }
    for variable in image_env {
        if !user_env.iter().any(|user_variable| variable_name(user_variable) == variable_name(variable)) {
            merged_env.push(variable.clone());
        }
    }
    merged_env
}

/// Returns `PATH`, `HOSTNAME` and, for a terminal, `TERM`, unless `configured_env` sets them; followed by `configured_env`.
pub(super) fn add_default_variables(configured_env: &[String], hostname: &str, has_terminal: bool) -> Vec<String> {
    let mut env = vec![DEFAULT_PATH.to_owned(), format!("HOSTNAME={hostname}")];
    if has_terminal {
        env.push("TERM=xterm".to_owned());
    }
    env.retain(|default_variable| {
        !configured_env
            .iter()
            .any(|configured_variable| variable_name(configured_variable) == variable_name(default_variable))
    });
    env.extend(configured_env.iter().cloned());
    env
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use super::{DEFAULT_PATH, add_default_variables, merge_env_variables};
    use crate::records::resolve::fixtures::{image, strings};

    #[test]
    fn user_env_overrides_image_env_and_bare_name_unsets() {
        let user = strings(&["A=1", "A=2", "LANG", "B=3", "B"]);
        assert_eq!(merge_env_variables(&user, &image().env), ["A=2", "B=3", "PATH=/image"]);
    }

    #[test]
    fn env_gets_default_path_hostname_and_term_unless_set() {
        assert_eq!(add_default_variables(&[], "h", true), [DEFAULT_PATH, "HOSTNAME=h", "TERM=xterm"]);
        assert_eq!(add_default_variables(&[], "h", false), [DEFAULT_PATH, "HOSTNAME=h"]);
        let configured = image().env;
        assert_eq!(
            add_default_variables(&configured, "h", true),
            ["HOSTNAME=h", "TERM=xterm", "PATH=/image", "LANG=C"]
        );
    }
}
