//! What the engine does only for the upgrade from 0.3.0. The next release deletes this file.

use skep_cluster_api::{ListServicesRequest, MountType, StartReleaseRequest, TryChangesRequest, TryChangesResponse};
use skep_cluster_model::version::is_previous;
use skep_cluster_model::{Mode, Service};

use crate::client::Swarm;
use crate::error::Result;

impl Swarm {
    /// Tries a release. A leader of 0.3.0 can only try its changes one by one.
    pub(crate) async fn try_release_with_any_leader(&self, request: StartReleaseRequest) -> Result<TryChangesResponse> {
        if !is_previous(self.fetch_cluster_object().await?.level) {
            return Ok(self.client().try_release(request).await?);
        }
        let changes = TryChangesRequest { trials: request.changes };
        Ok(match request.options.unwrap_or_default().rollback_to {
            0 => self.client().try_changes(changes).await?,
            _ => self.client().try_rollback(changes).await?,
        })
    }

    /// One warning for each service whose tasks could leave their files until now.
    pub(crate) async fn placement_changes(&self) -> Result<Vec<String>> {
        let cluster = self.fetch_cluster_object().await?;
        if !is_previous(cluster.level) {
            return Ok(Vec::new());
        }
        let was_default = cluster.spec.is_some_and(|spec| spec.default_volume_affinity);
        let services = self.client().list_services(ListServicesRequest::default()).await?.services;
        let describe = |stored: skep_cluster_api::Service| {
            let (was_moved, spec) = (stored.pinned_by_operation, Service::from(stored).spec);
            let was_pinned = was_default
                || was_moved
                || spec.volume_affinity
                || spec.move_volumes_on_drain
                || !spec.backups.is_empty();
            let has_changed = |it: &&skep_cluster_api::Mount| match it.r#type() {
                MountType::Bind => !it.read_only && !it.source.ends_with(".sock"),
                kind => kind == MountType::Volume && !(was_pinned && spec.task.data_mounts().any(|mount| mount == *it)),
            };
            let sources = spec
                .task
                .container
                .mounts
                .iter()
                .filter(has_changed)
                .map(|it| if it.source.is_empty() { it.target.as_str() } else { &it.source })
                .collect::<Vec<_>>()
                .join(", ");
            let is_placed =
                matches!(spec.mode, Mode::Replicated(_) | Mode::ReplicatedJob(_)) && !spec.no_volume_affinity;
            (is_placed && !sources.is_empty()).then(|| {
                format!("{}: its tasks will run where the files of {sources} are, or wait", spec.annotations.name)
            })
        };
        let mut warnings = Vec::from_iter(services.into_iter().filter_map(describe));
        warnings.sort();
        warnings.push("a service of one replica will also stay with what it has written to a VOLUME of its image; the label skep.data=disposable lets a service move freely".to_owned());
        Ok(warnings)
    }
}
