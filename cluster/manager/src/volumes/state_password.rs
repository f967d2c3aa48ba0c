//! **The swarm's state has a password of its own.** A node gets the password of each target to which it backs up a volume, and the state
//! has every secret. Targets that already share one keep working.

use skep_cluster_api::{BackupTarget, VolumeOperationKind};
use skep_cluster_model::error::Error;
use skep_cluster_store::View;

use super::requests::find_target;
use super::steps::repository_access;

/// What a target is used for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    State,
    Volumes,
}

fn holds(view: &View, target: &BackupTarget, content: Content) -> bool {
    let has_operation = |kind| view.operations().any(|it| it.kind() == kind && it.target() == target.name);
    let mut policies = view.services().values().flat_map(|service| &service.spec.backups);
    match content {
        Content::State => target.swarm_snapshots.is_some() || has_operation(VolumeOperationKind::SwarmBackup),
        Content::Volumes => {
            policies.any(|policy| policy.target == target.name) || has_operation(VolumeOperationKind::Backup)
        }
    }
}

/// A target that has the other content under the same password.
fn find_rival<'a>(view: &'a View, target: &'a BackupTarget, content: Content) -> Option<&'a BackupTarget> {
    let other_content = if content == Content::State { Content::Volumes } else { Content::State };
    let password = |target| repository_access(view, target).ok().map(|access| access.password);
    let others = view.backup_targets().iter().filter(|other| other.name != target.name);
    others.chain([target]).find(|other| password(other) == password(target) && holds(view, other, other_content))
}

/// Checks that `target`, which may differ from the stored one, can take this content.
pub(crate) fn check_content(view: &View, target: &BackupTarget, content: Content) -> Result<(), Error> {
    let stored = find_target(view, &target.name).ok();
    let is_shared_already =
        stored.is_some_and(|it| holds(view, it, content) && find_rival(view, it, content).is_some());
    let Some(rival) = find_rival(view, target, content).filter(|_| !is_shared_already) else { return Ok(()) };
    let (state, volumes) = if content == Content::State { (target, rival) } else { (rival, target) };
    Err(Error::conflict(format!(
        "every node that backs up a volume to {} would get the password of the swarm's state in {}, which has all secrets: give \
         the state a target and a password of its own",
        volumes.name, state.name
    )))
}

/// Checks a target that is created or changed.
pub(crate) fn check_target(view: &View, target: &BackupTarget) -> Result<(), Error> {
    let mut contents = [Content::State, Content::Volumes].into_iter().filter(|content| holds(view, target, *content));
    contents.try_for_each(|content| check_content(view, target, content))
}
