//! The containers of build steps, which skep runs as buildah's OCI runtime.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use skep_runtime::Roots;
use skep_runtime::oci::Containers;

use super::remove_directory_or_warn;
use crate::error::{Error, Result};

/// The binary name under which skep acts only as an OCI runtime.
const NAME: &str = "skep-oci";

/// The containers that run the steps of one image build.
pub(super) struct StepContainers {
    state: PathBuf,
}

impl StepContainers {
    /// The containers of the build in `directory`. Like the containers, their state does not survive a reboot.
    pub(super) fn for_build(roots: &Roots, directory: &Path) -> Self {
        Self { state: roots.run_root.join("builds").join(directory.file_name().unwrap_or_default()) }
    }

    /// The flags that make buildah use `program` as its OCI runtime. A symlink to it is created in `directory`.
    pub(super) fn runtime_flags(&self, program: &Path, directory: &Path) -> Result<[String; 2]> {
        let symlink_path = directory.join(NAME);
        symlink(program, &symlink_path).map_err(Error::file("create link", &symlink_path))?;
        Ok([format!("--runtime={}", symlink_path.display()), format!("--runtime-flag=root={}", self.state.display())])
    }

    /// Deletes containers that are still running, such as after a killed build.
    pub(super) fn delete_all(&self) {
        let containers = Containers::new(self.state.clone());
        for step_container in containers.list().unwrap_or_default() {
            if let Err(error) = containers.delete(&step_container.id, true) {
                tracing::warn!(container.id = step_container.id, %error, "cannot delete a step container of a finished build");
            }
        }
        remove_directory_or_warn(&self.state);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn buildah_runtime_flag_points_to_a_symlink_to_the_skep_binary() {
        let directory = tempfile::tempdir().unwrap();
        let roots = Roots { run_root: "/run/skep".into(), ..Roots::default() };
        let flags = StepContainers::for_build(&roots, Path::new("/a/builds/x"))
            .runtime_flags(Path::new("/bin/skep"), directory.path());
        let link = directory.path().join("skep-oci");
        let runtime = format!("--runtime={}", link.display());
        assert_eq!(flags.unwrap(), [runtime, "--runtime-flag=root=/run/skep/builds/x".to_owned()]);
        assert_eq!(link.read_link().unwrap(), Path::new("/bin/skep"));
    }
}
