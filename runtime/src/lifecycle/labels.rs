//! SELinux labels of a container and its files.

use crate::error::{Error, Result};
use crate::kernel::selinux::{self, Labels};
use crate::records::config::{ContainerRecord, MountType};
use crate::records::resolve;
use crate::runtime::Runtime;

impl Runtime {
    /// The labels of a container; `None` where it has none of its own.
    pub(crate) fn selinux_labels(&self, record: &ContainerRecord) -> Result<Option<Labels>> {
        let mut options = resolve::parse_security_options(&record.config)?.selinux;
        options.disable |= record.config.privileged;
        Ok(selinux::container_labels(&record.id, &options))
    }

    /// Labels the files of a starting container and returns its labels. This covers its own directory, so that new
    /// files there inherit the label, its images, and bind sources marked private (`Z`) or shared (`z`).
    pub(super) fn label_files(&self, record: &ContainerRecord) -> Result<Option<Labels>> {
        let Some(labels) = self.selinux_labels(record)? else { return Ok(None) };
        let directory = self.container_paths(&record.id).directory;
        selinux::set_file_label(&directory, &labels.shared).map_err(Error::file_error("label", &directory))?;
        // The kernel asks for the label of the file itself, too, where a program is mapped into memory.
        let rootfs = self.build_rootfs_config(record)?;
        let mut layers: Vec<_> = rootfs.lower.iter().map(|name| rootfs.lower_base.join(name)).collect();
        for point in &record.mounts {
            if let MountType::Image { id, .. } = &point.kind {
                let image = self.image_layers_by_id(id)?;
                layers.extend(image.names.iter().map(|name| image.base.join(name)));
            }
        }
        for layer in layers {
            selinux::relabel_unless_labelled(&layer, &labels.read_only).map_err(Error::file_error("label", &layer))?;
        }
        for point in &record.mounts {
            let MountType::Bind { source, relabel, .. } = &point.kind else { continue };
            let label = match relabel.as_str() {
                "Z" => &labels.files,
                "z" => &labels.shared,
                _ => continue,
            };
            selinux::relabel_recursively(source, label).map_err(Error::file_error("label", source))?;
        }
        Ok(Some(labels))
    }
}
