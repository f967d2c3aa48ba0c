//! Failover between a repository's endpoints: tries them in order and remembers their health for later requests.

use std::collections::BTreeMap;
use std::sync::{MutexGuard, PoisonError};

use super::{RegistryError, Repository, Transport};

/// The outcome of the last request to an endpoint. Endpoints are tried in this order, then in configuration order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    Working,
    Untried,
    /// The endpoint responded with an error.
    Refusing,
    Unreachable,
}

/// The failover state of one request.
pub(super) struct Failover<'a> {
    repository: &'a Repository,
    /// The indexes of the untried endpoints, in reverse order so that the next one can be popped.
    remaining: Vec<usize>,
    current: usize,
    /// The errors so far, by endpoint index.
    errors: BTreeMap<usize, RegistryError>,
}

impl<'a> Failover<'a> {
    pub(super) fn new(repository: &'a Repository) -> Self {
        let mut failover = Self { repository, remaining: Vec::new(), current: 0, errors: BTreeMap::new() };
        let health = failover.endpoint_health().clone();
        failover.remaining.extend(0..repository.transports.len());
        failover.remaining.sort_by_key(|index| std::cmp::Reverse((health[*index], *index)));
        failover
    }

    fn endpoint_health(&self) -> MutexGuard<'a, Vec<Health>> {
        self.repository.health.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The next endpoint to try. Once an insecure registry has responded over one URL scheme, the other scheme is skipped.
    pub(super) fn next_endpoint(&mut self) -> Option<&'a Transport> {
        let (transports, health) = (&self.repository.transports, self.endpoint_health());
        while let Some(index) = self.remaining.pop() {
            let endpoint = &transports[index].endpoint;
            let responds_by_other_scheme = transports.iter().zip(health.iter()).any(|(other_transport, health)| {
                (other_transport.endpoint.host == endpoint.host
                    && other_transport.endpoint.repository == endpoint.repository)
                    && other_transport.endpoint.scheme != endpoint.scheme
                    && matches!(health, Health::Working | Health::Refusing)
            });
            if !responds_by_other_scheme {
                self.current = index;
                return Some(&transports[index]);
            }
        }
        None
    }

    /// Records the result of the current endpoint. Returns `None` if the caller should try the next endpoint.
    pub(super) fn record_endpoint_result<T>(&mut self, result: Result<T, RegistryError>) -> Option<T> {
        let has_responded = matches!(self.endpoint_health()[self.current], Health::Working | Health::Refusing);
        self.endpoint_health()[self.current] = match &result {
            Ok(_) => Health::Working,
            // A broken connection must not downgrade a registry that speaks TLS to plain HTTP.
            Err(error) if error.is_registry_response() || has_responded => Health::Refusing,
            Err(_) => Health::Unreachable,
        };
        match result {
            Ok(response) => {
                let failures = self.failures_by_host();
                for (_, failure_message) in failures.iter().filter(|(index, _)| self.is_mirror_on_other_host(*index)) {
                    tracing::info!("{failure_message}");
                    self.repository.add_user_notice(failure_message.clone());
                }
                Some(response)
            }
            Err(error) => {
                self.errors.insert(self.current, error);
                None
            }
        }
    }

    fn is_mirror_on_other_host(&self, index: usize) -> bool {
        let [candidate_endpoint, current_endpoint] =
            [index, self.current].map(|index| &self.repository.transports[index].endpoint);
        candidate_endpoint.is_mirror && candidate_endpoint.host != current_endpoint.host
    }

    /// For each host, the index and description of its most informative error.
    fn failures_by_host(&self) -> Vec<(usize, String)> {
        let endpoint_at = |index: usize| &self.repository.transports[index].endpoint;
        let is_most_informative = |(index, error): &(&usize, &RegistryError)| {
            let same_host_errors = self
                .errors
                .iter()
                .filter(|(other_index, _)| endpoint_at(**other_index).host == endpoint_at(**index).host);
            same_host_errors.into_iter().all(|(other_index, other_error)| {
                (other_error.informativeness_rank(), other_index) <= (error.informativeness_rank(), *index)
            })
        };
        let describe_failure = |(index, error): (&usize, &RegistryError)| {
            let endpoint_kind = if endpoint_at(*index).is_mirror { "mirror" } else { "registry" };
            (*index, format!("{endpoint_kind} {}: {error}", endpoint_at(*index).host))
        };
        self.errors.iter().filter(is_most_informative).map(describe_failure).collect()
    }

    /// The most informative error. If several hosts were tried, it lists each with its reason.
    pub(super) fn into_error(self) -> RegistryError {
        let failures: Vec<String> = self.failures_by_host().into_iter().map(|(_, text)| text).collect();
        match self.errors.into_values().max_by_key(RegistryError::informativeness_rank) {
            Some(error) if failures.len() > 1 => error.with_suffix(&format!(" (tried {})", failures.join("; "))),
            Some(error) => error,
            None => self.repository.no_endpoint_error(),
        }
    }
}
