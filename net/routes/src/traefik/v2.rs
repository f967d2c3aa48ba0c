//! The routers, middlewares and services of Traefik 2 and 3, in labels or in files.

use super::labels::{Labels, reference};
use super::router::Router;
use super::rule::Syntax;
use super::services::backend;
use super::tls::RouterTls;
use super::{TraefikConfig, middlewares, rule_parser, template};
use crate::error::{Result, bail, error};
use crate::{Declaration, HostMatch, Matcher, RequestTest, ServiceInput, Tls, spec, values};

const DEFAULT_RULE: &str = "Host(`{{ .Name }}`)";

pub(super) struct Reader<'a> {
    /// The service whose labels are read; `None` when reading Traefik's files.
    pub(super) service: Option<&'a ServiceInput<'a>>,
    pub(super) config: &'a TraefikConfig,
}

impl Reader<'_> {
    /// Adds the middlewares and Traefik services to the declaration, and returns the routers. `skep_labels` has the labels below `skep`.
    pub(super) fn read(
        &self,
        labels: &mut Labels,
        mut skep_labels: Labels,
        declaration: &mut Declaration,
    ) -> Vec<Router> {
        for (name, labels) in labels.subtree("http.middlewares").children() {
            declaration.middlewares.insert(name, middlewares::definition(labels));
        }
        for (name, labels) in labels.subtree("http.services").children() {
            let backend = backend(self.service, labels, skep_labels.subtree(&format!("services.{name}")), self.config);
            declaration.backends.insert(name, backend);
        }
        let mut router_sections = labels.subtree("http.routers").children();
        if let Some(service) = self.service.filter(|_| router_sections.is_empty() && declaration.backends.len() == 1) {
            let name = template::normalize(service.name).to_ascii_lowercase();
            if self.config.provider.default_rule.is_some() {
                let section = labels.subtree(&format!("http.routers.{name}"));
                router_sections.push((name, section));
            } else {
                labels.note("http.routers", format!("skep adds no default router for the host {name}"));
            }
        }
        let mut routers = Vec::new();
        let has_rule = router_sections.iter().any(|(_, labels)| labels.values.contains_key("rule"));
        let expects_rules = has_rule && self.config.provider.default_rule.is_none();
        for (name, labels) in router_sections {
            let is_missing_rule =
                expects_rules && labels.values.contains_key("middlewares") && !labels.values.contains_key("rule");
            let error = error!("its router has no rule: check the spelling of the router's name, or add a rule");
            let error = is_missing_rule.then(|| labels.error("middlewares", error));
            for mut router in self.router(&name, labels, skep_labels.subtree(&format!("routers.{name}")), declaration) {
                router.errors.extend(error.clone());
                routers.push(router);
            }
        }
        for (_, unused_labels) in
            ["routers", "services"].into_iter().flat_map(|key| skep_labels.subtree(key).children())
        {
            unused_labels.warn("", "the labels below traefik.http define nothing of this name");
        }
        routers
    }

    /// Builds the router from its labels, and possibly a second router that blocks hosts which its rule matches ambiguously.
    fn router(&self, name: &str, mut labels: Labels, skep_labels: Labels, declaration: &Declaration) -> Vec<Router> {
        let has_rule = labels.values.contains_key("rule");
        let default_rule_result = self.apply_default_rule(&mut labels);
        let rule = labels.values.get("rule").cloned().unwrap_or_default();
        let declared_syntax = labels.optional("rulesyntax", rule_parser::syntax);
        // A rule generated from Traefik's `defaultRule` template does not inherit the `defaultRuleSyntax` setting, so its syntax has to be
        // detected.
        let inherited_syntax = if default_rule_result == Ok(true) { Syntax::Unknown } else { self.config.syntax };
        let syntax = match declared_syntax.clone().ok().flatten().unwrap_or(inherited_syntax) {
            Syntax::Unknown if self.config.syntax != Syntax::Unknown && default_rule_result != Ok(true) => {
                Syntax::Regexes
            }
            Syntax::Unknown => rule_parser::detect_syntax(&rule),
            known_syntax => known_syntax,
        };
        let mut router = Router::new(name, &mut labels, |text| rule_parser::parse(text, syntax));
        router.check(default_rule_result);
        router.check(declared_syntax);
        if self.config.syntax != Syntax::Unknown {
            router.check(rule_parser::check_calls(&rule, syntax).map_err(|error| labels.error("rule", error)));
        }
        router.tls = router.check(RouterTls::read(labels.subtree("tls"))).unwrap_or_else(|| Some(RouterTls::default()));
        router.middleware_names = router.check(labels.list("middlewares", reference)).unwrap_or_default();
        labels.not_needed(&["observability"], "the access log and the metrics cover all routes");
        for parse_result in [
            self.choose_backend(&mut router, &mut labels, declaration),
            read_extra(&mut router, skep_labels),
            labels.finish(),
        ] {
            router.check(parse_result);
        }
        router.misspelt_rule = labels.finish().err().filter(|_| !has_rule && !router.middleware_names.is_empty());
        let blocking_router =
            (syntax == Syntax::Unknown).then(|| block_ambiguous_hosts(&mut router, &rule, &labels)).flatten();
        std::iter::once(router).chain(blocking_router).collect()
    }

    /// Gives a router without a rule the provider's default rule, and returns whether it did. The default rule is unknown without the
    /// static configuration.
    fn apply_default_rule(&self, labels: &mut Labels) -> Result<bool> {
        let needs_default_rule =
            self.config.resolvers.is_some() && labels.values.get("rule").is_none_or(String::is_empty);
        let Some(service) = self.service.filter(|_| needs_default_rule) else { return Ok(false) };
        let rule = template::render(self.config.provider.default_rule.as_deref().unwrap_or(DEFAULT_RULE), service)?;
        labels.values.insert("rule".to_owned(), rule);
        Ok(true)
    }

    fn choose_backend(&self, router: &mut Router, labels: &mut Labels, declaration: &Declaration) -> Result<()> {
        let named_backend = labels.optional("service", |name| {
            router.is_traefik_itself = name != "noop@internal" && name.ends_with("@internal");
            if name == "noop@internal" { Ok(None) } else { reference(name).map(Some) }
        })?;
        let Some(service) = self.service else {
            router.backend_name =
                named_backend.ok_or_else(|| labels.error("service", error!("it is missing: name one")))?;
            return Ok(());
        };
        // For a swarm service whose labels define no Traefik service, Traefik creates one that is named after the swarm service.
        let implicit_name = template::normalize(service.name).to_ascii_lowercase();
        let is_implicit_service = |name: &String| name.trim_end_matches("@swarm") == implicit_name;
        match (named_backend, declaration.backends.len()) {
            (Some(name), count) if count > 0 || !name.as_ref().is_some_and(is_implicit_service) => {
                router.backend_name = name
            }
            (_, 0) => {
                let labels = labels.sibling(format!("traefik.http.services.{implicit_name}"));
                router.backend = Some(backend(self.service, labels, Labels::default(), self.config)?);
            }
            (_, 1) => router.backend_name = declaration.backends.keys().next().cloned(),
            _ => return Err(labels.error("service", error!("the labels define several Traefik services: name one"))),
        }
        Ok(())
    }
}

/// Reads `skep.routers.NAME`. Traefik would reject these options below its own prefix.
fn read_extra(router: &mut Router, mut skep_labels: Labels) -> Result<()> {
    router.idle_timeout_seconds = skep_labels.optional("idle-timeout", spec::seconds)?;
    router.tls_source = skep_labels.optional("tls", |text| {
        let tls_source = spec::tls_source(text)?;
        let supports_tls_source = |matcher: &Matcher| match &matcher.host {
            HostMatch::Exact(name) => tls_source != Tls::Acme || !values::is_address(name),
            HostMatch::Wildcard(_) => true,
            HostMatch::Any | HostMatch::Regex(_) => false,
        };
        if tls_source == Tls::Off {
            bail!("to serve only HTTP, give the router only that entrypoint");
        }
        if !router.matchers.iter().all(supports_tls_source) {
            bail!("the rule names no host for this certificate: use Host, or --proxy-fallback-cert");
        }
        Ok(tls_source)
    })?;
    skep_labels.finish()
}

/// For a `HostRegexp` rule of unknown Traefik version, returns a router that rejects requests to the hosts that match only under Traefik 3
/// syntax. Neither alternative is safe: serving those hosts could bypass another router's authentication, and ignoring them could bypass
/// this router's.
fn block_ambiguous_hosts(router: &mut Router, rule: &str, labels: &Labels) -> Option<Router> {
    let error = error!(
        "a plain name in HostRegexp is one host in Traefik 2, and every host that contains it in Traefik 3: use Host, or set \
         rulesyntax to v2 or v3"
    );
    let mut matchers = rule_parser::parse(rule, Syntax::Regexes).ok()?.matchers;
    matchers.retain(|matcher| !router.matchers.contains(matcher));
    let has_host_condition =
        |matcher: &Matcher| matcher.conditions.iter().any(|it| matches!(it.test, RequestTest::Host(_)));
    // Reject the whole router if the ambiguous host is in an extra condition, which may be negated. In `!HostRegexp(...)`, the narrower
    // Traefik 2 meaning would let more requests through.
    if matchers.iter().any(has_host_condition) {
        router.fail(labels.error("rule", error.clone()));
    }
    matchers.retain(|matcher| matches!(matcher.host, HostMatch::Regex(_)) || has_host_condition(matcher));
    (!matchers.is_empty()).then(|| {
        let mut blocking_router = Router { matchers, ..router.clone() };
        blocking_router.fail(labels.error("rule", error));
        blocking_router
    })
}
