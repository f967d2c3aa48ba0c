//! Finds Traefik's configuration where Traefik itself looks for it.

use skep_routes::Severity;

use crate::files::{Entry, Reader, read_in_container, read_text};
use crate::flat::{self, Options, is_within};
use crate::report::Report;
use crate::service::Service;
use crate::{arguments, dynamic, version1};

const STATIC_REMEDY: &str = "name a file with Traefik's static configuration with --traefik-static";

/// Traefik's own configuration.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Configuration {
    /// Static options, such as `entrypoints.web.address`.
    pub static_options: Options,
    /// Dynamic options, such as `http.middlewares.auth.basicauth.users`.
    pub dynamic_options: Options,
}

/// Where to look for the configuration.
pub struct Sources<'a> {
    /// The name of the service that runs Traefik; `None` to find it.
    pub service: Option<&'a str>,
    /// A file to use instead of the Traefik service's static configuration.
    pub static_file: Option<&'a str>,
    /// Files and directories to use instead of those of Traefik's file provider.
    pub dynamic_paths: &'a [String],
    /// Reads `static_file` and `dynamic_paths`.
    pub named: Reader<'a>,
    /// Reads the host paths that the service's mounts and Traefik's options refer to.
    pub host: Reader<'a>,
}

/// Reads Traefik's configuration. If the static or dynamic part has no source, it is taken from `stored_config`.
pub(crate) fn load(
    services: &[Service],
    config_sources: &Sources<'_>,
    stored_config: &Configuration,
    migration_report: &mut Report,
) -> Configuration {
    let traefik_service = find_traefik(services, config_sources, migration_report);
    let read_referenced = |path: &str| match traefik_service {
        Some(service) => read_in_container(service, config_sources.host, path),
        None => (config_sources.host)(path),
    };
    let loaded_options = match (config_sources.static_file, traefik_service) {
        (Some(path), _) => Some(read_static_file(config_sources.named, path, migration_report)),
        (None, Some(service)) => Some(read_service(service, &read_referenced, migration_report)),
        (None, None) => None,
    };
    let loaded_options = loaded_options.map(|options| complete(options, traefik_service));
    let provider_path = loaded_options.as_ref().and_then(|options| {
        let keys = ["providers.file.directory", "providers.file.filename"];
        keys.iter().find_map(|key| options.get(*key).filter(|path| !path.is_empty()))
    });
    let environment = traefik_service.map(|service| service.environment.as_slice()).unwrap_or_default();
    let dynamic_options = match (config_sources.dynamic_paths, provider_path) {
        ([], Some(path)) => {
            dynamic::read(std::slice::from_ref(path), &read_referenced, &read_referenced, environment, migration_report)
        }
        ([], None) => use_stored(&stored_config.dynamic_options, "dynamic", migration_report),
        (paths, _) => dynamic::read(paths, config_sources.named, &read_referenced, environment, migration_report),
    };
    let static_options =
        loaded_options.unwrap_or_else(|| use_stored(&stored_config.static_options, "static", migration_report));
    if static_options.is_empty() && !migration_report.is_incomplete {
        let message = format!(
            "none was found, so the redirects and middlewares of entrypoints are unknown: include Traefik's service, or \
             {STATIC_REMEDY}"
        );
        migration_report.add(Severity::Warning, "static configuration", message);
    }
    let reads_labels =
        ["providers.swarm", "providers.docker", "docker"].iter().any(|it| flat::is_enabled(&static_options, it));
    if !static_options.is_empty() && !reads_labels {
        let message = "it has no swarm or Docker provider, so Traefik reads no labels, but skep will: to keep their routers \
                       hidden, set providers.swarm.exposedByDefault=false and remove the labels traefik.enable";
        migration_report.add(Severity::Warning, "static configuration", message);
    }
    Configuration { static_options, dynamic_options }
}

fn use_stored(options: &Options, part: &str, report: &mut Report) -> Options {
    if !options.is_empty() {
        report.sources.push(format!("the imported {part} configuration"));
    }
    options.clone()
}

fn find_traefik<'a>(services: &'a [Service], sources: &Sources<'_>, report: &mut Report) -> Option<&'a Service> {
    let is_chosen = |service: &&Service| sources.service.map_or(service.is_traefik(), |name| service.name == name);
    match (&Vec::from_iter(services.iter().filter(is_chosen))[..], sources.service) {
        ([only_match], _) => return Some(only_match),
        ([], None) => {}
        ([], Some(name)) => report.add_unread(name, "there is no such service: give its full name, as STACK_SERVICE"),
        (candidates, _) => {
            let names = Vec::from_iter(candidates.iter().map(|service| service.name.as_str())).join(", ");
            report.add_unread(&names, "several services run Traefik: choose one with --traefik-service");
        }
    }
    None
}

fn read_static_file(reader: Reader<'_>, path: &str, report: &mut Report) -> Options {
    let parsed_options = read_text(reader, path).and_then(|text| flat::parse(path, &text)).and_then(|mut options| {
        options.retain(|key, _| !dynamic::is_dynamic_key(key) && !key.starts_with("x-"));
        if options.is_empty() { Err("it has no static option".to_owned()) } else { Ok(options) }
    });
    match &parsed_options {
        Ok(_) => report.sources.push(path.to_owned()),
        Err(reason) => report.add_unread(path, format!("{reason}; {STATIC_REMEDY}")),
    }
    parsed_options.unwrap_or_default()
}

/// Reads the static options of the service that runs Traefik. Traefik 2 and 3 use only the first source present, in the order file, flags,
/// environment variables. Traefik 1 applies the flags on top of the file.
fn read_service(service: &Service, container_reader: Reader<'_>, report: &mut Report) -> Options {
    let mut flags = match arguments::parse_flags(&service.command) {
        Ok(flags) => flags,
        Err(reason) => {
            report.add_unread(&service.name, format!("{reason}: {STATIC_REMEDY}"));
            return Options::new();
        }
    };
    let variables = arguments::parse_variables(&service.environment);
    let path = flags.remove("configfile").or_else(|| find_default_file(service, container_reader));
    let file = path.filter(|path| path != "/dev/null").map(|path| read_static_file(container_reader, &path, report));
    let mut options = file.unwrap_or_default();
    let merges_flags =
        service.traefik_version() == Some("1") || [&options, &flags].into_iter().any(version1::is_version1);
    for (kind, extra_options) in
        [("arguments", flags), ("variables", variables)].into_iter().filter(|named_options| !named_options.1.is_empty())
    {
        if options.is_empty() || merges_flags && kind == "arguments" {
            options.extend(extra_options);
            report.sources.push(format!("the {kind} of service {}", service.name));
        } else {
            let message =
                format!("its {kind} do not apply: Traefik uses only the first of a file, arguments and variables");
            report.add(Severity::Note, &service.name, message);
        }
    }
    if options.is_empty() && !report.is_incomplete {
        report
            .add_unread(&service.name, format!("its configuration is not in its arguments or mounts: {STATIC_REMEDY}"));
    }
    options
}

/// The first of Traefik's default files that exists, or that may exist in a mount that cannot be read.
fn find_default_file(service: &Service, container_reader: Reader<'_>) -> Option<String> {
    let env_value = |prefix: &str| service.environment.iter().rev().find_map(|it| it.strip_prefix(prefix));
    let home_config_dir = format!("{}/.config", env_value("HOME=").unwrap_or("/root"));
    let directories = ["/etc/traefik", env_value("XDG_CONFIG_HOME=").unwrap_or_default(), &home_config_dir, "."];
    let paths = directories.map(|it| ["toml", "yaml", "yml"].map(|extension| format!("{it}/traefik.{extension}")));
    paths.into_iter().flatten().find(|path| !matches!(container_reader(path), Ok(Entry::Missing)))
}

/// Adds the options that can only be derived from Traefik's swarm service: its version, and the ports at which its entrypoints are
/// published.
fn complete(mut options: Options, traefik_service: Option<&Service>) -> Options {
    if options.is_empty() {
        return options;
    }
    let version = traefik_service.and_then(Service::traefik_version).or(version1::is_version1(&options).then_some("1"));
    if version == Some("1") {
        options = version1::rename_acme(options);
    }
    options.retain(|key, _| !is_within(key, "skep"));
    options.extend(version.map(|version| ("skep.version".to_owned(), version.to_owned())));
    // Without any published port, Traefik is on the host's network or behind a tunnel.
    let Some(service) = traefik_service.filter(|service| !service.ports.is_empty()) else { return options };
    for name in flat::children(&options, "entrypoints") {
        let Some(port) = address_port(&options, &name) else { continue };
        let published_ports =
            service.ports.iter().filter(|(target, _)| *target == port).map(|(_, published_port)| *published_port);
        let published_port = published_ports.max_by_key(|port| [80, 443].contains(port)).unwrap_or(0);
        options.entry(format!("entrypoints.{name}.publishedport")).or_insert_with(|| published_port.to_string());
    }
    options
}

/// The TCP port at which an entrypoint listens.
pub(crate) fn address_port(options: &Options, entrypoint: &str) -> Option<u16> {
    let address = options.get(&format!("entrypoints.{entrypoint}.address"))?;
    address.trim_end_matches("/tcp").rsplit_once(':')?.1.parse().ok()
}
