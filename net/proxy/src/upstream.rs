//! The servers behind one port of a service, or behind an external URL, and the choice among them.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};

use http::header::CONTENT_TYPE;
use http::{HeaderMap, Uri};
use skep_routes::config::{Backends, ExternalServer, Task};
use skep_routes::{Protocol, Target, TaskTls};
use tokio::time::Instant;

use crate::middleware::CompileError;
use crate::pool::{Backend, Transport};
use crate::task_tls::TaskConnector;
use crate::{lock, tls};

/// The upstream servers to which the proxy forwards a request.
pub(crate) struct Destination {
    pub upstream: Arc<Upstream>,
    protocol: Protocol,
}

impl Destination {
    /// Whether the destination is a task that speaks TLS.
    pub(crate) fn is_tls(&self) -> bool {
        matches!(self.upstream.mirrored, Some((_, Transport::IngressTls(_))))
    }

    /// The protocol for a request to this destination. A gRPC call to a task that speaks TLS always uses HTTP/2.
    pub(crate) fn protocol_for(&self, request: &HeaderMap) -> Protocol {
        if self.is_tls() && is_grpc(request) { Protocol::H2c } else { self.protocol }
    }
}

/// Whether the headers are those of a gRPC call. False for gRPC-Web, which works over HTTP/1.1.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let suffix = headers.get(CONTENT_TYPE).and_then(|value| value.as_bytes().strip_prefix(b"application/grpc"));
    matches!(suffix, Some([] | [b'+' | b';', ..]))
}

/// All upstreams. Routes and task lists arrive in any order, and are linked through this map.
#[derive(Default)]
pub(crate) struct Upstreams(HashMap<(Key, Option<TaskTls>), Arc<Upstream>>);

#[derive(Clone, PartialEq, Eq, Hash)]
enum Key {
    Service(String, u16),
    External(String),
}

impl Upstreams {
    fn get(&mut self, key: Key) -> Arc<Upstream> {
        self.0.entry((key, None)).or_default().clone()
    }

    /// Returns the upstream for a key and TLS options. Each set of TLS options has its own connections, so that no route reuses a
    /// connection that was verified less strictly.
    fn get_with(&mut self, upstream_key: Key, backend_tls: Option<&TaskTls>) -> Result<Arc<Upstream>, CompileError> {
        let base_upstream = self.get(upstream_key.clone());
        let Some(backend_tls) = backend_tls else { return Ok(base_upstream) };
        let upstream_key = (upstream_key, Some(backend_tls.clone()));
        if let Some(existing_upstream) = self.0.get(&upstream_key) {
            return Ok(existing_upstream.clone());
        }
        let connector = TaskConnector::new(backend_tls)?;
        let transport = match upstream_key.0 {
            Key::Service(..) => Transport::IngressTls(connector),
            Key::External(_) => Transport::HostTls(connector.http1, connector.name),
        };
        let tls_upstream =
            Arc::new(Upstream { mirrored: Some((base_upstream.clone(), transport)), ..Upstream::default() });
        lock(&base_upstream.mirrors).push(Arc::downgrade(&tls_upstream));
        base_upstream.update_mirrors();
        self.0.insert(upstream_key, tls_upstream.clone());
        Ok(tls_upstream)
    }

    pub(crate) fn service(&mut self, target: &Target) -> Result<Destination, CompileError> {
        let upstream = self.get_with(Key::Service(target.service_id.clone(), target.port), target.tls.as_ref())?;
        Ok(Destination { upstream, protocol: target.protocol })
    }

    pub(crate) fn external(&mut self, url: &str, tls: Option<&TaskTls>) -> Result<Destination, CompileError> {
        Ok(Destination { upstream: self.get_with(Key::External(url.to_owned()), tls)?, protocol: Protocol::Http })
    }

    pub(crate) fn update_service(&mut self, backends: &Backends) -> Arc<Upstream> {
        let upstream = self.get(Key::Service(backends.service_id.clone(), backends.port));
        upstream.set_tasks(&backends.tasks);
        upstream
    }

    pub(crate) fn update_external(&mut self, server: &ExternalServer) -> Result<Arc<Upstream>, CompileError> {
        let url: Uri = server.url.parse()?;
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let transport = match url.scheme_str() {
            Some("http") => Transport::Host,
            _ => Transport::HostTls(tls::connector(&server.roots_pem)?, host.to_owned().try_into()?),
        };
        let upstream = self.get(Key::External(server.url.clone()));
        let backends = server.addresses.iter().map(|address| Backend::new(host, *address, transport.clone()));
        let old_backends = std::mem::replace(&mut lock(&upstream.balancer).backends, backends.collect());
        old_backends.iter().for_each(|backend| backend.close());
        upstream.update_mirrors();
        Ok(upstream)
    }

    /// Closes idle connections, and forgets the upstreams that nothing refers to.
    pub(crate) fn sweep(&mut self, now: Instant) {
        self.0.retain(|_, upstream| Arc::strong_count(upstream) > 1);
        for upstream in self.0.values() {
            lock(&upstream.balancer).backends.iter().for_each(|backend| backend.close_idle(now));
        }
    }
}

#[derive(Default)]
pub(crate) struct Upstream {
    balancer: Mutex<Balancer>,
    requests: AtomicUsize,
    /// When a route to this upstream was last added or changed.
    pub routed_at: Mutex<Option<Instant>>,
    /// The variants of this upstream that connect to the same backend servers with different TLS settings.
    mirrors: Mutex<Vec<Weak<Upstream>>>,
    /// Set if this upstream is a variant of another with its own TLS options: the base upstream, whose servers and request limit it shares,
    /// and the transport to those servers.
    mirrored: Option<(Arc<Upstream>, Transport)>,
}

#[derive(Default)]
struct Balancer {
    backends: Vec<Arc<Backend>>,
    next: usize,
    changed_at: Option<Instant>,
}

/// Counts a request against its upstream's limit until it is dropped.
pub(crate) struct RequestSlot(Arc<Upstream>);

impl Drop for RequestSlot {
    fn drop(&mut self) {
        self.0.requests.fetch_sub(1, Relaxed);
    }
}

impl Upstream {
    /// Replaces the tasks. A removed task gets no further request, and its connections close as their requests end.
    pub(crate) fn set_tasks(&self, tasks: &[Task]) {
        self.replace_backends(tasks);
        self.update_mirrors();
    }

    fn update_mirrors(&self) {
        let to_task = |backend: &Arc<Backend>| Task { id: backend.id.to_string(), address: backend.address };
        let mut mirrors = lock(&self.mirrors);
        mirrors.retain(|mirror| mirror.strong_count() > 0);
        for mirror in mirrors.iter().filter_map(Weak::upgrade) {
            mirror.replace_backends(&Vec::from_iter(self.backends().iter().map(to_task)));
            lock(&mirror.balancer).changed_at = self.changed_at();
        }
    }

    fn replace_backends(&self, tasks: &[Task]) {
        let transport = || self.mirrored.as_ref().map_or(Transport::Ingress, |(_, transport)| transport.clone());
        let mut balancer = lock(&self.balancer);
        let old_backends = std::mem::take(&mut balancer.backends);
        let mut removed_backends: HashMap<_, _> =
            old_backends.iter().map(|backend| ((&*backend.id, backend.address), backend)).collect();
        for task in tasks {
            let existing_backend = removed_backends.remove(&(task.id.as_str(), task.address)).cloned();
            balancer
                .backends
                .push(existing_backend.unwrap_or_else(|| Backend::new(&task.id, task.address, transport())));
        }
        removed_backends.values().for_each(|backend| backend.close());
        if !(old_backends.is_empty() && tasks.is_empty()) {
            balancer.changed_at = Some(Instant::now());
        }
    }

    pub(crate) fn backends(&self) -> Vec<Arc<Backend>> {
        lock(&self.balancer).backends.clone()
    }

    /// When a task was last added or removed.
    pub(crate) fn changed_at(&self) -> Option<Instant> {
        lock(&self.balancer).changed_at
    }

    /// Reserves a request slot at this upstream; `None` if `limit` requests are already in progress.
    pub(crate) fn reserve(self: &Arc<Self>, limit: usize) -> Option<RequestSlot> {
        let limit_owner = self.mirrored.as_ref().map_or(self, |(upstream, _)| upstream);
        let active_requests = limit_owner.requests.fetch_add(1, Relaxed);
        let request_permit = RequestSlot(limit_owner.clone());
        (active_requests < limit).then_some(request_permit)
    }

    /// The backend that the sticky cookie names, or else the next in round-robin order. A backend that failed recently is the last resort.
    pub(crate) fn choose(&self, cookie: Option<&[u8]>, tried_backends: &[Arc<Backend>]) -> Option<Arc<Backend>> {
        let Balancer { backends, next: next_index, .. } = &mut *lock(&self.balancer);
        let round_robin = (0..backends.len()).map(|offset| (*next_index + offset) % backends.len());
        let mut untried_indexes =
            round_robin.filter(|index| !tried_backends.iter().any(|other| Arc::ptr_eq(other, &backends[*index])));
        let is_healthy = |index: &usize| !backends[*index].has_failed_recently();
        let sticky_index = cookie
            .and_then(|cookie| untried_indexes.clone().find(|index| backends[*index].cookie.as_bytes() == cookie));
        if let Some(index) = sticky_index.filter(is_healthy) {
            return Some(backends[index].clone());
        }
        let index = untried_indexes.clone().find(is_healthy).or_else(|| untried_indexes.next())?;
        *next_index = index + 1;
        Some(backends[index].clone())
    }
}
