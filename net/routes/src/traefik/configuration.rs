//! Traefik's own configuration: its static options, and what its file provider defines.

use std::collections::{BTreeMap, BTreeSet};

use super::entrypoints::{self, Entrypoint};
use super::labels::{Labels, TEXT};
use super::provider::Provider;
use super::rule::Syntax;
use super::services::Transport;
use super::tls::TlsOptions;
use super::{add_routers, report_other_protocols, rule_parser, v2};
use crate::error::{Error, Result};
use crate::{Declaration, Difference, Severity};

/// The ID and the name under which the routers of Traefik's files are listed, as if they were a service's.
pub const FILE_PROVIDER: &str = "@file";

/// Static options that do not concern routers. `route check` reports them.
const OPERATION: &[&str] = &[
    "accesslog",
    "api",
    "configfile",
    "experimental",
    "global",
    "hub",
    "log",
    "metrics",
    "pilot",
    "ping",
    "providers.file",
    "tracing",
];

/// Traefik's own configuration. The default value represents an unknown configuration.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct TraefikConfig {
    /// The entrypoints by name; empty if they are unknown.
    pub(super) entrypoints: BTreeMap<String, Entrypoint>,
    pub(super) provider: Provider,
    pub(super) syntax: Syntax,
    /// The names of the ACME certificate resolvers in Traefik's static configuration. `None` if the user supplied no static configuration.
    pub(super) resolvers: Option<BTreeSet<String>>,
    /// The server transports by name. The default transport has the name `""`.
    pub(super) transports: BTreeMap<String, Result<Transport>>,
    pub(super) tls_options: TlsOptions,
    /// Errors that cause every router to be rejected.
    pub(super) errors: Vec<Error>,
    /// The definitions from Traefik's files, and the differences from Traefik that concern the whole configuration.
    pub(crate) file: Declaration,
}

impl std::fmt::Debug for TraefikConfig {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("TraefikConfig").finish_non_exhaustive()
    }
}

impl TraefikConfig {
    /// Reads options such as `entrypoints.web.address` and `http.middlewares.auth.basicauth.users`, in the syntax of labels.
    /// [`resolve`](crate::resolve()) reports what is invalid or unsupported.
    pub fn parse(static_options: &BTreeMap<String, String>, dynamic_options: &BTreeMap<String, String>) -> Self {
        let mut config = Self::default();
        let mut file_declaration = Declaration::named(FILE_PROVIDER, FILE_PROVIDER);
        let root_labels = Labels::default();
        let (options, static_keys_check) = root_labels.collect("", static_options);
        let (mut dynamic_config, dynamic_keys_check) = root_labels.collect("", dynamic_options);
        config.errors.extend(static_keys_check.and(dynamic_keys_check).err());
        if !options.is_empty() {
            config.read_static(options);
        }
        // Accept these sections of Traefik's dynamic configuration when they are empty.
        for key in ["http", "http.routers", "http.middlewares", "http.services", "http.serverstransports", "tls"] {
            dynamic_config.values.remove(key);
        }
        config.tls_options = TlsOptions::read(dynamic_config.subtree("tls.options"));
        for (name, section) in dynamic_config.subtree("http.serverstransports").children() {
            config.transports.entry(name).or_insert_with(|| Transport::read(section));
        }
        report_other_protocols(&mut dynamic_config, &mut file_declaration);
        let routers = v2::Reader { service: None, config: &config }.read(
            &mut dynamic_config,
            Labels::default(),
            &mut file_declaration,
        );
        add_routers(&routers, &config, &mut file_declaration);
        // Ignore certificates and certificate stores here, because `route check` reports them.
        dynamic_config.ignore(&["tls.certificates", "tls.stores"]);
        let errors = config.errors.iter().cloned().chain(dynamic_config.finish().err());
        file_declaration
            .differences
            .extend(errors.map(|error| Difference::new(Severity::Refused, "configuration", error)));
        for (name, entrypoint) in &config.entrypoints {
            let to_rejection =
                |error| Difference::new(Severity::Refused, format!("entrypoint {}", name.escape_debug()), error);
            file_declaration.differences.extend(entrypoint.errors.iter().map(to_rejection));
        }
        file_declaration.differences.extend(root_labels.take_differences());
        file_declaration.sort_routes();
        Self { file: file_declaration, ..config }
    }

    fn read_static(&mut self, mut options: Labels) {
        options.ignore(OPERATION);
        let parse_results = [
            default_syntax(&mut options).map(|syntax| self.syntax = syntax),
            entrypoints::read(&mut options).map(|parsed_entrypoints| self.entrypoints = parsed_entrypoints),
            Provider::read(&mut options).map(|provider| self.provider = provider),
        ];
        self.errors.extend(parse_results.into_iter().filter_map(Result::err));
        let mut transport = options.subtree("serverstransport");
        // In Traefik 1, `insecureskipverify` is a top-level option.
        transport.values.extend(options.values.remove_entry("insecureskipverify"));
        self.transports.insert(String::new(), Transport::read(transport));
        let resolvers = self.resolvers.insert(BTreeSet::new());
        for (name, mut section) in options.subtree("certificatesresolvers").children() {
            if section.subtree("tailscale").is_empty() {
                resolvers.insert(name);
            } else {
                section.warn("tailscale", "skep gets certificates only by ACME");
            }
        }
        options.not_needed(&["providers.providersthrottleduration"], "changes apply at once");
        for (_, provider) in options.subtree("providers").children() {
            provider.warn("", "skep reads only the labels of swarm services, and imported files");
        }
        for (_, section) in options.children() {
            section.warn("", "skep has no such option");
        }
    }
}

fn default_syntax(options: &mut Labels) -> Result<Syntax> {
    let version = options.optional("skep.version", TEXT)?;
    let has_key_prefix = |start: &str| options.values.keys().any(|key| key.starts_with(start));
    let version_syntax = match version.as_deref() {
        Some("1" | "2") => Syntax::Templates,
        Some("3") => Syntax::Regexes,
        _ if has_key_prefix("providers.swarm") => Syntax::Regexes,
        _ if has_key_prefix("providers.docker.swarmmode") => Syntax::Templates,
        _ => Syntax::Unknown,
    };
    Ok(options.optional("core.defaultrulesyntax", rule_parser::syntax)?.unwrap_or(version_syntax))
}
