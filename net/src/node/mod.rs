//! The node's overlay data plane: applied whole, taken away whole.
//!
//! Called by the swarm agent. Invariant: the intent is on disk before the kernel changes; what is in
//! the kernel and in no intent is found by name, so a killed call leaves nothing that the next does
//! not see.
//!
//! There are three ways, each for what the one before cannot do: an [`Excerpt`] for backends and services, without a look at
//! the kernel; the whole plan compared with the last one, with a look at the namespaces that differ; and a look at everything
//! but the containers that the [`Vigil`] spares.

pub(crate) mod batching;
mod connections;
mod names;
mod partial_plan;
mod record;
mod summary;
mod udp_conntrack;

use crate::reconcile::failure_domains::is_of_node;
use crate::reconcile::failure_domains::is_sandbox;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

pub(crate) use self::partial_plan::Excerpt;
use crate::reconcile::change_tracker::Vigil;
pub(crate) use connections::Cutter;
use connections::{Stale, has_new_rules};
use names::Names;
use record::RecordFile;
pub(crate) use record::underlay;

use crate::error::{Error, Result};
use crate::host::firewalld;
use crate::kernel::netns::outside_of_event_loops;
use crate::kernel::{netns, sysctl};
use crate::model::ids::{NetworkId, SandboxId};
use crate::model::intent::{NodeIntent, OverlayEndpoint, OverlayIntent};
use crate::model::names::{sandbox_namespace, veth};
use crate::model::op::Op;
use crate::model::results::{NodeFailure, NodeReport};
use crate::model::{Layer, Place, Plan, Reach, Scope, Space};
use crate::net::{Net, forget_overlooked};
use crate::reconcile::diff;
use crate::reconcile::failure_domains;
use crate::reconcile::failure_domains::{Part, Parts};
use crate::reconcile::linux::Linux;
use crate::reconcile::{apply, implicit_state, neighbours, observe};
use crate::state::delta_file;
use crate::state::{NodeRecord, State};
use crate::{files, plan};

/// Changes are made to what is known to be there for so long; then all of it is looked at, since others may have changed it. An agent
/// has that done sooner, when no change waits for it.
const TRUST: Duration = Duration::from_secs(30);

/// What was applied last, and when all of it was looked at.
#[derive(Debug)]
pub(crate) struct Applied {
    /// What it was planned from.
    state: State,
    record: Arc<NodeRecord>,
    /// What was asked for, where not all of that is in the record.
    asked: Option<NodeIntent>,
    file: RecordFile,
    names: Names,
    known: Known,
    looked: Instant,
}

impl Applied {
    fn wanted(&self) -> &NodeIntent {
        self.asked.as_ref().unwrap_or(&self.record.intent)
    }
}

/// What is known to be there.
#[derive(Debug, Default)]
pub(crate) struct Known {
    /// `None` once an excerpt has changed it: whoever needs it then plans it again.
    plan: Option<Plan>,
    /// Of the tables in the node's own namespaces. The host's are changed by others, too.
    digests: BTreeMap<(Place, Layer), u64>,
    /// Where something could not be made: nothing is known of these places, and only they are tried again.
    unsettled: BTreeSet<Place>,
}

impl Known {
    fn new(plan: Plan, unsettled: BTreeSet<Place>) -> Self {
        let own = plan.places.iter().filter(|(place, _)| matches!(place, Place::Named(name) if is_of_node(name)));
        let tables = own.flat_map(|(place, space)| {
            Layer::ALL.map(|layer| Some(((place.clone(), layer), space.table(layer)?.fingerprint.digest)))
        });
        Self { digests: tables.flatten().collect(), plan: Some(plan), unsettled }
    }

    /// Tells these operations what the tables that they amend are known to be, and takes them for done.
    fn amend(&mut self, ops: &mut [Op]) {
        self.plan = None;
        for op in ops {
            if let Op::AmendFirewall { place, before, ruleset, digest } = op
                && let Some(known) = self.digests.get_mut(&(place.clone(), ruleset.layer))
            {
                *digest = Some(*known);
                *known = ruleset.digest_within(*known, before);
            }
        }
    }
}

/// One turn at the kernel: to what it leads, and what has come of it.
struct Turn {
    state: State,
    record: Arc<NodeRecord>,
    linux: Linux,
    report: NodeReport,
    stale: Option<Stale>,
}

impl Net {
    /// Makes this node's overlay data plane as the intent says. Applying the same again looks at everything, and puts right
    /// what others have changed; another intent costs what differs. Much that is new is made in parts, and between them whoever
    /// starts a container has his turn.
    ///
    /// A network or a service that cannot be made does not stop the others: it is told in the report, and keeps what it had.
    ///
    /// # Errors
    /// What concerns all networks: the state or the kernel cannot be read. Applying again continues where this ended.
    pub fn apply_node(&self, intent: &NodeIntent) -> Result<NodeReport> {
        outside_of_event_loops(|| self.apply_node_now(intent))
    }

    fn apply_node_now(&self, intent: &NodeIntent) -> Result<NodeReport> {
        let known = self.wanted_last()?;
        let wanted = intent.without_strays(known.as_ref());
        let (mut operations, mut messages) = (0, 0);
        let mut next = batching::first_part(&wanted, known.as_ref());
        while let Some(part) = next {
            let made = self.apply_part(part.clone())?;
            (operations, messages) = (operations + made.operations, messages + made.messages);
            self.paths.give_way();
            next = batching::first_part(&wanted, Some(&part));
        }
        let report = self.apply_part(wanted)?;
        Ok(NodeReport { operations: operations + report.operations, messages: messages + report.messages, ..report })
    }

    /// What was asked for the last time, without strays.
    fn wanted_last(&self) -> Result<Option<NodeIntent>> {
        if let Some(applied) = self.applied().as_ref() {
            return Ok(Some(applied.wanted().clone()));
        }
        Ok(self.node()?.map(|record| record.intent.clone()))
    }

    /// Does so in one turn, with an intent that has no strays.
    fn apply_part(&self, wanted: NodeIntent) -> Result<NodeReport> {
        if wanted.networks.iter().any(|network| network.ingress || !network.internal) {
            let needs_ipv6 = |network: &OverlayIntent| network.ingress && network.ipv6_subnet.is_some();
            self.networks.gateway_bridge(sysctl::has_ipv6() && wanted.networks.iter().any(needs_ipv6))?;
        }
        self.cutter.spare(&wanted);
        let whole = self.whole_since(&wanted);
        let lock = self.paths.hold()?;
        let before = self.node()?;
        let applied = self.applied().take().filter(|applied| applied.file.is_at(&self.paths.node()));
        let is_first = applied.is_none();
        let (mut turn, asked) = self.begin(wanted, before.as_deref())?;
        let is_fresh = |applied: &Applied| applied.record != turn.record && applied.looked.elapsed() < TRUST;
        let trusted = applied.filter(|applied| whole.is_some() || is_fresh(applied));
        let applied = match trusted.map(|applied| self.go_on(applied, whole, &mut turn)).transpose() {
            Ok(Some(applied)) => applied,
            outcome => {
                if let Err(failure) = outcome {
                    tracing::debug!(%failure, "something is not as it was known to be: looking at everything");
                }
                let is_unknown = is_first || before.as_ref() != Some(&turn.record);
                self.begin_anew(is_unknown, &mut turn)?
            }
        };
        let Turn { state, record, mut linux, report, stale } = turn;
        let bridges = plan::bridges_in_use(&state);
        let outdated =
            before.as_deref().map(|before| neighbours::outdated(&state, before, &record)).unwrap_or_default();
        self.leave_brief(&record, &state);
        *self.applied() = Some(Applied { state, record, asked, ..applied });
        drop(lock);
        neighbours::forget(&self.paths, &outdated);
        if let Some(stale) = stale {
            self.cutter.forget(stale, &self.paths, &mut linux);
        }
        firewalld::let_through(&bridges);
        Ok(NodeReport { messages: linux.sent(), ..report })
    }

    /// Finds out what of `wanted` can be, and gives that back where it is not all.
    fn begin(&self, wanted: NodeIntent, before: Option<&NodeRecord>) -> Result<(Turn, Option<NodeIntent>)> {
        let (state, mut linux) = (self.state_without_node()?, Linux::new(&self.paths));
        let known = before.map(|record| &record.intent);
        let (sealable, unsealable) = without_unsealable(&wanted, known, &mut linux);
        let possible = sealable.as_ref().unwrap_or(&wanted);
        let (sound, mut failures, left_out) = match possible.validate_since(known) {
            Ok(()) => (sealable, Vec::new(), Vec::new()),
            Err(_) => {
                let (mut sound, failures) = failure_domains::without_contradictions(possible, known);
                let left_out = failure_domains::leave_out_misfits(&mut sound, known);
                sound.validate()?;
                (Some(sound), failures, left_out)
            }
        };
        failures.extend(unsealable);
        let (intent, asked) = match sound {
            Some(sound) => (sound, Some(wanted)),
            None => (wanted, None),
        };
        let record = Arc::new(self.node_record(&state, before, intent, &mut linux)?);
        let state = State { node: Some(Arc::clone(&record)), ..state };
        let report = NodeReport { displaced: plan::displaced(&state), failures, left_out, ..NodeReport::default() };
        Ok((Turn { state, record, linux, report, stale: None }, asked))
    }

    /// Goes on from what was applied last, all of which was looked at since `whole` if the same is wanted again. An error says that
    /// something else is there.
    fn go_on(&self, mut applied: Applied, whole: Option<Instant>, turn: &mut Turn) -> Result<Applied> {
        let (path, record) = (self.paths.node(), Arc::clone(&turn.record));
        let excerpt = Excerpt::of(&applied.state, &turn.state);
        // While nothing happens, files are made whole: shims of an earlier release know of no amendments.
        match &excerpt {
            Some(excerpt) if whole.is_none() && (excerpt.changes.others.is_empty() || turn.state.has_no_old_shim()) => {
                let length = record.intent.endpoints.len() + record.intent.services.len();
                applied.file.amend(&path, &record, length, excerpt.changes.clone())?;
            }
            _ if applied.file.is_whole() && applied.record == record => {}
            _ => applied.file = RecordFile::store(&path, &record)?,
        }
        let excerpt = excerpt.filter(|_| applied.known.unsettled.is_empty());
        let excerpt = excerpt.and_then(|excerpt| Some((excerpt.operations()?, excerpt)));
        let excerpt = match excerpt {
            Some((ops, excerpt)) => {
                amend(&mut applied.known, ops, &excerpt, turn)?;
                Some(excerpt)
            }
            None => {
                applied.known = self.change(&mut applied, turn)?;
                None
            }
        };
        match (whole, excerpt) {
            (Some(looked), _) => {
                neighbours::make_room();
                self.let_through(&turn.state, &mut turn.linux);
                applied.names.write(&self.paths, &turn.state, None)?;
                applied.looked = looked;
            }
            (None, Some(excerpt)) => applied.names.amend(&self.paths, &record, &excerpt)?,
            (None, None) => applied.names.write(&self.paths, &turn.state, Some(&applied.record))?,
        }
        Ok(applied)
    }

    /// Goes by nothing that is known.
    fn begin_anew(&self, is_unknown: bool, turn: &mut Turn) -> Result<Applied> {
        let file = RecordFile::store(&self.paths.node(), &turn.record)?;
        let known = self.repair(&turn.state, is_unknown, self.vigil().listen(), &mut turn.linux, &mut turn.report)?;
        let mut names = Names::default();
        names.write(&self.paths, &turn.state, None)?;
        let (state, record) = (turn.state.clone(), Arc::clone(&turn.record));
        Ok(Applied { state, record, asked: None, file, names, known, looked: Instant::now() })
    }

    /// Since when everything that could be made is known to be as it was applied last, if the same is wanted again. This is
    /// looked at without the lock: nobody who starts or ends a container waits for it. Where he changes something meanwhile, it is
    /// looked at again.
    fn whole_since(&self, wanted: &NodeIntent) -> Option<Instant> {
        let is_wanted = |applied: &&Applied| applied.wanted() == wanted;
        let of_applied = |applied: &Applied| (applied.record.clone(), applied.known.unsettled.clone());
        let (record, unsettled) = self.applied().as_ref().filter(is_wanted).map(of_applied)?;
        let began = Instant::now();
        let state = State { node: Some(record), ..self.state_without_node().ok()? };
        let (_, ops) = self.look(&state, self.vigil().listen(), &mut Linux::new(&self.paths)).ok()?;
        ops.iter().all(|op| unsettled.contains(&op.place())).then_some(began)
    }

    /// What is planned, and what it takes for all of it to be so. Changes nothing, but that the `vigil` has namespaces numbered.
    pub(crate) fn look(&self, state: &State, vigil: &mut Vigil, linux: &mut Linux) -> Result<(Plan, Vec<Op>)> {
        let (desired, mut scope) = self.desired(state, linux)?;
        let round = vigil.begin(&self.paths, &desired);
        let rest = round.rest(&desired, &mut scope);
        let mut observed = observe::observe(linux, &scope, &rest, Plan::default())?;
        round.pair_up(&mut observed, &rest);
        leave_routes(&mut observed, &rest);
        // First: other routes may lead over those to subnets.
        let mut ops = Vec::new();
        for (place, space) in observed.places.iter().filter(|(place, _)| !is_sandbox(place)) {
            ops.extend(implicit_state::restore(linux, place, space, &desired)?);
        }
        ops.extend(diff::diff(&observed, &rest));
        vigil.end(round, &desired, &ops);
        Ok((desired, ops))
    }

    /// Looks at everything, and makes what is missing. After a start, and with another intent, it `is_unknown` for which changes
    /// connections were forgotten.
    pub(crate) fn repair(
        &self,
        state: &State,
        is_unknown: bool,
        vigil: &mut Vigil,
        linux: &mut Linux,
        report: &mut NodeReport,
    ) -> Result<Known> {
        neighbours::make_room();
        self.remove_dead_namespaces(linux)?;
        let (plan, ops) = self.look(state, vigil, linux)?;
        let parts = Parts::new(state.node.as_ref().map(|node| &node.intent), &plan);
        let failed = apply::up_in_parts(linux, &ops, |op| parts.of(op));
        let unsettled = failed.keys().flat_map(|part| parts.places(part, &ops)).collect();
        report.failures.extend(failed.into_iter().map(|(part, error)| failure(part, error)));
        report.operations = ops.len();
        // At once: others than the agent repair, too, and would cut connections to backends that it has added meanwhile.
        Stale::new(state, None, |place| is_unknown || has_new_rules(&ops, place)).with_all_senders().forget(linux);
        if has_new_rules(&ops, &Place::Host) {
            forget_overlooked(state, linux);
        }
        self.let_through(state, linux);
        Ok(Known::new(plan, unsettled))
    }

    /// Makes what differs from what is known to be there. An error says that something else is there. What fails where that was
    /// just looked at only fails again, and is in the report.
    fn change(&self, applied: &mut Applied, turn: &mut Turn) -> Result<Known> {
        let Turn { state, record, linux, report, stale } = turn;
        let Known { plan, unsettled, .. } = std::mem::take(&mut applied.known);
        let plan = plan.map_or_else(|| self.desired(&applied.state, linux).map(|(plan, _)| plan), Ok)?;
        let lost = applied.record.intent.lost_endpoints(&record.intent).filter(|lost| lost.service.is_some());
        let losing: BTreeSet<Place> =
            lost.filter_map(|lost| record.overlay(&lost.network)).map(plan::balancer_place).collect();
        let is_unsettled = |(place, _): &(Place, Space)| unsettled.contains(place);
        let (planned, known): (BTreeMap<_, _>, BTreeMap<_, _>) = plan.places.into_iter().partition(is_unsettled);
        let known = Plan { places: known };
        let (desired, mut scope) = self.desired(state, linux)?;
        scope.retain(|place, _| unsettled.contains(place) || known.places.get(place) != desired.places.get(place));
        let is_touched = |(place, _): &(Place, Space)| scope.contains_key(place);
        let (touched, mut places): (BTreeMap<_, _>, BTreeMap<_, _>) = desired.places.into_iter().partition(is_touched);
        let touched = Plan { places: touched };
        let mut observed = observe::observe(linux, &scope, &touched, known)?;
        observed.places.iter_mut().for_each(|(place, space)| observe::keep_pairs(planned.get(place), space));
        leave_routes(&mut observed, &touched);
        let ops = diff::diff(&observed, &touched);
        let parts = Parts::new(state.node.as_ref().map(|node| &node.intent), &touched);
        let mut failed = apply::up_in_parts(linux, &ops, |op| parts.of(op));
        // A backend that has drained goes without a change of rules. Where those come late, what was lost is not known any more.
        let loses = |place: &Place| {
            losing.contains(place) || has_new_rules(&ops, place) && (*place == Place::Host || unsettled.contains(place))
        };
        let mut misleading = udp_conntrack::misleading(&applied.record.intent, &record.intent);
        misleading.extend(unsettled.iter().filter(|place| has_new_rules(&ops, place)).cloned());
        *stale = Some(Stale::new(state, None, loses).with_senders(misleading));
        let failing: Vec<BTreeSet<Place>> = failed.keys().map(|part| parts.places(part, &ops)).collect();
        if failing.iter().any(|places| places.is_disjoint(&unsettled))
            && let Some((_, error)) = failed.pop_first()
        {
            return Err(error);
        }
        report.failures.extend(failed.into_iter().map(|(part, error)| failure(part, error)));
        report.operations = ops.len();
        if scope.contains_key(&Place::Host) {
            self.let_through(state, linux);
        }
        places.extend(touched.places);
        Ok(Known::new(Plan { places }, failing.into_iter().flatten().collect()))
    }

    /// Brings the balancers up to a `state` in which a container has other ports: they leave to the host the tasks that it leads to by
    /// itself. The lock is held. What does not come about is left to the next look.
    pub(crate) fn follow_containers(&self, state: State, linux: &mut Linux) {
        let mut applied = self.applied();
        let is_it =
            |applied: &&mut Applied| applied.known.unsettled.is_empty() && state.node.as_ref() == Some(&applied.record);
        let Some(applied) = applied.as_mut().filter(is_it) else { return };
        let Some(mut ops) = Excerpt::of(&applied.state, &state).and_then(|excerpt| excerpt.operations()) else {
            return;
        };
        applied.known.amend(&mut ops);
        applied.state = state;
        if let Err(failure) = apply::up(linux, &ops) {
            tracing::debug!(%failure, "the balancers are not as they were known to be");
        }
    }

    /// Leaves word for other processes of the swarm's networks, by id: why one could not be made, `None` if it may be joined.
    pub fn note_outcomes(&self, outcomes: &BTreeMap<String, Option<String>>) {
        let path = self.paths.outcomes();
        // No word is better than an outdated one.
        if outcomes.is_empty() || files::store_news(&path, outcomes).is_err() {
            std::fs::remove_file(path).ok();
        }
    }

    /// What was given to [`Net::note_outcomes`] last. An agent of an earlier release leaves no word.
    pub fn outcomes(&self) -> Option<BTreeMap<String, Option<String>>> {
        skep_common::files::load(&self.paths.outcomes()).ok().flatten()
    }

    /// Whether this process is an agent, which looks at everything every few seconds.
    pub(crate) fn is_looked_after(&self) -> bool {
        self.applied().is_some()
    }

    fn applied(&self) -> MutexGuard<'_, Option<Applied>> {
        self.applied.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn vigil(&self) -> MutexGuard<'_, Vigil> {
        self.vigil.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Leads none of the mesh's clients to this node's own tasks, which are all about to end. For each that ends while it serves,
    /// the host's rules would be planned whole: that is all that it costs where this fails.
    pub fn pass_over_own_tasks(&self) {
        let Ok(Some(mut intent)) = self.wanted_last() else { return };
        let on_mesh = intent.networks.iter().filter(|it| it.ingress).flat_map(|mesh| intent.endpoints.on(&mesh.id));
        let own =
            on_mesh.filter(|it| it.serving && it.service.is_some() && it.node_address == intent.data_path_address);
        let own: Vec<_> =
            own.map(|it| OverlayEndpoint { serving: false, draining: true, ..OverlayEndpoint::clone(it) }).collect();
        if own.is_empty() || self.paths.is_held_up() {
            return;
        }
        intent.endpoints.extend(own);
        if let Err(failure) = self.apply_node(&intent) {
            tracing::debug!(%failure, "the tasks leave the mesh one by one");
        }
    }

    /// Removes the node's whole overlay data plane (`swarm leave`).
    ///
    /// # Errors
    /// When something could not be removed; the rest is removed all the same.
    pub fn teardown_node(&self) -> Result<()> {
        outside_of_event_loops(|| self.teardown_node_now())
    }

    fn teardown_node_now(&self) -> Result<()> {
        let _lock = self.paths.hold()?;
        *self.vigil() = Vigil::default();
        let mut state = self.state_without_node()?;
        let mut linux = Linux::new(&self.paths);
        *self.applied() = None;
        self.remove_dead_namespaces(&linux)?;
        let (_, ops) = self.look(&state, &mut Vigil::default(), &mut linux)?;
        apply::down(&mut linux, &ops)?;
        // A record that cannot be read keeps no node from leaving.
        connections::forget_mesh(&State { node: self.node().ok().flatten(), ..state.clone() }, &mut linux);
        skep_common::files::remove_replaced(&self.paths.brief())?;
        delta_file::remove(&self.paths.node())?;
        self.note_outcomes(&BTreeMap::new());
        Names::default().write(&self.paths, &state, None)?;
        if let Some(bridge) = state.gateway_bridge().filter(|bridge| !state.in_use(bridge)).cloned() {
            state.networks.remove(&bridge.id);
            self.remove_host_link(&state, &plan::bridge_name(&bridge))?;
            self.networks.forget(&bridge.id)?;
        }
        self.let_through(&state, &mut linux);
        Ok(())
    }

    /// Everything that belongs to the node as it should be, and where to look for it.
    fn desired(&self, state: &State, linux: &mut Linux) -> Result<(Plan, Scope)> {
        let (mut desired, mut scope) = (Plan::default(), Scope::new());
        scope.extend(self.node_namespaces()?.into_iter().map(|name| (Place::Named(name), Reach::Whole)));
        if let Some(bridge) = state.gateway_bridge() {
            plan::look_at(&mut scope, &Place::Host, &veth("ingress", bridge.id.as_str()));
        }
        let on_disk = |id: &&SandboxId| linux.exists(&Place::Named(sandbox_namespace(id)));
        let present: BTreeSet<SandboxId> = state.sandboxes.keys().filter(on_disk).cloned().collect();
        plan::node(state, &present, &mut desired, &mut scope)?;
        self.plan_host(state, &mut desired, &mut scope);
        Ok((desired, scope))
    }

    /// Removes what a reboot leaves of a run root that is on a disk.
    fn remove_dead_namespaces(&self, linux: &Linux) -> Result<()> {
        for name in self.node_namespaces()? {
            if !linux.exists(&Place::Named(name.clone())) {
                netns::remove(&self.paths.namespace(&name))?;
            }
        }
        Ok(())
    }

    /// Namespace files that only a node's data plane has.
    fn node_namespaces(&self) -> Result<Vec<String>> {
        Ok(files::names_in(&self.paths.namespaces())?.into_iter().filter(|name| is_of_node(name)).collect())
    }
}

/// Carries out the operations of an excerpt.
fn amend(known: &mut Known, mut ops: Vec<Op>, excerpt: &Excerpt, turn: &mut Turn) -> Result<()> {
    known.amend(&mut ops);
    apply::up(&mut turn.linux, &ops)?;
    let is_changed = |place: &Place| *place != Place::Host || excerpt.publishes_udp() && has_new_rules(&ops, place);
    turn.stale =
        Some(Stale::new(&turn.state, Some(excerpt.lost_endpoints()), is_changed).with_senders(excerpt.misleading()));
    turn.report.operations = ops.len();
    Ok(())
}

/// The intent without encrypted overlays that are new here, if there are any and this kernel seals nothing.
fn without_unsealable(
    wanted: &NodeIntent,
    known: Option<&NodeIntent>,
    linux: &mut Linux,
) -> (Option<NodeIntent>, Vec<NodeFailure>) {
    let is_known = |id: &NetworkId| known.is_some_and(|known| known.networks.iter().any(|network| network.id == *id));
    let is_new = |network: &OverlayIntent| network.encrypted && !is_known(&network.id);
    if !wanted.networks.iter().any(is_new) {
        return (None, Vec::new());
    }
    let Err(refusal) = linux.try_sealing() else { return (None, Vec::new()) };
    let mut wanted = wanted.clone();
    let failures = wanted.networks.extract_if(.., |network| is_new(network)).map(|network| {
        let source = std::io::Error::new(refusal.kind(), refusal.to_string());
        NodeFailure { network: Some(network.id), error: Error::EncryptionUnsupported { name: network.name, source } }
    });
    let failures = failures.collect();
    (Some(wanted.without_strays(None)), failures)
}

/// A container may have led its traffic elsewhere, through a tunnel say: only what is made anew gets its default route back.
fn leave_routes(observed: &mut Plan, desired: &Plan) {
    for (place, wanted) in &desired.places {
        let Some(space) = observed.places.get_mut(place).filter(|_| is_sandbox(place)) else { continue };
        if wanted.routes.iter().all(|route| space.links.get(&route.link).is_some_and(|link| link.up)) {
            space.routes.clone_from(&wanted.routes);
        }
    }
}

fn failure(part: Part, error: Error) -> NodeFailure {
    let network = match part {
        Part::Network(network) => Some(network),
        Part::Leg(..) | Part::Other(_) | Part::Host => None,
    };
    NodeFailure { network, error }
}
