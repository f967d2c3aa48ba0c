//! Applies the instructions that change only an image's configuration: in a build, and for `--change` of `commit` and `import`.

use skep_common::port::parse_exposed;
use skep_common::{HealthCheck, duration, mount_point, signal};
use skep_image::ImageConfig;

use super::{Dockerfile, Instruction, Scope, parse_json_array};
use crate::error::Result;

/// An image configuration and its `ONBUILD` triggers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EditedConfig {
    /// The settings for containers.
    pub config: ImageConfig,
    /// The instructions that builds on top of this image run first.
    pub on_build: Vec<String>,
    /// Whether `CMD` has been applied. The command of the base image belongs to the base image's entrypoint.
    pub(crate) has_own_command: bool,
}

impl From<ImageConfig> for EditedConfig {
    fn from(config: ImageConfig) -> Self {
        Self { config, ..Self::default() }
    }
}

impl EditedConfig {
    /// Applies the values of `--change`, one after the other.
    ///
    /// # Errors
    /// Docker's message, if an instruction is invalid.
    pub fn apply_changes(&mut self, changes: &[String]) -> Result<()> {
        let original_cmd = self.config.cmd.clone();
        let mut scope = Scope::default().with_environment(&self.config.env);
        let Dockerfile { head, stages, .. } = Dockerfile::parse(&changes.join("\n"))?;
        for instruction in head.iter().chain(stages.iter().flatten()) {
            self.apply(instruction, &mut scope)?;
        }
        if self.config.entrypoint.is_empty() && self.config.cmd.is_empty() {
            self.config.cmd = original_cmd;
        }
        Ok(())
    }

    /// Applies one instruction; the error is Docker's message. `ENV` also changes the scope.
    pub(crate) fn apply(&mut self, instruction: &Instruction, scope: &mut Scope) -> Result<(), String> {
        let (keyword, arguments) = (instruction.keyword.as_str(), instruction.arguments.as_str());
        if keyword != "HEALTHCHECK" {
            instruction.read_flags(&[], scope)?;
        }
        if arguments.is_empty() && !["CMD", "ENTRYPOINT"].contains(&keyword) {
            return Err(format!("{keyword} requires at least one argument"));
        }
        match keyword {
            "CMD" => (self.config.cmd, self.has_own_command) = (self.command(arguments), true),
            "ENTRYPOINT" => {
                self.config.entrypoint = self.command(arguments);
                self.config.cmd.retain(|_| self.has_own_command);
            }
            "ENV" => {
                for (name, value) in parse_key_values(keyword, arguments, scope)? {
                    self.set_variable(&name, &value);
                    scope.variables.insert(name, value);
                }
            }
            "EXPOSE" => scope.expand(arguments)?.split_whitespace().try_for_each(|ports| self.expose(ports))?,
            "HEALTHCHECK" => self.config.healthcheck = Some(parse_health_check(instruction)?),
            "LABEL" => self.config.labels.extend(parse_key_values(keyword, arguments, scope)?),
            "ONBUILD" => self.on_build.push(parse_onbuild_trigger(instruction)?),
            "SHELL" => {
                let shell = parse_json_array(arguments).filter(|shell| !shell.is_empty());
                self.config.shell = shell.ok_or("SHELL requires the arguments to be in JSON form")?;
            }
            "STOPSIGNAL" => {
                let name = parse_single_argument(keyword, arguments, scope)?;
                signal::parse(&name).map_err(|error| error.to_string())?;
                self.config.stop_signal = Some(name);
            }
            "USER" => self.config.user = parse_single_argument(keyword, arguments, scope)?,
            "VOLUME" => {
                for path in parse_json_array(arguments).unwrap_or_else(|| scope.split(arguments)) {
                    let path = Some(scope.expand(&path)?).filter(|path| !path.is_empty());
                    self.add_volume(path.ok_or("VOLUME specified can not be an empty string")?);
                }
            }
            "WORKDIR" => {
                let path = Some(scope.expand(arguments)?).filter(|path| !path.is_empty());
                self.config.working_dir =
                    self.absolute_path(&path.ok_or("cannot normalize nothing: WORKDIR is empty")?);
            }
            _ => return Err(format!("{keyword} is not a valid change command")),
        }
        Ok(())
    }

    /// Resolves a path against the working directory.
    pub(crate) fn absolute_path(&self, path: &str) -> String {
        let base = if path.starts_with('/') { "" } else { self.config.working_dir.as_str() };
        mount_point::normalised(&format!("/{base}/{path}"))
    }

    /// Parses a command in exec form or shell form.
    pub(crate) fn command(&self, text: &str) -> Vec<String> {
        parse_json_array(text).unwrap_or_else(|| if text.is_empty() { Vec::new() } else { self.shell_command(text) })
    }

    /// The command that makes the image's shell run a script.
    pub(crate) fn shell_command(&self, script: &str) -> Vec<String> {
        match self.config.shell.as_slice() {
            [] => ["/bin/sh", "-c", script].map(str::to_owned).to_vec(),
            shell => shell.iter().cloned().chain([script.to_owned()]).collect(),
        }
    }

    /// Sets an environment variable.
    pub fn set_variable(&mut self, name: &str, value: &str) {
        let (environment, entry) = (&mut self.config.env, format!("{name}={value}"));
        match environment.iter_mut().find(|existing| existing.split('=').next() == Some(name)) {
            Some(existing) => *existing = entry,
            None => environment.push(entry),
        }
    }

    /// Declares a volume.
    pub fn add_volume(&mut self, path: String) {
        insert_sorted(&mut self.config.volumes, path);
    }

    /// Exposes a port or a range. A host address or host port is ignored.
    ///
    /// # Errors
    /// Docker's message for an invalid port.
    pub fn expose(&mut self, ports: &str) -> Result<(), String> {
        let ports = ports.rsplit(':').next().unwrap_or_default();
        let (first, last, protocol) = parse_exposed(ports).ok_or_else(|| format!("invalid containerPort: {ports}"))?;
        (first..=last).for_each(|port| insert_sorted(&mut self.config.exposed_ports, format!("{port}/{protocol}")));
        Ok(())
    }
}

fn parse_single_argument(keyword: &str, text: &str, scope: &Scope) -> Result<String, String> {
    match scope.split(text).as_slice() {
        [word] => scope.expand(word),
        _ => Err(format!("{keyword} requires exactly one argument")),
    }
}

/// Parses `NAME=VALUE …`, or `NAME VALUE`, whose value may contain spaces.
fn parse_key_values(keyword: &str, text: &str, scope: &Scope) -> Result<Vec<(String, String)>, String> {
    let words = scope.split(text);
    if !words.first().is_some_and(|word| word.contains('=')) {
        let (name, value) = text.split_once(char::is_whitespace).ok_or(format!("{keyword} must have two arguments"))?;
        return Ok(vec![(scope.expand(name)?, scope.expand(value.trim())?)]);
    }
    let parse_pair = |word: &String| {
        let no_equals_sign = || format!("Syntax error - can't find = in {word:?}. Must be of the form: name=value");
        let (name, value) = word.split_once('=').ok_or_else(no_equals_sign)?;
        match scope.expand(name)? {
            name if name.is_empty() => Err(format!("{keyword} names can not be blank")),
            name => Ok((name, scope.expand(value)?)),
        }
    };
    words.iter().map(parse_pair).collect()
}

fn insert_sorted(names: &mut Vec<String>, name: String) {
    if let Err(index) = names.binary_search(&name) {
        names.insert(index, name);
    }
}

/// Parses the arguments of `HEALTHCHECK`: `NONE`, or `[--FLAG=VALUE …] CMD COMMAND`.
fn parse_health_check(instruction: &Instruction) -> Result<HealthCheck, String> {
    let mut health_check = HealthCheck::default();
    let known = ["interval", "timeout", "start-period", "start-interval", "retries"];
    for (name, value) in &instruction.read_flags(&known, &Scope::default())? {
        let parse_interval = || match duration::parse_positive_nanoseconds(value) {
            Ok(time) if time != 0 && time < 1_000_000 => Err(format!("interval {value:?} cannot be less than 1ms")),
            time => time.map_err(|error| error.to_string()),
        };
        match name.as_str() {
            "interval" => health_check.interval_ns = parse_interval()?,
            "timeout" => health_check.timeout_ns = parse_interval()?,
            "start-period" => health_check.start_period_ns = parse_interval()?,
            "start-interval" => health_check.start_interval_ns = parse_interval()?,
            _ => {
                let retries = value.parse().ok().filter(|retries| *retries >= 0);
                health_check.retries = retries.ok_or_else(|| format!("--retries cannot be negative ({value})"))?;
            }
        }
    }
    let (check_type, remaining_text) =
        instruction.arguments.split_once(char::is_whitespace).unwrap_or((&instruction.arguments, ""));
    let remaining_text = remaining_text.trim();
    health_check.test = match (check_type.to_ascii_uppercase().as_str(), parse_json_array(remaining_text)) {
        ("NONE", _) if remaining_text.is_empty() => vec!["NONE".to_owned()],
        ("NONE", _) => return Err("HEALTHCHECK NONE takes no arguments".to_owned()),
        ("CMD", Some(args)) if !args.is_empty() => [vec!["CMD".to_owned()], args].concat(),
        ("CMD", None) if !remaining_text.is_empty() => vec!["CMD-SHELL".to_owned(), remaining_text.to_owned()],
        ("CMD", _) => return Err("missing command after HEALTHCHECK CMD".to_owned()),
        (check_type, _) => return Err(format!("Unknown type {check_type:?} in HEALTHCHECK (try CMD)")),
    };
    Ok(health_check)
}

/// Parses an `ONBUILD` trigger, which runs in builds that use this image as their base.
fn parse_onbuild_trigger(instruction: &Instruction) -> Result<String, String> {
    let text = instruction.arguments_with_heredocs();
    match text.split_whitespace().next().unwrap_or_default().to_ascii_uppercase().as_str() {
        "ONBUILD" => Err("Chaining ONBUILD via `ONBUILD ONBUILD` isn't allowed".to_owned()),
        name @ ("MAINTAINER" | "FROM") => Err(format!("{name} isn't allowed as an ONBUILD trigger")),
        _ => Ok(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changed(before: ImageConfig, changes: &[&str]) -> Result<EditedConfig> {
        let mut changed = EditedConfig::from(before);
        let changes: Vec<String> = changes.iter().map(|change| (*change).to_owned()).collect();
        changed.apply_changes(&changes).map(|()| changed)
    }

    fn text(items: &[&str]) -> Vec<String> {
        items.iter().map(|item| (*item).to_owned()).collect()
    }

    #[test]
    fn commit_change_instructions_update_the_image_config() {
        let env = text(&["PATH=/bin", "A=1"]);
        let before = ImageConfig { env, working_dir: "/srv".to_owned(), ..ImageConfig::default() };
        let changes = [
            r#"CMD ["a", "b c"]"#,
            r#"env PATH=$PATH:/x B="two words" C='$A' D=${NONE:-${A}}"#,
            "ENV E one  two",
            "EXPOSE 80 90-91/udp\nLABEL k=v \\\n  l=\"a b\"",
            "# a remark",
            "STOPSIGNAL SIGQUIT",
            "USER 1:1",
            r#"VOLUME ["/v w"]"#,
            "VOLUME /x /a",
            "WORKDIR sub/../dir",
            "HEALTHCHECK --interval=5s --retries=2 CMD curl -f x",
            "ONBUILD RUN make",
        ];
        let EditedConfig { config, on_build, .. } = changed(before, &changes).unwrap();
        assert_eq!(config.cmd, text(&["a", "b c"]));
        assert_eq!(config.env, text(&["PATH=/bin:/x", "A=1", "B=two words", "C=$A", "D=1", "E=one  two"]));
        assert_eq!(config.exposed_ports, text(&["80/tcp", "90/udp", "91/udp"]));
        assert_eq!(config.labels.iter().map(|(k, v)| format!("{k}={v}")).collect::<Vec<_>>(), ["k=v", "l=a b"]);
        assert_eq!((config.stop_signal.as_deref(), config.user.as_str()), (Some("SIGQUIT"), "1:1"));
        assert_eq!((config.volumes, config.working_dir.as_str()), (text(&["/a", "/v w", "/x"]), "/srv/dir"));
        let check = config.healthcheck.unwrap();
        assert_eq!((check.test, check.retries), (text(&["CMD-SHELL", "curl -f x"]), 2));
        assert_eq!(check.interval_ns, 5_000_000_000);
        assert_eq!(on_build, ["RUN make"]);
    }

    #[test]
    fn entrypoint_change_clears_inherited_cmd() {
        let before = ImageConfig { cmd: text(&["old"]), ..ImageConfig::default() };
        let both = |changes: &[&str]| {
            let config = changed(before.clone(), changes).unwrap().config;
            (config.entrypoint.join(" "), config.cmd.join(" "))
        };
        let pair = |entrypoint: &str, cmd: &str| (entrypoint.to_owned(), cmd.to_owned());
        assert_eq!(both(&["ENTRYPOINT run it"]), pair("/bin/sh -c run it", ""));
        assert_eq!(both(&[r#"CMD ["new"]"#, r#"ENTRYPOINT ["x"]"#]), pair("x", "new"));
        assert_eq!(both(&["ENTRYPOINT []"]), pair("", "old"));
    }

    #[test]
    fn invalid_commit_change_instructions_are_rejected() {
        for (change, expected) in [
            ("RUN make", "RUN is not a valid change command"),
            ("ENV", "ENV requires at least one argument"),
            ("ENV a", "ENV must have two arguments"),
            ("ENV a=b c", "can't find = in \"c\""),
            ("ENV a=\"b", "double-quote"),
            ("ENV a=${b^c}", "unsupported modifier"),
            ("ENV a=${b?c}", "b: c"),
            ("EXPOSE x", "invalid containerPort: x"),
            ("STOPSIGNAL NOPE", "NOPE"),
            ("USER a b", "USER requires exactly one argument"),
            ("HEALTHCHECK curl", "Unknown type \"CURL\" in HEALTHCHECK (try CMD)"),
            ("ONBUILD FROM x", "FROM isn't allowed as an ONBUILD trigger"),
        ] {
            let error = changed(ImageConfig::default(), &[change]).unwrap_err().to_string();
            assert!(error.contains(expected), "{change}: {error}");
        }
        let deep = format!("ENV a={}", "${b:-".repeat(10_000) + &"}".repeat(10_000));
        changed(ImageConfig::default(), &[&deep]).unwrap_err();
    }
}
