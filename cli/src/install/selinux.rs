//! Gives the binary the SELinux type of container runtimes, without which skep labels no container.
//!
//! The SELinux type comes from the container-selinux package. skep ships no policy module, because it could clash with that package's
//! policy.

use std::path::Path;

use anyhow::{Context, Result};

use super::state::State;
use super::tool::Tool;

const TYPE: &str = "container_runtime_exec_t";
const REMEDY: &str = "containers will not be confined by SELinux. Install container-selinux and \
                      policycoreutils-python-utils, then run `skep system install` and restart skep-agent";

pub(crate) fn label_binary(install_state: &mut State, binary: &Path) -> Result<()> {
    if !Path::new("/sys/fs/selinux/enforce").exists() {
        return Ok(());
    }
    let binary = binary.to_string_lossy();
    let add_result = add_file_context(install_state, &binary).context(REMEDY);
    // Relabel at every installation, because an upgrade replaces the binary with a new file.
    Tool::find_or_fail("restorecon").context(REMEDY)?.run_for_stdout(&[&binary])?;
    add_result
}

fn add_file_context(install_state: &mut State, binary: &str) -> Result<()> {
    if install_state.record.selinux_binary.as_deref() == Some(binary) {
        return Ok(());
    }
    remove_file_context(install_state)?;
    let semanage = Tool::find_or_fail("semanage")?;
    // `--add` fails where the context exists, as after an interrupted installation.
    if let Err(error) = semanage.run_for_stdout(&["fcontext", "--add", "--type", TYPE, binary]) {
        semanage.run_for_stdout(&["fcontext", "--modify", "--type", TYPE, binary]).map_err(|_| error)?;
    }
    install_state.record.selinux_binary = Some(binary.to_owned());
    install_state.save()
}

pub(crate) fn remove_file_context(install_state: &mut State) -> Result<()> {
    let Some(binary) = install_state.record.selinux_binary.take() else { return Ok(()) };
    let delete_result =
        Tool::find_or_fail("semanage").and_then(|semanage| semanage.run_for_stdout(&["fcontext", "--delete", &binary]));
    install_state.save()?;
    delete_result.map(drop)
}
