//! Sets up a container's `/dev/shm`. Containers that share an IPC namespace also share `/dev/shm`.

use std::path::PathBuf;

use crate::error::{Error, Result};
use crate::files;
use crate::kernel::filesystem::mount_device;
use crate::kernel::{Shm, selinux};
use crate::launch::Launch;
use crate::records::config::ContainerRecord;
use crate::runtime::Runtime;

/// Docker's default size of `/dev/shm`, in bytes.
const DEFAULT_SHM_SIZE: u64 = 64 << 20;

impl Runtime {
    /// The source of a starting container's `/dev/shm`. If it is shareable, it is mounted where other containers can
    /// use it.
    pub(super) fn prepare_dev_shm(&self, record: &ContainerRecord) -> Result<Shm> {
        let size = record.config.shm_size.unwrap_or(DEFAULT_SHM_SIZE);
        Ok(match record.config.ipc_mode.as_str() {
            "host" => Shm::Path("/dev/shm".into()),
            "none" => Shm::Missing,
            "shareable" => {
                let path = self.container_paths(&record.id).shared_memory();
                files::make_directory(&path)?;
                // The containers that join may have other SELinux categories.
                let label = selinux::shared_label().map(|label| format!(",context=\"{label}\"")).unwrap_or_default();
                mount_device("shm", "tmpfs", &format!("nosuid,nodev,noexec,mode=1777,size={size}{label}"), &path)?;
                Shm::Path(path)
            }
            mode => match mode.strip_prefix("container:") {
                Some(owner_name) => Shm::Path(self.shareable_dev_shm_path(owner_name)?),
                None => Shm::Private(size),
            },
        })
    }

    fn shareable_dev_shm_path(&self, ipc_owner: &str) -> Result<PathBuf> {
        let (ipc_owner, _) = self.record(ipc_owner)?;
        match Launch::load(&self.container_paths(&ipc_owner.id))?.container.shm {
            Shm::Path(path) => Ok(path),
            Shm::Private(_) | Shm::Missing => Err(Error::InvalidConfig(format!(
                "cannot join IPC of a container {}: non-shareable IPC (hint: use IpcMode:shareable for the donor container)",
                ipc_owner.id
            ))),
        }
    }
}
