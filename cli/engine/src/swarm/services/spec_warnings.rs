//! Warns about specs that lose a backup policy, or whose tasks will wait for their data.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_api::{self as api, ListServicesRequest};
use skep_cluster_model::Service;

use crate::client::Swarm;
use crate::convert::service_from_docker::to_proto_spec;
use crate::docker::service as docker;
use crate::error::Result;

impl Swarm {
    /// The volume warnings for a new service, or those that an update of `current_service` introduces.
    pub(super) async fn volume_warnings_for_change(
        &self,
        current_service: Option<&api::Service>,
        spec: &api::ServiceSpec,
    ) -> Result<Vec<String>> {
        let new_service = with_spec(current_service.cloned().unwrap_or_default(), spec.clone());
        let old_service = current_service.cloned().map(Service::from);
        let mut warnings = Vec::from_iter(
            old_service.iter().flat_map(|old_service| removed_policy_warnings(old_service, &new_service)),
        );
        let is_placed_alike = |old: &Service| {
            old.spec.task.container.mounts == new_service.spec.task.container.mounts
                && (&old.spec.task.placement, &old.spec.mode)
                    == (&new_service.spec.task.placement, &new_service.spec.mode)
                && old.has_volume_affinity() == new_service.has_volume_affinity()
        };
        if new_service.has_volumes() && !old_service.as_ref().is_some_and(is_placed_alike) {
            warnings.extend(self.client().check_volumes(vec![spec.clone()], Vec::new(), Vec::new()).await?);
        }
        Ok(warnings)
    }

    /// The volume warnings for a stack's services that will have these specs, whether or not the specs change.
    /// Those named in `removed` go. Does not query the managers once per service.
    pub(crate) async fn volume_warnings_for_specs(
        &self,
        stack: &str,
        specs: &[&docker::ServiceSpec],
        removed: Vec<String>,
    ) -> Result<Vec<String>> {
        // Skip invalid specs, which the stack plan reports.
        let specs = Vec::from_iter(specs.iter().filter_map(|spec| to_proto_spec(spec).ok()));
        let mut services = Vec::from_iter(specs.iter().map(|spec| with_spec(api::Service::default(), spec.clone())));
        services.retain(|service| !service.spec.task.container.mounts.is_empty() || !service.spec.backups.is_empty());
        if services.is_empty() {
            return Ok(Vec::new());
        }
        let current = self.client().list_services(ListServicesRequest { stack: stack.to_owned() }).await?;
        let current = current.services.into_iter().map(Service::from);
        let current = BTreeMap::from_iter(current.map(|it| (it.spec.annotations.name.clone(), it)));
        let changes =
            Vec::from_iter(services.iter().map(|service| (current.get(&service.spec.annotations.name), service)));
        let mut warnings = Vec::new();
        if services.iter().any(Service::has_volumes) {
            warnings.extend(self.client().check_volumes(specs, removed, Vec::new()).await?);
        }
        warnings
            .extend(changes.into_iter().filter_map(|(old, new)| Some(removed_policy_warnings(old?, new))).flatten());
        Ok(warnings)
    }

    /// The problems that the nodes show with the volumes of these services, such as a second copy with other files. When this returns, the
    /// nodes that answer also know that no prune may remove the services' volumes.
    ///
    /// # Errors
    /// The managers are unreachable.
    pub async fn volume_problems(&self, names_or_ids: &[String]) -> Result<Vec<String>> {
        Ok(self.client().check_volumes(Vec::new(), Vec::new(), names_or_ids.to_vec()).await?)
    }
}

/// One warning for each volume that stays mounted but loses its last backup policy. A rollback or an older stack file can cause this.
fn removed_policy_warnings(old_service: &Service, new_service: &Service) -> Vec<String> {
    let backed_up_volumes =
        |service: &Service| BTreeSet::from_iter(service.spec.backups.iter().map(|it| it.volume.clone()));
    let is_mounted = |volume: &&String| new_service.spec.task.data_mounts().any(|mount| mount.source == **volume);
    let format_warning = |volume: &String| {
        format!(
            "{}: this removes the backup schedule of volume {volume}. To keep it, use --volume-backup-add, or \
             `x-skep: {{backup: ...}}` on the volume in a stack file",
            new_service.spec.annotations.name
        )
    };
    backed_up_volumes(old_service)
        .difference(&backed_up_volumes(new_service))
        .filter(is_mounted)
        .map(format_warning)
        .collect()
}

fn with_spec(service: api::Service, spec: api::ServiceSpec) -> Service {
    api::Service { spec: Some(spec), ..service }.into()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    fn database(change: impl FnOnce(&mut Service)) -> Service {
        let container = json!({"Mounts": [{"Type": "volume", "Source": "data", "Target": "/data"}]});
        let spec = serde_json::from_value(json!({"Name": "db", "TaskTemplate": {"ContainerSpec": container}})).unwrap();
        let mut service = with_spec(api::Service::default(), to_proto_spec(&spec).unwrap());
        change(&mut service);
        service
    }

    #[test]
    fn removing_last_backup_policy_of_mounted_volume_warns() {
        let saved_to = |target: &str| {
            let policy = api::BackupPolicy { volume: "data".into(), target: target.into(), ..Default::default() };
            database(|it| it.spec.backups = vec![policy])
        };
        let warnings = removed_policy_warnings(&saved_to("a"), &database(|_| {}));
        assert!(warnings[0].starts_with("db: this removes the backup schedule of volume data"), "{warnings:?}");
        for after in [saved_to("b"), database(|it| it.spec.task.container.mounts.clear())] {
            assert!(removed_policy_warnings(&saved_to("a"), &after).is_empty());
        }
    }
}
