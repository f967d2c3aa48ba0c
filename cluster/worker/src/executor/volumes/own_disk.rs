//! Remembers the backup directories that this node's last backup found on the node's own disk, for `status`.
//!
//! Only a backup looks at the directory, because a share that hangs would stop the node's other checks.

use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use skep_cluster_model::executor::Finding;
use skep_cluster_model::problem_kind::Kind;
use skep_common::error::{Result, chain_of};
use skep_common::files::{self, Durability};

use crate::executor::upgrade::finalize_hex_digest;

/// It has a file for each such URL, named by its hash.
fn directory(data_root: &Path) -> PathBuf {
    data_root.join("swarm/own-disk-targets")
}

pub(super) fn record(data_root: &Path, url: &str) -> Result<()> {
    let hash = finalize_hex_digest(Sha256::new_with_prefix(url));
    let path = directory(data_root).join(format!("{hash}.json"));
    if files::is_on_own_disk(Path::new(url), data_root) {
        files::make_directory(&directory(data_root))?;
        files::store_if_changed(&path, url, Durability::Whole)?;
    } else {
        files::remove_file(&path)?;
    }
    Ok(())
}

/// One finding for each URL. The leader knows which of them a target still has.
pub(in crate::executor) fn findings(data_root: &Path) -> Vec<Finding> {
    match files::load_all::<String>(&directory(data_root)) {
        Ok(urls) => urls.iter().map(|url| Finding::new(Kind::BackupCheck, url, String::new())).collect(),
        Err(error) => {
            let cause = format!("cannot tell whether backups are on the node's own disk: {}", chain_of(&error));
            let mut finding = Finding::new(Kind::FeatureFailed, "", cause);
            finding.remedy = format!("delete {}, and back up again", directory(data_root).display());
            vec![finding]
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn each_directory_is_reported_once_and_a_damaged_record_is_a_problem() {
        let root = tempfile::tempdir().unwrap();
        let url = root.path().join("backups").display().to_string();
        [&url, "s3:https://s3.test/bucket", &url].into_iter().for_each(|url| record(root.path(), url).unwrap());
        let found = || Vec::from_iter(findings(root.path()).into_iter().map(|it| (it.kind, it.subject)));
        assert_eq!(found(), [(Kind::BackupCheck, url)]);
        std::fs::write(directory(root.path()).join("damaged.json"), "").unwrap();
        assert_eq!(found(), [(Kind::FeatureFailed, String::new())]);
    }
}
