//! Checks out a Git repository for `ADD` or as a build context, with the program `git`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use skep_common::files::remove_tree;
use tokio::process::Command;

use crate::error::{Error, Result};

/// Checks out the ref `$2` of the repository `$1` with its submodules, and prints the commit. The umask is BuildKit's.
const SCRIPT: &str = r#"set -e; umask 022
git init -q .
git remote add -- origin "$1"
if git fetch -q --depth=1 --no-tags -- origin "$2"; then ref=FETCH_HEAD; else git fetch -q --tags origin; ref=$2; fi
git checkout -q --detach "$(git rev-parse --verify --end-of-options "$ref^{commit}")"
git submodule -q update --init --recursive --depth=1
git rev-parse HEAD"#;

/// The credentials that Git may use.
#[derive(Clone, Copy)]
pub(super) enum GitAccess<'a> {
    /// The user's own, for a URL from the command line.
    User,
    /// Only this SSH agent, for a URL from a Dockerfile.
    Agent(Option<&'a Path>),
}

/// Checks out `URL#REF:SUBDIRECTORY` in an empty directory. Returns the path of the subdirectory, and the commit.
pub(super) async fn check_out(
    text: &str,
    keeps_git_dir: bool,
    directory: &Path,
    access: GitAccess<'_>,
) -> Result<(PathBuf, String)> {
    let (url, fragment) = text.split_once('#').unwrap_or((text, ""));
    let (reference, subdirectory) = fragment.split_once(':').unwrap_or((fragment, ""));
    let mut command = Command::new("/bin/sh");
    command.args(["-c", SCRIPT, "sh", url, if reference.is_empty() { "HEAD" } else { reference }]);
    command.current_dir(directory).stdin(Stdio::null()).kill_on_drop(true);
    // A hook that runs a build has these set to its own repository.
    command.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
    command.env("GIT_ALLOW_PROTOCOL", "git:http:https:ssh").env("GIT_TERMINAL_PROMPT", "0");
    if let GitAccess::Agent(socket) = access {
        command.env("HOME", "/dev/null").env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1");
        command
            .env_remove("XDG_CONFIG_HOME")
            .env_remove("GIT_ASKPASS")
            .env("SSH_AUTH_SOCK", socket.unwrap_or(Path::new("")));
        command.env("GIT_SSH_COMMAND", "ssh -F /dev/null -o BatchMode=yes -o IdentityFile=/dev/null");
    }
    let output = command.output().await.map_err(Error::file("run", Path::new("/bin/sh")))?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(Error::bad_argument(format!("git cannot check out the repository: {}", reason.trim())));
    }
    if !keeps_git_dir {
        let entries = walkdir::WalkDir::new(directory).into_iter().flatten();
        let git_dirs = Vec::from_iter(entries.filter(|entry| entry.file_name() == ".git"));
        git_dirs.iter().try_for_each(|entry| remove_tree(entry.path()))?;
    }
    let root = fs::canonicalize(directory).map_err(Error::file("find", directory))?;
    let path = fs::canonicalize(root.join(subdirectory.trim_start_matches('/'))).ok();
    let path = path.filter(|path| path.starts_with(&root) && path.is_dir());
    let path = path.ok_or_else(|| Error::bad_argument(format!("the repository has no directory {subdirectory:?}")))?;
    Ok((path, String::from_utf8_lossy(&output.stdout).trim().to_owned()))
}
