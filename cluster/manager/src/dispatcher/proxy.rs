//! Derives the proxies' configuration from the store, and waits for them to apply it.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use futures::future::join_all;
use skep_cluster_api::{ProxyOptions, RouteCertificate};
use skep_cluster_model::{Assignment, Assignments, Blob, ProxySpec};
use skep_cluster_store::{ChangedObjects, View};
use skep_routes::config::{Entry, FALLBACK_HOST, ServiceRoutes, Settings};
use skep_routes::{Middleware, Redacted, Resolved, Tls};

use super::Dispatcher;
use crate::routes::RouteResolver;
use crate::routes::certificates::{self, Proxies, fallback_certificate};
use crate::routes::roots::roots_from_secret;
use crate::routes::secrets::{find_secret, secret_data, users_from_secret};

/// Milliseconds between checks whether any proxy is connected.
const PROXY_POLL_MS: u64 = 500;

/// Builds the HTTP proxies' configuration. A certificate or secret is parsed and copied once for each version.
#[derive(Debug, Default)]
pub(super) struct ProxyConfig {
    resolver: RouteResolver,
    resolved: Arc<Resolved>,
    options: ProxyOptions,
    /// The users for basic authentication, by secret name.
    users: Cache<Blob, Result<Redacted, String>>,
    /// The CA certificates for connections to tasks, by secret name.
    roots: Cache<Blob, Result<String, String>>,
    /// The certificates that come from secrets, by host.
    from_secrets: Cache<Blob, Option<Arc<Entry>>>,
    /// The issued certificates and their challenges, by host.
    issued: Cache<RouteCertificate, Vec<Arc<Entry>>>,
}

impl ProxyConfig {
    /// Whether the swarm's settings or the proxy's options have changed since the proxy configuration was last computed.
    pub(super) fn has_new_settings(&self, view: &View, changed: &ChangedObjects) -> bool {
        changed.cluster || (changed.volumes && self.options != *view.proxy_options())
    }

    /// All proxy configuration entries for `view`; `None` if nothing that they depend on has changed since the last call.
    pub(super) fn entries_if_changed(
        &mut self,
        view: &View,
        spec: &ProxySpec,
        changed: &ChangedObjects,
    ) -> Option<Assignments> {
        let resolved_routes = self.resolver.resolve(view);
        let has_same_routes =
            Arc::ptr_eq(&resolved_routes, &std::mem::replace(&mut self.resolved, resolved_routes.clone()));
        let uses_no_secret = resolved_routes.services.is_empty() && self.options.fallback_cert_secret.is_empty();
        let has_same_secrets = changed.blobs.is_empty() || uses_no_secret;
        if has_same_routes && has_same_secrets && !self.has_new_settings(view, changed) && !changed.certificates {
            return None;
        }
        self.options = view.proxy_options().clone();
        // The control API has already validated the settings.
        let proxy_settings = spec
            .settings()
            .and_then(|base_settings| Ok(Settings { front: self.options.front_settings()?, ..base_settings }));
        let mut entries =
            Vec::from_iter(proxy_settings.map(|proxy_settings| Arc::new(Entry::Settings(proxy_settings))));
        entries.extend(self.fallback_entry(view));
        entries.extend(
            resolved_routes.services.iter().map(|service| Arc::new(Entry::Routes(self.with_secrets(view, service)))),
        );
        for (host, tls) in &resolved_routes.certificates {
            entries.extend(self.certificate_entries(view, host, tls).into_iter().flatten());
        }
        self.users.evict_unused();
        self.roots.evict_unused();
        self.from_secrets.evict_unused();
        self.issued.evict_unused();
        Some(entries.into_iter().map(Assignment::Proxy).map(|assignment| (assignment.key(), assignment)).collect())
    }

    /// Fills in the tasks' CA and the users of basic authentication. A route whose secret is unusable refuses all requests.
    fn with_secrets(&mut self, view: &View, service: &ServiceRoutes) -> ServiceRoutes {
        let mut service = service.clone();
        for route in &mut service.routes {
            if let Some(tls) = route.target.as_mut().and_then(|target| target.tls.as_mut())
                && let Some(name) = &tls.ca_secret
            {
                match find_secret(view, name).and_then(|secret| self.roots.get(name, secret, roots_from_secret)) {
                    Ok(roots) => tls.roots_pem = roots,
                    Err(reason) => _ = route.error.get_or_insert(reason),
                }
            }
            for middleware in &mut route.middlewares {
                let Middleware::BasicAuth(auth) = middleware else { continue };
                let Some(name) = &auth.secret else { continue };
                match find_secret(view, name).and_then(|secret| self.users.get(name, secret, users_from_secret)) {
                    Ok(users) => auth.users = users,
                    Err(reason) => _ = route.error.get_or_insert(reason),
                }
            }
        }
        service
    }

    fn fallback_entry(&mut self, view: &View) -> Option<Arc<Entry>> {
        let secret = find_secret(view, &self.options.fallback_cert_secret).ok()?;
        self.from_secrets.get(FALLBACK_HOST, secret, |certificate_secret| {
            Some(Arc::new(Entry::Certificate(fallback_certificate(certificate_secret).ok()?.0)))
        })
    }

    /// A host's certificate and challenge. If it has none, `ListRoutes` says why.
    fn certificate_entries(&mut self, view: &View, host: &str, tls: &Tls) -> Option<Vec<Arc<Entry>>> {
        match tls {
            Tls::Acme | Tls::Internal => Some(self.issued.get(host, view.route_certificates().get(host)?, |record| {
                certificates::entries(record).into_iter().map(Arc::new).collect()
            })),
            Tls::Secret(name) => {
                let entry = self.from_secrets.get(host, find_secret(view, name).ok()?, |secret| {
                    let certificate_bundle = certificates::parse_bundle(secret_data(secret).ok()?, host).ok()?;
                    Some(Arc::new(Entry::Certificate(certificate_bundle.certificate)))
                });
                Some(vec![entry?])
            }
            Tls::Off => None,
        }
    }
}

/// Values derived from store objects, each valid until its object is replaced.
#[derive(Debug)]
struct Cache<Source, Value>(BTreeMap<String, Cached<Source, Value>>);

#[derive(Debug)]
struct Cached<Source, Value> {
    source: Arc<Source>,
    value: Value,
    is_used: bool,
}

impl<Source, Value> Default for Cache<Source, Value> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<Source, Value: Clone> Cache<Source, Value> {
    fn get(&mut self, cache_key: &str, source_object: &Arc<Source>, derive: impl FnOnce(&Source) -> Value) -> Value {
        if let Some(cache_entry) =
            self.0.get_mut(cache_key).filter(|cache_entry| Arc::ptr_eq(&cache_entry.source, source_object))
        {
            cache_entry.is_used = true;
            return cache_entry.value.clone();
        }
        let derived_value = derive(source_object);
        self.0.insert(
            cache_key.to_owned(),
            Cached { source: source_object.clone(), value: derived_value.clone(), is_used: true },
        );
        derived_value
    }

    /// Evicts the cache entries that were not requested since the last call.
    fn evict_unused(&mut self) {
        self.0.retain(|_, cache_entry| std::mem::take(&mut cache_entry.is_used));
    }
}

#[async_trait]
impl Proxies for Dispatcher {
    /// Waits until the proxies have applied their configuration as of store `version`. A hung node is skipped after the drain timeout, so
    /// that it cannot block all certificate renewals.
    async fn wait_applied(&self, version: u64) {
        let dispatcher_state = &self.shared;
        let mut tables_receiver = dispatcher_state.tables.subscribe();
        // The wait cannot fail, because `dispatcher_state` holds the channel's sender.
        while let Ok(tables) = tables_receiver
            .wait_for(|latest_tables| latest_tables.view().version() >= version)
            .await
            .map(|latest_tables| latest_tables.clone())
        {
            // Wait for the version at which the proxy configuration last changed, not for the latest store version. A node is only sent
            // changes that affect it, so it might never reach the latter.
            let proxies = tables.proxy_nodes().iter().filter_map(|node| {
                let version = tables.proxy_table(node)?.version();
                Some(async move {
                    dispatcher_state.wait_for_proxy(node, version).await && dispatcher_state.sessions.has_session(node)
                })
            });
            let proxies: Vec<_> = proxies.collect();
            if join_all(proxies).await.contains(&true) {
                return;
            }
            dispatcher_state.env.clock.sleep(dispatcher_state.timing.scaled_millis(PROXY_POLL_MS)).await;
        }
    }
}

#[cfg(test)]
#[path = "proxy_tests.rs"]
mod tests;
