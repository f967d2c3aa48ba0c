//! `POST /containers/ID/update`.

use skep_runtime::Update;

use crate::convert::container::{block, config, limits};
use crate::docker::create::UpdateRequest;
use crate::docker::reject_if_set;
use crate::engine::Engine;
use crate::error::Result;

/// A validated update, which can be applied to several containers.
#[derive(Debug, Clone)]
pub struct UpdateContainer(Update);

impl UpdateContainer {
    /// Parses an update request.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid setting, [`crate::ErrorKind::NotSupported`] for an unsupported one.
    pub fn read(request: &UpdateRequest) -> Result<Self> {
        // Docker's API reference lists `Init` among the resources, but dockerd ignores it.
        let mut unknown_fields = request.other.iter().filter(|(name, _)| !name.eq_ignore_ascii_case("Init"));
        unknown_fields.try_for_each(|(name, value)| reject_if_set(name, value))?;
        reject_if_set("Devices", &request.resources.devices)?;
        reject_if_set("DeviceCgroupRules", &request.resources.device_cgroup_rules)?;
        reject_if_set("Ulimits", &request.resources.ulimits)?;
        reject_if_set("CgroupParent", &request.resources.cgroup_parent)?;
        let limits = limits::parse_update_limits(&request.resources)?;
        // As in Docker, an empty name leaves the restart policy unchanged.
        let restart_policy = request.restart_policy.as_ref().filter(|policy| !policy.name.is_empty());
        let restart_policy = restart_policy.map(config::parse_restart_policy).transpose()?;
        Ok(Self(Update { limits, unlimited: block::cleared_limit_kinds(&request.resources), restart: restart_policy }))
    }
}

impl Engine {
    /// Changes a container's limits and restart policy.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the container does not exist. Also fails if the kernel refuses a limit.
    pub fn update_container(&self, name_or_id: &str, container_update: &UpdateContainer) -> Result<()> {
        Ok(self.runtime()?.update(name_or_id, &container_update.0)?)
    }
}
