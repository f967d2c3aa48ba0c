//! Images of real databases, made of this machine's files: Debian's SQLite and conda-forge's PostgreSQL.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::json;

use super::layer::{Layer, Packing};
use super::tutorial::{busybox_layer, libraries};
use super::{Format, Image};
use crate::api::client;

/// `sqlite:latest`: busybox and `sqlite3`.
///
/// # Errors
/// When Debian's sqlite3 is missing.
pub fn sqlite() -> Result<Image> {
    build("sqlite", Path::new("/usr/bin"), &["sqlite3"], BTreeSet::new())
}

/// `postgres:latest`: busybox, the server and its clients.
///
/// # Errors
/// When conda-forge's PostgreSQL is missing.
pub fn postgres() -> Result<Image> {
    let prefix = client("storage")?.canonicalize()?;
    let mut files = BTreeSet::from(["lib/plpgsql.so", "lib/dict_snowball.so"].map(|path| prefix.join(path)));
    for directory in ["share", "share/extension", "share/timezonesets", "share/tsearch_data", "share/zoneinfo"] {
        let paths = fs::read_dir(prefix.join(directory))?.flatten().map(|entry| entry.path());
        files.extend(paths.filter(|path| path.is_file()));
    }
    let programs = ["postgres", "initdb", "pg_ctl", "pg_isready", "psql", "pgbench"];
    build("postgres", &prefix.join("bin"), &programs, files)
}

/// Every file keeps its path, because the programs have those paths compiled in.
fn build(name: &str, bin: &Path, programs: &[&str], mut files: BTreeSet<PathBuf>) -> Result<Image> {
    for program in programs {
        files.extend(libraries(&bin.join(program))?.iter().map(|path| normalize(path)));
        files.insert(bin.join(program));
    }
    let mut archive = tar::Builder::new(Vec::new());
    for path in files {
        archive
            .append_path_with_name(&path, path.strip_prefix("/")?)
            .with_context(|| format!("cannot read {}", path.display()))?;
    }
    let packing = Packing::Plain;
    let layers = [busybox_layer(name, false, packing)?, Layer { tar: archive.into_inner()?, packing }];
    let config = json!({"Env": [format!("PATH={}:/bin", bin.display()), "TZ=GMT"], "Cmd": ["sh"]});
    Image::build(&format!("library/{name}"), "latest", Format::Oci, &layers, &config)
}

/// Resolves `..` without following symbolic links.
fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in path {
        if component == ".." {
            normal.pop();
        } else {
            normal.push(component);
        }
    }
    normal
}
