//! The labels of Traefik 2 and 3, below `traefik.http`.

use super::labels::{Labels, reference};
use super::router::{Router, container_port};
use super::rule::Syntax;
use super::{middlewares, rule_parser};
use crate::declaration::Backend;
use crate::error::{Result, bail, error};
use crate::{Declaration, ServiceInput, StickyCookie, Target, values};

/// Adds the middlewares and Traefik services to the declaration, and returns the routers.
pub(super) fn read(service: &ServiceInput<'_>, http: &mut Labels, declaration: &mut Declaration) -> Vec<Router> {
    for (name, labels) in http.subtree("middlewares").children() {
        let definition = middlewares::definition(labels).inspect_err(|error| declaration.refuse(error));
        declaration.middlewares.insert(name, definition);
    }
    for (name, labels) in http.subtree("services").children() {
        let backend = backend(service, labels).inspect_err(|error| declaration.refuse(error));
        declaration.backends.insert(name, backend);
    }
    let routers = http.subtree("routers").children().into_iter().flat_map(|(name, mut labels)| {
        let rule = labels.values.get("rule").cloned().unwrap_or_default();
        let declared = labels.optional("rulesyntax", rule_syntax).map(Option::flatten);
        let syntax = declared.clone().ok().flatten().unwrap_or_else(|| rule_parser::detect_syntax(&rule));
        let mut router = Router::new(&name, &mut labels, |text| rule_parser::parse(text, syntax));
        router.check(declared);
        let tls = read_tls(&mut router, labels.subtree("tls"));
        let backend = choose_backend(&mut router, &mut labels, service, declaration);
        router.middleware_names = router.check(labels.list("middlewares", reference)).unwrap_or_default();
        labels.ignore(&["observability"]);
        router.check(tls.and(backend).and(labels.finish()));
        let blocker = (syntax == Syntax::Unknown).then(|| block_ambiguous_hosts(&router, &rule, &labels)).flatten();
        std::iter::once(router).chain(blocker)
    });
    routers.collect()
}

fn rule_syntax(text: &str) -> Result<Option<Syntax>> {
    match text {
        "v2" => Ok(Some(Syntax::Templates)),
        "v3" => Ok(Some(Syntax::Regexes)),
        "default" => Ok(None),
        _ => bail!("{text:?} is neither v2 nor v3"),
    }
}

/// Blocks the hosts that a rule matches only in Traefik 3. Serving them could avoid another router's password, and leaving them to
/// other routers could avoid this one's.
fn block_ambiguous_hosts(router: &Router, rule: &str, labels: &Labels) -> Option<Router> {
    let error = error!(
        "a plain name in HostRegexp is one host in Traefik 2, and every host that contains it in Traefik 3: use Host, or set \
         rulesyntax to v2 or v3"
    );
    router.blocker(rule_parser::parse(rule, Syntax::Regexes).ok()?.matchers, labels.error("rule", error))
}

fn read_tls(router: &mut Router, mut tls: Labels) -> Result<()> {
    router.tls = tls.is_enabled()?;
    tls.values.retain(|key, _| key != "certresolver" && !key.starts_with("domains["));
    // What is left includes `options`, which may require client certificates.
    tls.finish()
}

fn choose_backend(
    router: &mut Router,
    labels: &mut Labels,
    service: &ServiceInput<'_>,
    declaration: &Declaration,
) -> Result<()> {
    let named = labels
        .optional("service", |name| if name == "noop@internal" { Ok(None) } else { reference(name).map(Some) })?;
    // Traefik gives a service without such labels one that is named after it.
    let implicit = service.name.to_ascii_lowercase().replace('_', "-");
    match (named, declaration.backends.len()) {
        (Some(name), count) if count > 0 || name.as_ref() != Some(&implicit) => router.backend_name = name,
        (_, 0) => {
            let labels = Labels { prefix: format!("traefik.http.services.{implicit}"), ..Labels::default() };
            router.backend = Some(backend(service, labels)?);
        }
        (_, 1) => router.backend_name = declaration.backends.keys().next().cloned(),
        _ => return Err(labels.error("service", error!("the labels define several Traefik services: name one"))),
    }
    Ok(())
}

fn backend(service: &ServiceInput<'_>, mut labels: Labels) -> Result<Backend> {
    let mut balancer = labels.subtree("loadbalancer");
    labels.finish()?;
    balancer.ignore(&["healthcheck", "passivehealthcheck", "responseforwarding", "strategy", "server.weight"]);
    balancer.accept_default("passhostheader", "true");
    let port = container_port(service, &mut balancer, "server.port");
    let protocol = balancer.optional("server.scheme", values::protocol)?.unwrap_or_default();
    let sticky = sticky(service, balancer.subtree("sticky"))?;
    balancer.finish()?;
    Ok(Backend { target: Target { service_id: service.id.to_owned(), port: port?, protocol }, sticky })
}

fn sticky(service: &ServiceInput<'_>, mut labels: Labels) -> Result<Option<StickyCookie>> {
    if !labels.is_enabled()? || labels.optional("cookie", values::boolean)? == Some(false) {
        return Ok(None);
    }
    let path = |text: &str| Ok(values::path(text)?.replace(';', "%3B"));
    let same_site =
        |text: &str| match ["None", "Lax", "Strict"].into_iter().find(|known| known.eq_ignore_ascii_case(text)) {
            Some(value) => Ok(format!("SameSite={value}")),
            None => bail!("{text:?} is not none, lax or strict"),
        };
    let name = labels.optional("cookie.name", values::cookie_name)?;
    let mut attributes = vec![format!("Path={}", labels.optional("cookie.path", path)?.as_deref().unwrap_or("/"))];
    let domain = labels.optional("cookie.domain", |text| values::host_name(text.trim_start_matches('.')))?;
    attributes.extend(domain.map(|domain| format!("Domain={domain}")));
    let max_age = labels.optional("cookie.maxage", values::number::<i64>)?.filter(|seconds| *seconds != 0);
    attributes.extend(max_age.map(|seconds| format!("Max-Age={}", seconds.max(0))));
    attributes.extend(labels.flag("cookie.httponly")?.then(|| "HttpOnly".to_owned()));
    attributes.extend(labels.optional("cookie.samesite", same_site)?);
    // The proxy adds it over HTTPS.
    labels.ignore(&["cookie.secure"]);
    labels.finish()?;
    Ok(Some(StickyCookie {
        name: name.unwrap_or_else(|| values::default_cookie_name(service.name)),
        attributes: attributes.join("; "),
    }))
}
