//! The proxy's configuration: the leader's entries, and the backends that follow from the endpoint table. The cost of an update
//! depends on what has changed, not on the number of routes or tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use skep_cluster_model::NetworkEndpoint;
use skep_cluster_model::executor::ProxyEntries;
use skep_common::keyed_map::KeyedSet;
use skep_proxy::Update;
use skep_proxy::process::Ports;
use skep_routes::config::{Backends, Entry, ExternalServer, Settings, Task};
use skep_routes::{ForwardAuth, Middleware, Target};

/// A proxy route's target: a service ID and a port.
type TargetKey = (String, u16);

/// The proxy's configuration entries, and the state that they were derived from.
#[derive(Default)]
pub(super) struct Configuration {
    pub(super) entries: ProxyEntries,
    assigned: ProxyEntries,
    endpoints: KeyedSet<NetworkEndpoint>,
    /// The IDs of the tasks that take new requests, by address.
    tasks: BTreeMap<TargetKey, BTreeMap<SocketAddr, String>>,
    /// How many routes use each target (service and port), and each authentication server outside the swarm.
    targets: BTreeMap<TargetKey, isize>,
    external_urls: BTreeMap<String, isize>,
}

impl Configuration {
    /// The ports to listen on; `None` if this node has no proxy.
    pub(super) fn ports(&self) -> Option<Ports> {
        match self.entries.get(&Entry::Settings(Settings::default()).key())?.as_ref() {
            Entry::Settings(settings) => Some(Ports { http: settings.http_port, https: settings.https_port }),
            _ => None,
        }
    }

    pub(super) fn external_urls(&self) -> BTreeSet<&str> {
        self.external_urls.keys().map(String::as_str).collect()
    }

    pub(super) fn put(&mut self, config_entry: Arc<Entry>) {
        let key = config_entry.key();
        if self.entries.get(&key) != Some(&config_entry) {
            self.entries.insert(key, config_entry);
        }
    }

    pub(super) fn update(&mut self, assigned_entries: &ProxyEntries, endpoints: &KeyedSet<NetworkEndpoint>) {
        let mut changed_targets = self.update_tasks(endpoints);
        let previous_entries = std::mem::replace(&mut self.assigned, assigned_entries.clone());
        for difference in previous_entries.diff(assigned_entries) {
            if let DiffItem::Remove(key, old_entry) | DiffItem::Update { old: (key, old_entry), .. } = difference {
                self.count_uses(old_entry, -1, &mut changed_targets);
                self.entries.remove(key);
            }
            if let DiffItem::Add(_, new_entry) | DiffItem::Update { new: (_, new_entry), .. } = difference {
                self.count_uses(new_entry, 1, &mut changed_targets);
                self.put(Arc::clone(new_entry));
            }
        }
        for (url, _) in self.external_urls.extract_if(.., |_, use_count| *use_count == 0) {
            self.entries.remove(&Entry::ExternalServer(ExternalServer { url, ..ExternalServer::default() }).key());
        }
        for target in changed_targets {
            self.update_backends(&target);
        }
    }

    /// Updates the backend tasks from the endpoint table, and returns the route targets whose tasks may have changed.
    fn update_tasks(&mut self, endpoints: &KeyedSet<NetworkEndpoint>) -> BTreeSet<TargetKey> {
        let mut changed_targets = BTreeSet::new();
        let previous_endpoints = std::mem::replace(&mut self.endpoints, endpoints.clone());
        let (old_endpoints, new_endpoints): (Vec<_>, Vec<_>) = endpoints.diff_against(&previous_endpoints).unzip();
        for (target, task) in old_endpoints.into_iter().flatten().flat_map(|endpoint| served_targets(endpoint)) {
            self.tasks.entry(target.clone()).or_default().remove(&task.address);
            changed_targets.insert(target);
        }
        for (target, task) in new_endpoints.into_iter().flatten().flat_map(|endpoint| served_targets(endpoint)) {
            self.tasks.entry(target.clone()).or_default().insert(task.address, task.id);
            changed_targets.insert(target);
        }
        changed_targets
    }

    fn count_uses(&mut self, entry: &Entry, delta: isize, changed_targets: &mut BTreeSet<TargetKey>) {
        let Entry::Routes(service) = entry else { return };
        let mut targets: Vec<&Target> = service.routes.iter().filter_map(|route| route.target.as_ref()).collect();
        for middleware in service.routes.iter().flat_map(|route| &route.middlewares) {
            match middleware {
                Middleware::ForwardAuth(ForwardAuth { target: Some(target), .. }) => targets.push(target),
                Middleware::ForwardAuth(auth) => *self.external_urls.entry(auth.url.clone()).or_default() += delta,
                Middleware::ErrorPages(pages) => targets.extend(&pages.target),
                _ => {}
            }
        }
        for target in targets {
            let key = (target.service_id.clone(), target.port);
            *self.targets.entry(key.clone()).or_default() += delta;
            changed_targets.insert(key);
        }
    }

    fn update_backends(&mut self, target: &TargetKey) {
        let tasks = self.tasks.get(target).into_iter().flatten();
        let tasks: Vec<Task> = tasks.map(|(address, id)| Task { id: id.clone(), address: *address }).collect();
        if tasks.is_empty() {
            self.tasks.remove(target);
        }
        let entry = Entry::Backends(Backends { service_id: target.0.clone(), port: target.1, tasks });
        if self.targets.get(target).is_some_and(|use_count| *use_count > 0) {
            self.put(Arc::new(entry));
        } else {
            self.targets.remove(target);
            self.entries.remove(&entry.key());
        }
    }
}

/// The route targets for which a task's endpoint accepts new requests. Only endpoints on the ingress network have route ports.
fn served_targets(endpoint: &NetworkEndpoint) -> impl Iterator<Item = (TargetKey, Task)> {
    endpoint.route_ports.keys().filter(|_| endpoint.serving && !endpoint.draining).filter_map(|port| {
        let port = u16::try_from(*port).ok()?;
        let address = SocketAddr::new(endpoint.address.parse().ok()?, endpoint.route_port(port)?);
        Some(((endpoint.service_id.to_string(), port), Task { id: endpoint.task_id.to_string(), address }))
    })
}

/// The update that takes a proxy from `previous_entries` to `entries`. If `previous_entries` is `None`, the proxy's entries are unknown, so
/// the update contains all entries.
pub(super) fn update_between(previous_entries: Option<&ProxyEntries>, entries: &ProxyEntries) -> Update {
    let Some(previous_entries) = previous_entries else {
        return Update { complete: true, put: entries.values().cloned().collect(), remove: Vec::new() };
    };
    let mut config_update = Update::default();
    for difference in previous_entries.diff(entries) {
        match difference {
            DiffItem::Add(_, new_entry) | DiffItem::Update { new: (_, new_entry), .. } => {
                config_update.put.push(Arc::clone(new_entry))
            }
            DiffItem::Remove(key, _) => config_update.remove.push(key.clone()),
        }
    }
    config_update
}

#[cfg(test)]
mod tests {
    use skep_routes::Route;
    use skep_routes::config::ServiceRoutes;

    use super::*;

    fn endpoint(service: &str, last: u8, draining: bool) -> NetworkEndpoint {
        NetworkEndpoint {
            address: format!("10.0.0.{last}"),
            service_id: service.into(),
            task_id: "task".into(),
            serving: true,
            draining,
            route_ports: [(80, 8080)].into(),
            ..NetworkEndpoint::default()
        }
    }

    fn backends(service: &str, addresses: &[u8]) -> Arc<Entry> {
        let port = skep_cluster_model::dialled_port("task", 8080);
        let task = |last: &u8| Task { id: "task".to_owned(), address: ([10, 0, 0, *last], port).into() };
        let tasks = addresses.iter().map(task).collect();
        Arc::new(Entry::Backends(Backends { service_id: service.to_owned(), port: 80, tasks }))
    }

    #[test]
    fn proxy_config_lists_serving_tasks_as_backends_and_sends_only_changes() {
        let target = |service: &str| Some(Target { service_id: service.to_owned(), port: 80, ..Target::default() });
        let url = "http://auth.test/";
        let auth = |target| Middleware::ForwardAuth(ForwardAuth { url: url.into(), target, ..ForwardAuth::default() });
        let route =
            Route { target: target("web"), middlewares: vec![auth(target("auth")), auth(None)], ..Route::default() };
        let routes = Arc::new(Entry::Routes(ServiceRoutes { routes: vec![route], ..ServiceRoutes::default() }));
        let assigned = ProxyEntries::unit(routes.key(), Arc::clone(&routes));
        let tasks = [("web", 2), ("web", 3), ("auth", 4), ("other", 5)];
        let mut endpoints = KeyedSet::from_iter(tasks.map(|(service, last)| endpoint(service, last, false)));

        let mut configuration = Configuration::default();
        configuration.update(&assigned, &endpoints);
        let first = configuration.entries.clone();
        assert_eq!(update_between(None, &first).put, [backends("auth", &[4]), backends("web", &[2, 3]), routes]);
        assert_eq!(configuration.external_urls(), BTreeSet::from([url]));

        endpoints.insert(endpoint("web", 2, true));
        configuration.update(&assigned, &endpoints);
        assert_eq!(update_between(Some(&first), &configuration.entries).put, [backends("web", &[3])]);

        configuration.update(&ProxyEntries::new(), &KeyedSet::default());
        assert_eq!(update_between(Some(&first), &configuration.entries).remove.len(), 3);
        assert!(configuration.tasks.is_empty() && configuration.targets.is_empty());
        assert!(configuration.external_urls().is_empty());
    }
}
