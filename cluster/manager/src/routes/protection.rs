//! The rule for every commit that changes routes: a protection goes only by the user's own edit, and only when no task needs it.
//!
//! The routes before and after the commit are compared. What they lose is stored as a hold in the same commit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use itertools::Itertools;
use skep_cluster_api::store_action::Action;
use skep_cluster_api::{Object, StoreAction, object, record};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Phase, Service, ServiceSpec, Task, TaskState, proxy_node_filter};
use skep_cluster_store::View;
use skep_cluster_store::releases::{STACK_LABEL, is_active};
use skep_cluster_store::route_memory::Memories;
use skep_routes::config::ServiceRoutes;
use skep_routes::{Bindings, Hold, Memory, Middleware, Protection, Resolved, Route, Weakening};

use super::RouteResolver;

/// Why a commit changes routes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Cause {
    /// The user has written the new routes.
    Edit,
    /// An edit that has not completed is taken back.
    Undo,
    /// Anything else, such as a rollback, a removal or a setting of the swarm.
    #[default]
    SideEffect,
}

/// The routes before and after a change.
pub(crate) struct Comparison {
    before: Arc<Resolved>,
    /// The declared routes, in which short names have kept their meanings.
    after: Arc<Resolved>,
    /// With the bindings that this takes.
    memories: Memories,
    /// Says where a short name has a new meaning that the user may not expect.
    name_warnings: Vec<String>,
}

impl Comparison {
    pub(crate) fn new(resolver: &mut RouteResolver, old_view: &View, new_view: &View) -> Self {
        let before = resolver.resolve(old_view);
        let old_bindings = resolver.bindings.clone();
        let unbound = resolver.resolve_remembering(new_view, Memories::new());
        let routes_of = |table: &'_ Resolved, id: &str| {
            table.services.iter().find(|service| service.service_id == id).map(|service| service.routes.clone())
        };
        let mut memories = Memories::new();
        for (id, bindings) in old_bindings.iter() {
            let has_moved = |(name, scope): (&String, &String)| {
                !scope.is_empty() && resolver.bindings.get(id).and_then(|it| it.get(name)).is_some_and(|it| it != scope)
            };
            // A definition may move to another stack if the routes stay the same.
            let is_harmless = || {
                let routes = routes_of(&unbound, id);
                routes == routes_of(&before, id) && routes.iter().flatten().all(|route| route.error.is_none())
            };
            if bindings.iter().any(has_moved) && !is_harmless() {
                memories.entry(id.clone()).or_default().bindings.clone_from(bindings);
            }
        }
        let after = resolver.resolve_remembering(new_view, memories.clone());
        let name_warnings = describe_new_meanings(new_view, &after, &old_bindings, &resolver.bindings);
        Self { before, after, memories, name_warnings }
    }

    /// Describes each route that the change breaks or adds with an error, and each broken one of a watched service. Otherwise errors in new
    /// Traefik routers are left out, because they have their own warnings.
    fn broken_routes(&self, is_watched: impl Fn(&str) -> bool) -> Vec<String> {
        let describe = |service: &ServiceRoutes, route: &Route| {
            let error = route.error.as_ref()?;
            let old_routes = self.before.services.iter().filter(|it| it.service_id == service.service_id);
            let old = old_routes.flat_map(|it| &it.routes).find(|old| old.matcher == route.matcher);
            (is_watched(&service.service_id) || old.map_or(route.matcher.priority.is_none(), |old| old.error.is_none()))
                .then(|| format!("route {} of service {} answers 503: {error}", route.matcher, service.service_name))
        };
        let services = self.after.services.iter();
        services.flat_map(|service| service.routes.iter().filter_map(move |route| describe(service, route))).collect()
    }

    /// Returns the actions that store what must be kept, and the warnings for the user.
    pub(crate) fn protect(mut self, old_view: &View, new_view: &View, cause: Cause) -> (Vec<StoreAction>, Vec<String>) {
        let (old_memories, mut warnings) = (old_view.route_memories(), self.broken_routes(|_| false));
        let has_new_spec = |id: &str| has_new_spec(old_view, new_view, id);
        let known = BTreeSet::from_iter(self.before.bypasses().into_iter().map(describe_bypass));
        // The old table has no bypass where it keeps the protection of an outranked route.
        let is_kept = |(route, open): &(&Route, &Route)| {
            let mut holds = old_memories.values().flat_map(|memory| &memory.holds);
            holds.any(|hold| hold.has_route(open) && hold.region.to_string() == route.matcher.to_string())
        };
        let mut bypasses =
            Vec::from_iter(self.after.bypasses().into_iter().filter(|it| !is_kept(it)).map(describe_bypass));
        bypasses.retain(|it| !known.contains(it));
        warnings.extend(self.describe_stale_proxies(new_view));
        let mut remembered = self.before.under_new_hosts(&self.after);
        for (id, memory) in old_memories.iter().filter(|(_, memory)| !memory.removed_routes.is_empty()) {
            // An open route of the past must not hide the protection that its host has got back by a rename.
            let is_renamed = |route: &Route| {
                remembered.iter().flat_map(|it| &it.routes).any(|it| it.matcher.host == route.matcher.host)
            };
            let routes = memory
                .removed_routes
                .iter()
                .filter(|route| route.is_protected() || !is_renamed(route))
                .cloned()
                .collect();
            remembered.push(ServiceRoutes { service_id: id.clone(), routes, ..ServiceRoutes::default() });
        }
        if !remembered.is_empty() {
            Arc::make_mut(&mut self.before).services.extend(remembered);
        }
        let weakenings = self.before.weakenings_in(&self.after);
        for (service, route) in self.before.unserved_in(&self.after) {
            if has_old_backends(new_view, route) && weakenings.iter().all(|it| it.before.1 != route) {
                self.memories.entry(service.service_id.clone()).or_default().removed_routes.push(route.clone());
            }
        }
        for weakening in weakenings {
            let (service, route) = weakening.after;
            let mut old_holds = old_memories.get(&service.service_id).into_iter().flat_map(|memory| &memory.holds);
            let old_hold = old_holds.find(|hold| hold.is_for(&weakening));
            let hold = match old_hold.filter(|hold| hold.has_route(route)) {
                Some(hold) => {
                    let is_edited = cause == Cause::Edit && has_new_spec(&service.service_id);
                    warnings.extend((is_edited && hold.awaits_user()).then(|| describe_hold(new_view, hold)));
                    Some(hold.clone())
                }
                None => {
                    // An undo has not restored what served if it lacks a kept protection, a removed route or the labels' routes.
                    let has_unread_labels =
                        |it: &Service| it.spec.has_traefik_labels() && !new_view.reads_traefik_labels();
                    let is_incomplete = old_hold.is_some_and(Hold::awaits_user)
                        || old_memories.values().any(|memory| memory.removed_routes.contains(weakening.before.1))
                        || live_service(new_view, &service.service_id).is_some_and(has_unread_labels);
                    let cause = if is_incomplete && cause == Cause::Undo { Cause::SideEffect } else { cause };
                    let hold = self.new_hold(old_view, new_view, &weakening, cause);
                    warnings.extend(route.error.is_none().then(|| describe(new_view, &weakening, hold.as_ref())));
                    hold
                }
            };
            self.memories.entry(service.service_id.clone()).or_default().holds.extend(hold);
        }
        for (id, old_memory) in old_memories {
            let is_changed = has_new_spec(&id) || old_view.reads_traefik_labels() != new_view.reads_traefik_labels();
            self.suspend_or_resume(id, &old_memory, is_changed && cause != Cause::Edit);
        }
        warnings.extend(bypasses.into_iter().chain(self.name_warnings));
        (old_view.put_route_memories(&self.memories), warnings.into_iter().unique().collect())
    }

    /// A proxy keeps serving while its node is down, with the routes that it had.
    fn describe_stale_proxies(&self, view: &View) -> Option<String> {
        let has_proxy = proxy_node_filter(view.enabled_proxy()?);
        let down = view.nodes().values().filter(|node| node.is_down() && !node.has_left() && has_proxy(node));
        let hosts = Some(down.map(|node| node.hostname()).take(5).join(", ")).filter(|hosts| !hosts.is_empty())?;
        let gained = self.after.weakenings_in(&self.before).into_iter().next()?;
        Some(format!(
            "if a proxy still runs on {hosts}, which is down, it serves {} without the new protection",
            gained.region
        ))
    }

    /// Sets aside the holds that waited for the user and that this commit has ended, and brings them back with their routes.
    fn suspend_or_resume(&mut self, id: String, old_memory: &Memory, may_resume: bool) {
        let routes =
            Vec::from_iter(self.after.services.iter().filter(|it| it.service_id == id).flat_map(|it| &it.routes));
        let memory = self.memories.entry(id).or_default();
        for hold in old_memory.holds.iter().filter(|hold| hold.awaits_user()).chain(&old_memory.suspended_holds) {
            if memory.holds.contains(hold) {
                continue;
            }
            let has_returned =
                old_memory.suspended_holds.contains(hold) && routes.iter().any(|route| hold.has_route(route));
            if may_resume && has_returned { &mut memory.holds } else { &mut memory.suspended_holds }.push(hold.clone());
        }
    }

    fn new_hold(&self, old_view: &View, new_view: &View, weakening: &Weakening<'_>, cause: Cause) -> Option<Hold> {
        let mut hold = Hold::new(weakening, &self.before, |id| Some(old_view.services().get(id)?.name().to_owned()));
        // The route answers 503. What it is repaired with is compared with this hold.
        if hold.route.error.is_some() {
            return Some(hold);
        }
        let old_target = weakening.before.1.target.as_ref().map(|target| target.service_id.as_str());
        let new_target = hold.route.target.as_ref().map(|target| target.service_id.as_str());
        let stack = |view, id: Option<&str>| Some(stack_of(live_service(view, id?)?));
        // A removed service leaves nothing to protect in another stack.
        let is_own =
            stack(new_view, old_target).is_some() || stack(old_view, old_target) == stack(new_view, new_target);
        let is_side_effect =
            cause == Cause::SideEffect || cause == Cause::Edit && !is_asked_for(old_view, new_view, weakening);
        if is_side_effect && (weakening.is_same_route() || is_own) {
            return Some(hold);
        }
        let is_updating = |id: &&str| live_service(new_view, id).is_some_and(|it| has_outdated_tasks(new_view, it));
        hold.until_update_of = Some(old_target.into_iter().chain(new_target).find(is_updating)?.to_owned());
        (cause != Cause::Edit || hold.keep_only_missing()).then_some(hold)
    }
}

/// Whether an edit has itself changed or removed the protected route. It has not if it outranks that route or removes its service, or if
/// the protection is a kept one that the edit does not replace.
fn is_asked_for(old_view: &View, new_view: &View, weakening: &Weakening<'_>) -> bool {
    let owner = &weakening.before.0.service_id;
    let is_pruned = live_service(old_view, owner).is_some() && live_service(new_view, owner).is_none();
    let is_kept =
        old_view.route_memories().get(owner).is_some_and(|it| it.holds.iter().any(|it| it.is_lost_by(weakening)));
    match weakening.is_same_route() {
        true => !is_kept || !weakening.after.1.protection().is_empty(),
        false => !(is_kept || is_pruned || weakening.is_outranked),
    }
}

/// Names the short names of protected services that mean another stack's object for the first time, or a different one than before.
fn describe_new_meanings(
    view: &View,
    table: &Resolved,
    old: &BTreeMap<String, Bindings>,
    new: &BTreeMap<String, Bindings>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for service in table.services.iter().filter(|it| it.routes.iter().any(|route| !route.protection().is_empty())) {
        let (id, name) = (&service.service_id, &service.service_name);
        let own_scope = live_service(view, id).and_then(stack_of).unwrap_or(name);
        for (key, scope) in new.get(id).into_iter().flatten().filter(|(_, scope)| !scope.is_empty()) {
            let object = key.rsplit_once(" of ").map_or(key.as_str(), |(object, _)| object);
            let is_full_name = object.split(' ').next_back().is_some_and(|it| it.starts_with(scope.as_str()));
            match old.get(id).and_then(|it| it.get(key)).filter(|old_scope| !old_scope.is_empty()) {
                Some(old_scope) if old_scope != scope => {
                    warnings
                        .push(format!("service {name}: the {object} now means that of {scope}, not of {old_scope}"));
                }
                None if scope != own_scope && !is_full_name => {
                    warnings
                        .push(format!("service {name}: the {object} means that of {scope}, as {own_scope} has none"));
                }
                _ => {}
            }
        }
    }
    warnings
}

fn live_service<'a>(view: &'a View, id: &str) -> Option<&'a Service> {
    view.services().get(id).map(AsRef::as_ref).filter(|service| !service.pending_delete)
}

fn has_new_spec(old_view: &View, new_view: &View, id: &str) -> bool {
    let version = |view| live_service(view, id).map(|it| it.spec_version);
    version(old_view) != version(new_view)
}

fn stack_of(service: &Service) -> Option<&String> {
    service.spec.annotations.labels.get(STACK_LABEL)
}

fn has_outdated_tasks(view: &View, service: &Service) -> bool {
    let may_serve = |task: &Task| {
        task.state() <= TaskState::Running
            && (task.is_desired_to_run() || view.node_of(task).is_some_and(|node| !node.is_down()))
    };
    view.tasks_of_service(&service.id).any(|task| may_serve(task) && view.is_task_outdated(service, task))
}

fn has_old_backends(view: &View, route: &Route) -> bool {
    let target = route.target.as_ref().and_then(|target| live_service(view, &target.service_id));
    target.is_some_and(|service| has_outdated_tasks(view, service))
}

fn describe(view: &View, weakening: &Weakening<'_>, hold: Option<&Hold>) -> String {
    let (name, checks) = (&weakening.region, &weakening.lost_checks);
    let (effect, lost) = (describe_effect(checks, weakening.after.1), describe_protection(checks, weakening.loses_tls));
    hold.map_or_else(|| format!("{name} {effect}; it had {lost}"), |hold| describe_hold(view, hold))
}

fn describe_effect(lost_checks: &[Middleware], route: &Route) -> String {
    match route.protection() {
        _ if lost_checks.is_empty() => "is also served over plain HTTP".to_owned(),
        declared if declared.is_empty() => "becomes open to everyone".to_owned(),
        declared if declared.to_string() == describe_protection(lost_checks, false) => {
            format!("gets {declared} with other users or settings")
        }
        declared => format!("gets {declared}"),
    }
}

fn describe_protection(checks: &[Middleware], needs_tls: bool) -> String {
    let checks = Protection::from_iter(checks.iter().cloned()).to_string();
    [checks.as_str(), if needs_tls { "HTTPS only" } else { "" }].into_iter().filter(|it| !it.is_empty()).join(" and ")
}

pub(crate) fn describe_bypass((route, open): (&Route, &Route)) -> String {
    let (name, checks, open_name) = (&route.matcher, route.protection(), &open.matcher);
    match name.host == open_name.host {
        true => format!(
            "{name} has {checks}, but the open route {open_name} has a higher priority and takes its requests: raise its own"
        ),
        false => format!(
            "{name} has {checks}, but {open_name} serves the same pages without it: add a route with that protection"
        ),
    }
}

/// The warnings for short names that mean other objects once `actions` have removed their bindings.
pub(crate) fn describe_unbinding(resolver: &mut RouteResolver, view: &View, actions: &[StoreAction]) -> Vec<String> {
    let mut new_view = view.clone();
    new_view.apply_speculatively(actions, i64::MAX);
    resolver.resolve(view);
    let (old_bindings, table) = (resolver.bindings.clone(), resolver.resolve(&new_view));
    describe_new_meanings(&new_view, &table, &old_bindings, &resolver.bindings)
}

pub(crate) fn describe_hold(view: &View, hold: &Hold) -> String {
    let (name, kept) = (&hold.region, describe_protection(&hold.checks, hold.tls.is_some()));
    let next = describe_effect(&hold.checks, &hold.route);
    let is_down = |check: &Middleware| match check {
        Middleware::ForwardAuth(auth) => auth.target.iter().any(|it| view.existing_service(&it.service_id).is_none()),
        _ => false,
    };
    let kept =
        if hold.checks.iter().any(is_down) { format!("{kept} (it answers 503: that service is gone)") } else { kept };
    match hold.until_update_of.as_deref().and_then(|id| live_service(view, id)) {
        Some(service) => {
            format!("{name} keeps {kept} until the old tasks of {} have stopped, and then {next}", service.name())
        }
        None => format!(
            "{name} keeps {kept}, which its route does not declare. After `skep route accept {name}`, it {next}"
        ),
    }
}

/// Refuses new errors in Traefik's labels that take a working route, or its protection, away. If `is_strict`, refuses every change that
/// breaks a route, or updates a service whose route stays broken. A release calls this with its final state, because its commits may pass
/// definitions from one service to another.
pub(crate) fn check(
    resolver: &mut RouteResolver,
    old_view: &View,
    new_view: &View,
    is_strict: bool,
) -> Result<(), Error> {
    let reads_labels = old_view.reads_traefik_labels() && old_view.enabled_proxy().is_some();
    if !reads_labels && !is_strict {
        return Ok(());
    }
    let comparison = Comparison::new(resolver, old_view, new_view);
    let breakage = reads_labels.then(|| resolver.resolve_declared(old_view).breakage_in(&comparison.after)).flatten();
    let refusal = breakage
        .or_else(|| is_strict.then(|| comparison.broken_routes(|id| has_new_spec(old_view, new_view, id)).pop())?);
    refusal.map_or(Ok(()), |message| Err(Error::bad_argument(message)))
}

/// Adds what must be kept to the actions of a commit, and returns the warnings for the user.
pub fn guard(resolver: &mut RouteResolver, view: &View, actions: &mut Vec<StoreAction>, cause: Cause) -> Vec<String> {
    if !actions.iter().any(|action| may_change_routes(view, action)) {
        return if cause == Cause::Edit { describe_remaining_holds(view, actions) } else { Vec::new() };
    }
    let mut new_view = view.clone();
    new_view.apply_speculatively(actions, i64::MAX);
    let (records, warnings) = Comparison::new(resolver, view, &new_view).protect(view, &new_view, cause);
    actions.extend(records);
    warnings
}

/// Reminds of the holds that an update leaves in place, because it may have been meant to set the route that is declared already.
fn describe_remaining_holds(view: &View, actions: &[StoreAction]) -> Vec<String> {
    let holds_of = |action: &StoreAction| match &action.action {
        Some(Action::Update(Object { object: Some(object::Object::Service(service)), .. })) => {
            view.route_memories().remove(&service.id).map(|memory| memory.holds)
        }
        _ => None,
    };
    let holds = actions.iter().filter_map(holds_of).flatten();
    holds.filter(Hold::awaits_user).map(|hold| describe_hold(view, &hold)).collect()
}

fn may_change_routes(view: &View, action: &StoreAction) -> bool {
    let Some(Action::Create(new) | Action::Update(new)) = &action.action else {
        return action == &skep_cluster_store::remove_record::<skep_cluster_api::TraefikConfig>("");
    };
    let Some(object::Object::Service(service)) = &new.object else {
        let record = new.record.as_ref().and_then(|record| record.body.as_ref());
        return matches!(new.object, Some(object::Object::Cluster(_)))
            || matches!(record, Some(record::Body::TraefikConfig(_)));
    };
    let spec = || ServiceSpec::from(service.spec.clone().unwrap_or_default());
    match view.services().get(service.id.as_str()) {
        Some(old) if (old.spec_version, old.pending_delete) == (service.spec_version, service.pending_delete) => false,
        _ if !view.may_have_routes() => view.may_declare_routes(&spec()),
        Some(old) if !service.pending_delete => {
            let new = spec();
            (&old.spec.routes, &old.spec.annotations, &old.spec.endpoint, &old.spec.task.networks)
                != (&new.routes, &new.annotations, &new.endpoint, &new.task.networks)
                || view.route_memories().get(&service.id).is_some_and(|memory| !memory.suspended_holds.is_empty())
        }
        _ => true,
    }
}

/// Removes the holds whose tasks have stopped.
pub(crate) fn end_finished_holds(view: &View) -> Vec<StoreAction> {
    let mut memories = view.route_memories();
    let is_needed = |id: &String| live_service(view, id).is_some_and(|service| has_outdated_tasks(view, service));
    let may_be_undone = |service: &Service| {
        let release = stack_of(service).and_then(|stack| view.latest_release(stack));
        service.phase() != Phase::Idle || has_outdated_tasks(view, service) || release.is_some_and(is_active)
    };
    for (id, memory) in &mut memories {
        let is_turned_off = |hold: &Hold| hold.route.matcher.priority.is_some() && !view.reads_traefik_labels();
        memory
            .suspended_holds
            .retain(|hold| live_service(view, id).is_some_and(|it| may_be_undone(it) || is_turned_off(hold)));
        memory.holds.retain(|hold| hold.until_update_of.as_ref().is_none_or(is_needed));
        memory.removed_routes.retain(|route| has_old_backends(view, route));
    }
    view.put_route_memories(&memories)
}
