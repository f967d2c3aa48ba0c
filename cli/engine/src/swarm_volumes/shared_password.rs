//! Warns if the nodes that back up volumes can read the snapshots of the swarm's state, which contain its keys.

use skep_cluster::api::{BackupTarget, ListVolumesRequest, ListVolumesResponse, VolumeOperationKind};

use crate::Result;
use crate::client::Swarm;

impl Swarm {
    /// The warning to show when saving the swarm's state to `target`, if volume backups use the same repository password.
    ///
    /// # Errors
    /// The managers are unreachable.
    pub async fn swarm_backup_warning(&self, target: &str) -> Result<Option<String>> {
        Ok(warning_for_state(&self.client().list_volumes(ListVolumesRequest {}).await?, target))
    }

    /// The warning to show for a volume's first backup to `target`, if backups of the swarm's state use the same repository password.
    ///
    /// # Errors
    /// The managers are unreachable.
    pub async fn volume_backup_warning(&self, target: &str) -> Result<Option<String>> {
        Ok(warning_for_volumes(&self.client().list_volumes(ListVolumesRequest {}).await?, target))
    }
}

fn warning_for_state(volume_listing: &ListVolumesResponse, target: &str) -> Option<String> {
    let volume_target =
        opened_with(volume_listing, target).find(|other_target| has_volumes(volume_listing, &other_target.name))?;
    Some(format_warning(&volume_target.name, target))
}

fn warning_for_volumes(volume_listing: &ListVolumesResponse, target: &str) -> Option<String> {
    let stores_swarm_state = |candidate: &&BackupTarget| {
        candidate.swarm_snapshots.is_some()
            || has_operation(volume_listing, VolumeOperationKind::SwarmBackup, &candidate.name)
    };
    let state_target = opened_with(volume_listing, target).find(stores_swarm_state)?;
    (!has_volumes(volume_listing, target)).then(|| format_warning(target, &state_target.name))
}

/// The targets that can be opened with the password of target `name`, including that target.
fn opened_with<'a>(volume_listing: &'a ListVolumesResponse, name: &str) -> impl Iterator<Item = &'a BackupTarget> {
    let target = volume_listing.targets.iter().find(|target| target.name == name);
    volume_listing.targets.iter().filter(move |other_target| {
        target.is_some_and(|named_target| {
            named_target.url == other_target.url
                || named_target.password_secret.eq_ignore_ascii_case(&other_target.password_secret)
        })
    })
}

fn has_volumes(volume_listing: &ListVolumesResponse, target: &str) -> bool {
    has_operation(volume_listing, VolumeOperationKind::Backup, target)
        || volume_listing.health.iter().any(|health| health.target == target && !health.volume.is_empty())
}

fn has_operation(volume_listing: &ListVolumesResponse, kind: VolumeOperationKind, target: &str) -> bool {
    volume_listing.operations.iter().any(|operation| operation.kind() == kind && operation.target() == target)
}

fn format_warning(volume_target: &str, state_target: &str) -> String {
    format!(
        "every node that backs up a volume to {volume_target} gets the password for the swarm's state in {state_target}, \
         which contains the CA key and all secrets. Save the state to a separate target with another password"
    )
}

#[cfg(test)]
mod tests {
    use skep_cluster::api::{BackupHealth, BackupPolicy};

    use super::*;

    #[test]
    fn sharing_a_password_between_volume_backups_and_swarm_backups_gets_a_warning() {
        let target = |(name, secret): (&str, &str)| BackupTarget {
            name: name.into(),
            url: name.into(),
            password_secret: secret.into(),
            ..Default::default()
        };
        let targets = [("a", "shared"), ("b", "shared"), ("c", "separate")].map(target).into();
        let mut state = ListVolumesResponse { targets, ..Default::default() };
        state.targets[0].swarm_snapshots = Some(BackupPolicy::default());
        assert_eq!(warning_for_state(&state, "a"), None);
        assert_eq!(["a", "b", "c"].map(|name| warning_for_volumes(&state, name).is_some()), [true, true, false]);
        state.health.push(BackupHealth { target: "b".into(), volume: "data".into(), ..Default::default() });
        assert_eq!(["a", "b", "c"].map(|name| warning_for_state(&state, name).is_some()), [true, true, false]);
        assert_eq!(warning_for_volumes(&state, "b"), None);
    }
}
