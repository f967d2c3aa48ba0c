//! Runs an operation on a project's services concurrently, in the order that `depends_on` requires.

use std::collections::{BTreeMap, BTreeSet};

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use skep_compose::Project;

use crate::error::Result;

/// Which end of a dependency is visited first.
#[derive(Debug, Clone, Copy)]
pub(super) enum Order {
    DependenciesFirst,
    DependentsFirst,
}

/// Visits each of `services` as soon as those that precede it have succeeded. A failure skips only the services that come after it, and
/// cuts no other visit short.
///
/// # Errors
/// The first error of a visit.
pub(super) async fn visit_services<'a, Visit: Future<Output = Result<()>>>(
    project: &'a Project,
    services: &[&'a str],
    order: Order,
    visit: impl Fn(&'a str) -> Visit,
) -> Result<()> {
    let mut waiting: BTreeMap<&str, BTreeSet<&str>> = services.iter().map(|key| (*key, BTreeSet::new())).collect();
    for (dependent, service) in &project.services {
        for dependency in service.depends_on.keys() {
            let (earlier, later) = match order {
                Order::DependenciesFirst => (dependency.as_str(), dependent.as_str()),
                Order::DependentsFirst => (dependent.as_str(), dependency.as_str()),
            };
            if waiting.contains_key(earlier) {
                waiting.entry(later).and_modify(|predecessors| _ = predecessors.insert(earlier));
            }
        }
    }
    let (mut visits, mut outcome) = (FuturesUnordered::new(), Ok(()));
    loop {
        for (key, _) in waiting.extract_if(.., |_, predecessors| predecessors.is_empty()) {
            visits.push(visit(key).map(move |result| (key, result)));
        }
        match visits.next().await {
            Some((key, Ok(()))) => waiting.values_mut().for_each(|predecessors| _ = predecessors.remove(key)),
            Some((_, failure)) => outcome = outcome.and(failure),
            None => return outcome,
        }
    }
}

/// Runs operations concurrently. Unlike `try_join_all`, it lets the others finish if one fails.
///
/// # Errors
/// The error of the first operation in the list that fails.
pub(super) async fn finish_all<Operation: Future<Output = Result<()>>>(operations: Vec<Operation>) -> Result<()> {
    futures::future::join_all(operations).await.into_iter().collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::cell::RefCell;
    use std::time::Duration;

    use super::*;
    use crate::error::Error;
    use crate::host::compose::fixture::project;

    /// The services in the order in which their visits end. That of `slow` takes longest, and that of `broken` fails.
    async fn visited(services: &[&str], order: Order) -> (String, bool) {
        let project = project(
            "services: {slow: {image: a}, app: {image: a, depends_on: [slow]}, web: {image: a},
                broken: {image: a}, skipped: {image: a, depends_on: [broken]}}",
        );
        let ended = &RefCell::new(Vec::new());
        let result = visit_services(&project, services, order, |key| async move {
            tokio::time::sleep(Duration::from_secs(if key == "slow" { 10 } else { 1 })).await;
            ended.borrow_mut().push(key.to_owned());
            if key == "broken" { Err(Error::conflict("broken")) } else { Ok(()) }
        });
        let is_ok = result.await.is_ok();
        (ended.take().join(" "), is_ok)
    }

    #[tokio::test(start_paused = true)]
    async fn service_waits_only_for_the_selected_services_that_precede_it() {
        let services = ["slow", "app", "web"];
        assert_eq!(visited(&services, Order::DependenciesFirst).await, ("web slow app".to_owned(), true));
        assert_eq!(visited(&services[..2], Order::DependentsFirst).await, ("app slow".to_owned(), true));
        assert_eq!(visited(&["app"], Order::DependenciesFirst).await, ("app".to_owned(), true));
    }

    #[tokio::test(start_paused = true)]
    async fn failure_skips_only_the_services_that_come_after_it() {
        let services = ["broken", "skipped", "slow", "app"];
        assert_eq!(visited(&services, Order::DependenciesFirst).await, ("broken slow app".to_owned(), false));
    }
}
