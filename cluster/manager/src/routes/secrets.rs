//! The secrets that routes name. A route always uses a secret's current version.

use std::sync::Arc;

use skep_cluster_model::{Blob, BlobKind};
use skep_cluster_store::View;
use skep_common::input;
use skep_routes::htpasswd::Users;
use skep_routes::{Middleware, Redacted, Route, Tls};

/// The size limit of a route's secret, because each route that names a secret carries a copy of it to every proxy.
const SECRET_BYTES_MAX: usize = 128 << 10;

/// What a route needs a secret for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SecretUse {
    /// The users of basic authentication.
    Users,
    /// The certificate of this host.
    Certificate(String),
    /// The CA of the tasks' certificates.
    Roots,
}

/// The names of a route's secrets, with their uses.
pub(crate) fn secret_uses(route: &Route) -> impl Iterator<Item = (&str, SecretUse)> {
    let basic_auth_secrets = route.middlewares.iter().filter_map(|middleware| match middleware {
        Middleware::BasicAuth(auth) => Some((auth.secret.as_deref()?, SecretUse::Users)),
        _ => None,
    });
    let ca_secret = route.target.as_ref().and_then(|target| target.tls.as_ref()?.ca_secret.as_deref());
    basic_auth_secrets.chain(ca_secret.map(|name| (name, SecretUse::Roots))).chain(match &route.tls {
        Tls::Secret(name) => Some((name.as_str(), SecretUse::Certificate(route.matcher.host.to_string()))),
        _ => None,
    })
}

/// The secret of this name, if proxies may receive it.
pub(crate) fn find_secret<'a>(view: &'a View, name: &str) -> Result<&'a Arc<Blob>, String> {
    skep_cluster_model::check_may_leave_managers(view.proxy_options(), name)?;
    find_any_secret(view, name)
}

/// The secret of this name, even if it is for managers only.
pub(crate) fn find_any_secret<'a>(view: &'a View, name: &str) -> Result<&'a Arc<Blob>, String> {
    let secret = view.blobs_named(name).find(|blob| blob.kind == BlobKind::Secret);
    secret.ok_or_else(|| format!("secret not found: {name}: create it with `skep secret create`"))
}

/// The secret's current content, if a route can use it.
pub(crate) fn secret_data(secret: &Blob) -> Result<&[u8], String> {
    let name = secret.name();
    let data = secret.version(secret.version).map_or(&[][..], |version| &version.data);
    if !secret.template_driver.is_empty() {
        return Err(format!("secret {name} is a template, which only a task can expand: use a plain secret"));
    }
    if data.len() > SECRET_BYTES_MAX {
        return Err(format!("secret {name} has {} bytes: a route's may have at most {SECRET_BYTES_MAX}", data.len()));
    }
    Ok(data)
}

/// The secret's content, if it is a valid htpasswd file.
pub(crate) fn users_from_secret(secret: &Blob) -> Result<Redacted, String> {
    let data = secret_data(secret)?;
    Users::parse(data).map_err(|error| format!("secret {}: {error}", secret.name()))?;
    let text = input::decode(data).map_err(|error| format!("secret {}: {error}", secret.name()))?;
    Ok(Redacted(text.into_owned()))
}
