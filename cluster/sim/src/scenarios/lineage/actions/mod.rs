//! What operators, and accidents, do to the swarms of a run.

mod backups;
mod disks;
mod hosts;
mod services;

use std::sync::Arc;

use itertools::Itertools;
use skep_cluster_model::env::Random;

use super::Release;
use super::oracle::Oracle;
use super::swarm::Swarm;
use crate::World;

/// The error is why the action was refused, failed, or had nothing to work on.
type Outcome<T = ()> = Result<T, String>;
/// A name, a weight, and what to do.
type Kind = (&'static str, usize, fn(&mut Operator) -> Outcome);

pub(super) const ACTIONS: [Kind; 28] = [
    ("create", 2, Operator::create),
    ("rename", 3, Operator::rename),
    ("scale", 3, Operator::scale),
    ("update", 2, Operator::update),
    ("change the mounts", 2, Operator::change_mounts),
    ("roll back", 3, Operator::roll_back),
    ("remove", 2, Operator::remove),
    ("redeploy", 5, Operator::redeploy),
    ("move", 5, Operator::move_volume),
    ("back up", 7, Operator::back_up),
    ("back up on schedule", 5, Operator::await_schedules),
    ("restore the latest", 8, Operator::restore_latest),
    ("restore by ID", 3, Operator::restore_by_id),
    ("damage and check", 2, Operator::damage_and_check),
    ("accept a loss", 5, Operator::accept_loss),
    ("use an existing volume", 5, Operator::use_existing),
    ("import a volume", 3, Operator::import_volume),
    ("run a job", 2, Operator::run_job),
    ("rejoin a node", 2, Operator::rejoin_node),
    ("return to an older state of the swarm", 1, Operator::restore_older_state),
    ("prune", 4, Operator::prune),
    ("switch a node off or on", 3, Operator::switch_node),
    ("lose a node", 2, Operator::lose_node),
    ("revert a node", 3, Operator::revert_node),
    ("step a clock", 3, Operator::step_clock),
    ("start a second swarm", 1, Operator::start_second_swarm),
    ("start a drill", 1, |operator| operator.restore_swarm(true)),
    ("replace the swarm", 1, |operator| operator.restore_swarm(false)),
];

/// The choices of one action. They do not depend on the other actions, so a run can be repeated without some of those.
#[derive(Clone, Copy)]
struct SeededRng(u64);

impl SeededRng {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        (self.0 >> 33) as usize % limit
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn pick<T>(&mut self, choices: impl IntoIterator<Item = T>) -> Outcome<T> {
        let choices = Vec::from_iter(choices);
        let index = self.below(choices.len().max(1));
        choices.into_iter().nth(index).ok_or_else(|| "nothing to choose".to_owned())
    }
}

#[derive(Clone, Copy)]
pub(super) struct Action {
    kind: Kind,
    choices: SeededRng,
}

impl Action {
    /// The first two create services, in every other run after an import.
    pub(super) fn generate(seed: u64, count: usize) -> Vec<Self> {
        let source = World::new(0, seed);
        let weighted = ACTIONS.into_iter().flat_map(|kind| std::iter::repeat_n(kind, kind.1)).collect_vec();
        let import = ACTIONS.into_iter().find(|kind| kind.0 == "import a volume").filter(|_| seed.is_multiple_of(2));
        let opening = import.into_iter().chain([ACTIONS[0]; 2]).collect_vec();
        let kind = |index: usize| opening.get(index).copied().unwrap_or_else(|| weighted[source.below(weighted.len())]);
        (0..count).map(|index| Self { kind: kind(index), choices: SeededRng(source.rng.number()) }).collect()
    }
}

pub(super) struct Operator {
    pub oracle: Oracle,
    pub performed: usize,
    /// The swarm that the current action is about.
    swarm: Swarm,
    /// Another one that uses the same repository.
    other: Option<Swarm>,
    choices: SeededRng,
}

impl Operator {
    pub(super) fn new(release: Release) -> Self {
        let swarm = Swarm::new(0, release, Arc::default(), World::new(0, 0).rng);
        Self { oracle: Oracle::default(), performed: 0, swarm, other: None, choices: SeededRng(0) }
    }

    pub(super) fn perform(&mut self, Action { kind: (name, _, perform), choices }: Action) {
        (self.choices, self.performed) = (choices, self.performed + 1);
        if self.choices.one_in(3) {
            self.switch_swarms();
        }
        if self.choices.one_in(10) {
            self.swarm.change_leader();
        }
        self.oracle.log.push(format!("{:3}. swarm {}: {name}", self.performed, self.swarm.index));
        self.swarm.work(&mut self.oracle);
        match perform(self) {
            Ok(()) => self.oracle.successes.push(name),
            Err(error) => self.oracle.note(format!("not done: {error}")),
        }
        self.settle();
        self.in_each_swarm(Self::check_shown_backups);
    }

    fn settle(&mut self) {
        self.swarm.settle(&mut self.oracle);
    }

    fn switch_swarms(&mut self) {
        if let Some(other) = &mut self.other {
            std::mem::swap(&mut self.swarm, other);
        }
    }

    fn in_each_swarm(&mut self, mut work: impl FnMut(&mut Self)) {
        for _ in 0..=usize::from(self.other.is_some()) {
            work(self);
            self.switch_swarms();
        }
    }

    /// The actions with their effects, and the state that they have led to.
    pub(super) fn report(&self) -> String {
        let (view, mut lines) = (&self.swarm.world.view, self.oracle.log.clone());
        let copies = view.volume_copies().values();
        lines.extend(copies.map(|copy| format!("copy {} {:?}: {:?}", copy.id, copy.slots, view.volume_data(copy))));
        lines.extend(
            self.swarm.repository.entries().iter().map(|it| format!("snapshot {}: {}", it.id, it.tags.join(" "))),
        );
        lines.join("\n")
    }
}
