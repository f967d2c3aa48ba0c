//! Applies the user's defaults to flags that were not given: from Docker's `config.json` (whose credentials
//! [`skep_image`] reads) and `DOCKER_DEFAULT_PLATFORM`.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Result, anyhow};
use serde::Deserialize;
use serde_json::Value;
use skep_common::input;

use crate::args::container::{Bytes, Command as OfContainer};
use crate::args::image::Command as OfImage;
use crate::args::{Command, blob, build, network, node, service, system, volume};
use crate::context;
use crate::parse::filter::{self, Filter};
use crate::parse::options;

const PLATFORM_VARIABLE: &str = "DOCKER_DEFAULT_PLATFORM";
/// The proxy keys of `config.json`, and their environment variables.
const PROXIES: [(&str, &str); 5] = [
    ("httpProxy", "HTTP_PROXY"),
    ("httpsProxy", "HTTPS_PROXY"),
    ("ftpProxy", "FTP_PROXY"),
    ("noProxy", "NO_PROXY"),
    ("allProxy", "ALL_PROXY"),
];

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Settings {
    /// The Docker context in use.
    current_context: Option<String>,
    detach_keys: Option<String>,
    /// Proxy settings, keyed by daemon address or `default`.
    proxies: Option<BTreeMap<String, BTreeMap<String, String>>>,
    /// Filters added to every `prune`.
    prune_filters: Option<Vec<String>>,
    /// `psFormat` and the other format settings.
    #[serde(flatten)]
    other: BTreeMap<String, Value>,
}

/// The current Docker context, if Docker's `config.json` names one.
pub(crate) fn current_docker_context() -> Option<String> {
    // Parse errors are reported when the other settings are read.
    Settings::read_docker_config().ok()?.current_context
}

/// The engine address of a Docker context, if the context exists and has one.
pub(crate) fn host_of_docker_context(name: &str) -> Option<String> {
    let contexts_dir = context::registry_environment().docker_config_file()?.with_file_name("contexts").join("meta");
    let context_meta = fs::read_dir(contexts_dir).ok()?.flatten().find_map(|entry| {
        let text = fs::read(entry.path().join("meta.json")).ok()?;
        serde_json::from_slice::<Value>(&text).ok().filter(|context| context["Name"] == name)
    })?;
    context_meta.pointer("/Endpoints/docker/Host")?.as_str().map(str::to_owned)
}

/// Fills in the defaults for a command's unset flags.
///
/// # Errors
/// A setting that the command needs is invalid.
pub(crate) fn fill_unset_flags(command: &mut Command) -> Result<()> {
    // As in Docker, an invalid `config.json` does not fail the command.
    let settings = Settings::read_docker_config().unwrap_or_else(|error| {
        eprintln!("WARNING: ignoring Docker's config.json: {error}");
        Settings::default()
    });
    apply_default_settings(command, &settings, std::env::var(PLATFORM_VARIABLE).ok())
}

fn apply_default_settings(command: &mut Command, settings: &Settings, default_platform: Option<String>) -> Result<()> {
    if let Some((format, config_key)) = format_flag_mut(command)
        && format.is_none()
    {
        *format = settings.other.get(config_key).and_then(Value::as_str).map(str::to_owned);
    }
    if let Some(keys) = detach_keys_flag_mut(command)
        && keys.is_none()
    {
        let parse_keys =
            |text| options::parse_detach_keys(text).map_err(|error| anyhow!("invalid detach keys ({text}): {error}"));
        *keys = settings.detach_keys.as_deref().filter(|text| !text.is_empty()).map(parse_keys).transpose()?;
    }
    if let Some(variables) = env_flags_mut(command) {
        settings.add_proxy_variables(variables);
    }
    if let Some(filters) = prune_filter_flags_mut(command) {
        settings.add_prune_filters(filters)?;
    }
    if let Some(platform) = platform_flag_mut(command)
        && platform.is_none()
    {
        *platform = default_platform.filter(|platform| !platform.is_empty());
    }
    Ok(())
}

impl Settings {
    fn read_docker_config() -> serde_json::Result<Self> {
        let file = context::registry_environment().docker_config_file();
        let text = file.and_then(|path| input::read_text_lossy(path).ok()).unwrap_or_default();
        match text.trim_ascii() {
            "" => Ok(Self::default()),
            text => serde_json::from_str(text),
        }
    }

    /// Adds the prune filters from `config.json`, skipping any that a flag contradicts. An invalid filter is an error, because it may be
    /// all that protects something from removal.
    fn add_prune_filters(&self, filters: &mut Vec<Filter>) -> Result<()> {
        for text in self.prune_filters.iter().flatten() {
            let default_filter = filter::parse_filter(text)
                .map_err(|error| anyhow!("invalid pruneFilters in docker's config.json ({text}): {error}"))?;
            if !filters.iter().any(|existing_filter| {
                *existing_filter == default_filter || existing_filter.contradicts(&default_filter)
            }) {
                filters.push(default_filter);
            }
        }
        Ok(())
    }

    /// Adds the proxy variables in upper and lower case, as programs differ in which they read.
    fn add_proxy_variables(&self, variables: &mut Vec<String>) {
        let Some(proxies) = self.proxies.as_ref().and_then(|proxies| proxies.get("default")) else { return };
        for (key, name) in PROXIES {
            let Some(value) = proxies.get(key).filter(|value| !value.is_empty()) else { continue };
            for name in [name.to_owned(), name.to_lowercase()] {
                if !variables.iter().any(|existing_variable| existing_variable.split('=').next() == Some(name.as_str()))
                {
                    variables.push(format!("{name}={value}"));
                }
            }
        }
    }
}

/// A command's `--format` value and its key in `config.json`; `None` with `--quiet`.
fn format_flag_mut(command: &mut Command) -> Option<(&mut Option<String>, &'static str)> {
    let (list_flags, config_key) = match command {
        Command::Stats(args) | Command::Container(OfContainer::Stats(args)) => {
            return Some((&mut args.format, "statsFormat"));
        }
        Command::Service(service::Command::Inspect(args)) if !args.pretty => {
            return Some((&mut args.format, "serviceInspectFormat"));
        }
        Command::Ps(args) | Command::Container(OfContainer::Ls(args)) => (&mut args.list, "psFormat"),
        Command::Images(args) | Command::Image(OfImage::Ls(args)) => (&mut args.list, "imagesFormat"),
        Command::Network(network::Command::Ls(args)) => (&mut args.list, "networksFormat"),
        Command::Volume(volume::Command::Ls(args)) => (&mut args.list, "volumesFormat"),
        Command::Node(node::Command::Ls(args)) => (&mut args.list, "nodesFormat"),
        Command::Node(node::Command::Ps(args)) => (&mut args.shown.list, "tasksFormat"),
        Command::Service(service::Command::Ls(args)) => (&mut args.list, "servicesFormat"),
        Command::Service(service::Command::Ps(args)) => (&mut args.shown.list, "tasksFormat"),
        Command::Secret(blob::Command::Ls(args)) => (&mut args.list, "secretFormat"),
        Command::Config(blob::Command::Ls(args)) => (&mut args.list, "configFormat"),
        _ => return None,
    };
    (!list_flags.quiet).then_some((&mut list_flags.format, config_key))
}

fn detach_keys_flag_mut(command: &mut Command) -> Option<&mut Option<Bytes>> {
    Some(match command {
        Command::Run(args) | Command::Container(OfContainer::Run(args)) => &mut args.detach_keys,
        Command::Start(args) | Command::Container(OfContainer::Start(args)) => &mut args.detach_keys,
        Command::Exec(args) | Command::Container(OfContainer::Exec(args)) => &mut args.flags.detach_keys,
        Command::Attach(args) | Command::Container(OfContainer::Attach(args)) => &mut args.flags.detach_keys,
        Command::Service(service::Command::Exec(args)) => &mut args.flags.detach_keys,
        Command::Service(service::Command::Attach(args)) => &mut args.flags.detach_keys,
        _ => return None,
    })
}

/// The filters of a `prune` command.
fn prune_filter_flags_mut(command: &mut Command) -> Option<&mut Vec<Filter>> {
    Some(match command {
        Command::Builder(build::Command::Prune(args)) => &mut args.filter,
        Command::Container(OfContainer::Prune(args)) | Command::Network(network::Command::Prune(args)) => {
            &mut args.filter
        }
        Command::Image(OfImage::Prune(args)) => &mut args.filter,
        Command::Volume(volume::Command::Prune(args)) => &mut args.filter,
        Command::System(system::Command::Prune(args)) => &mut args.filter,
        _ => return None,
    })
}

/// The environment variables of `run` and `create`, or the build arguments of `build`.
fn env_flags_mut(command: &mut Command) -> Option<&mut Vec<String>> {
    Some(match command {
        Command::Run(args) | Command::Container(OfContainer::Run(args)) => &mut args.create.environment.env,
        Command::Create(args) | Command::Container(OfContainer::Create(args)) => &mut args.create.environment.env,
        Command::Build(args) | Command::Image(OfImage::Build(args)) | Command::Builder(build::Command::Build(args)) => {
            &mut args.build_arg
        }
        _ => return None,
    })
}

fn platform_flag_mut(command: &mut Command) -> Option<&mut Option<String>> {
    Some(match command {
        Command::Run(args) | Command::Container(OfContainer::Run(args)) => &mut args.create.platform,
        Command::Create(args) | Command::Container(OfContainer::Create(args)) => &mut args.create.platform,
        Command::Pull(args) | Command::Image(OfImage::Pull(args)) => &mut args.platform,
        Command::Import(args) | Command::Image(OfImage::Import(args)) => &mut args.platform,
        Command::Build(args) | Command::Image(OfImage::Build(args)) | Command::Builder(build::Command::Build(args)) => {
            &mut args.platform
        }
        _ => return None,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::args::usage;

    fn read(line: &str) -> Command {
        let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        usage::parse_command_line(&args).unwrap().command.unwrap()
    }

    fn filled(line: &str) -> Command {
        let settings = r#"{
            "auths": {},
            "detachKeys": "ctrl-x",
            "psFormat": "{{.ID}}",
            "tasksFormat": "{{.Name}}",
            "proxies": {"default": {"httpProxy": "http://p:1", "noProxy": "x.org", "ftpProxy": ""}}
        }"#;
        let mut command = read(line);
        apply_default_settings(&mut command, &serde_json::from_str(settings).unwrap(), Some("linux/arm64".to_owned()))
            .unwrap();
        command
    }

    #[test]
    fn user_defaults_apply_to_omitted_flags() {
        let formats = ["ps", "container ls", "ps -q", "ps --format json", "images", "service ps x"];
        let formats =
            formats.map(|line| format_flag_mut(&mut filled(&format!("skep {line}"))).and_then(|(text, _)| text.take()));
        let expected = [Some("{{.ID}}"), Some("{{.ID}}"), None, Some("json"), None, Some("{{.Name}}")];
        assert_eq!(formats.each_ref().map(|text| text.as_deref()), expected);
        for (line, keys) in [("run x", 24), ("attach x", 24), ("exec --detach-keys a x y", 97)] {
            let mut command = filled(&format!("skep {line}"));
            assert_eq!(detach_keys_flag_mut(&mut command).unwrap().as_deref(), Some(&[keys][..]), "{line}");
        }
        for (line, expected_platform) in [("pull x", "linux/arm64"), ("run --platform linux/amd64 x", "linux/amd64")] {
            assert_eq!(
                platform_flag_mut(&mut filled(&format!("skep {line}"))).unwrap().as_deref(),
                Some(expected_platform),
                "{line}"
            );
        }
    }

    #[test]
    fn configured_proxies_become_env_vars_unless_set_by_flags() {
        let mut command = filled("skep run -e HTTP_PROXY -e no_proxy=y x");
        let expected = ["HTTP_PROXY", "no_proxy=y", "http_proxy=http://p:1", "NO_PROXY=x.org"];
        assert_eq!(*env_flags_mut(&mut command).unwrap(), expected);
        assert_eq!(env_flags_mut(&mut filled("skep build .")).unwrap().len(), 4);
    }

    #[test]
    fn prune_commands_apply_prune_filters_from_docker_config() {
        let pruned = |line: &str, set: &[&str]| {
            let set = Some(set.iter().map(|text| (*text).to_owned()).collect());
            let settings = Settings { prune_filters: set, ..Settings::default() };
            let mut command = read(&format!("skep {line}"));
            apply_default_settings(&mut command, &settings, None)
                .map(|()| filter::to_filters(prune_filter_flags_mut(&mut command).unwrap()))
        };
        for noun in ["builder", "container", "image", "network", "system", "volume"] {
            let filters = pruned(&format!("{noun} prune"), &["label!=keep", "until=24h"]).unwrap();
            assert_eq!(
                (filters.values("label!"), filters.values("until")),
                (&["keep".to_owned()][..], &["24h".to_owned()][..])
            );
        }
        // Flags override the configured filters, and no filter is duplicated.
        let set = ["label!=keep", "label!=a", "until=1h"];
        let filters = pruned("image prune --filter label=keep --filter until=1h", &set).unwrap();
        let expected = [("label", "keep"), ("until", "1h"), ("label!", "a")];
        expected.iter().for_each(|(key, value)| assert_eq!(filters.values(key), [*value], "{key}"));
        let error = pruned("volume prune", &["keep"]).unwrap_err().to_string();
        assert!(error.starts_with("invalid pruneFilters in docker's config.json (keep): bad format"), "{error}");
        apply_default_settings(
            &mut read("skep ps"),
            &Settings { prune_filters: Some(vec!["keep".to_owned()]), ..Settings::default() },
            None,
        )
        .unwrap();
    }

    #[test]
    fn invalid_configured_detach_keys_fail_only_commands_that_use_them() {
        let settings = Settings { detach_keys: Some("ctrl-1".to_owned()), ..Settings::default() };
        let error = apply_default_settings(&mut read("skep run x"), &settings, None).unwrap_err();
        assert!(error.to_string().starts_with("invalid detach keys (ctrl-1)"), "{error}");
        apply_default_settings(&mut read("skep ps"), &settings, None).unwrap();
    }
}
