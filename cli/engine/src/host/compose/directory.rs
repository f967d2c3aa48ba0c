//! A project that is named after its directory belongs to that directory.
//!
//! Docker Compose knows a project only by its name. So `prod/app` and `staging/app` would be one project, and a renamed directory would
//! start with empty volumes. `ROOT/compose/NAME.json` records the directory, because after `down` no container has it in a label. A
//! record counts only while its project has containers or volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use skep_common::files::{self, Durability, FileLock, make_directory};
use skep_compose::{Project, is_valid_project_name, project_name_from_directory};

use super::{ONE_OFF, PROJECT, WORKING_DIRECTORY};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::host::containers::ListContainers;

/// The directory that a project belongs to.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Home {
    /// The paths by which users have reached it. Whatever directory is at one of them is the project's, such as the next release.
    paths: BTreeSet<PathBuf>,
    identity: Option<Identity>,
}

/// An inode number and a birth time, which stay when a directory is moved. File systems reuse the number alone.
type Identity = (u64, SystemTime);

fn identity_of(directory: &Path) -> Option<Identity> {
    let metadata = fs::metadata(directory).ok()?;
    Some((metadata.ino(), metadata.created().ok()?))
}

impl Home {
    fn paths_to(&self, directory: &Path) -> impl Iterator<Item = &PathBuf> {
        let real_path = |path: &Path| fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let target = real_path(directory);
        self.paths.iter().filter(move |path| real_path(path) == target)
    }

    fn is_at(&self, directory: &Path) -> bool {
        self.paths_to(directory).next().is_some()
    }

    fn was_moved_to(&self, directory: &Path) -> bool {
        self.identity.is_some() && self.identity == identity_of(directory)
    }
}

impl Engine {
    /// The name of the project in this project's directory, for one that has no name of its own.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Conflict`] if the directory's name is that of another directory's project, or the directory was renamed.
    pub fn project_name_of_directory(&self, project: &Project) -> Result<String> {
        let (homes, Project { name, directory, .. }) = (self.homes_of_existing_projects()?, project);
        if let Some(home) = homes.get(name) {
            return match home.paths.first().filter(|_| !home.is_at(directory) && !home.was_moved_to(directory)) {
                Some(other) if !home.paths.iter().any(|path| path.exists()) => Err(Error::conflict(format!(
                    "project {name} belongs to the directory {}, which was moved or deleted: to keep its data and work on it here, \
                     pass --project-name {name} to `up` once; to delete its data, run `skep compose --project-name {name} down --volumes`",
                    other.display()
                ))),
                Some(other) => Err(Error::conflict(format!(
                    "project {name} belongs to the directory {}: to run another project here, give it another name with `name:` in \
                     the file; to work on that project and its data, pass --project-name {name}",
                    other.display()
                ))),
                None => Ok(name.clone()),
            };
        }
        // A symlink and its target have different names, but one project.
        if let Some((own_name, _)) = homes.iter().find(|(_, home)| home.is_at(directory)) {
            return Ok(own_name.clone());
        }
        match homes.iter().find(|(_, home)| home.was_moved_to(directory)) {
            Some((old_name, _)) => Err(Error::conflict(format!(
                "this directory had project {old_name} under another path: to keep its containers and data, add `name: {old_name}` to \
                 the file; to start empty, pass --project-name {name} to `up` once"
            ))),
            None => Ok(name.clone()),
        }
    }

    /// Records the directory of a project whose containers are about to be created, if the project is named after it.
    ///
    /// # Errors
    /// The record cannot be written.
    pub fn claim_project_directory(&self, project: &Project, has_own_name: bool) -> Result<()> {
        let Project { name, directory, .. } = project;
        if (has_own_name && *name != project_name_from_directory(directory)) || directory.to_str().is_none() {
            return Ok(());
        }
        let record = self.home_record(name);
        make_directory(&self.roots().root.join("compose"))?;
        let _one_writer = FileLock::exclusive(&record.with_file_name("lock"))?;
        let old: Home = files::load(&record).ok().flatten().unwrap_or_default();
        let paths = old.paths_to(directory).chain([directory]).cloned().collect();
        let home = Home { paths, identity: identity_of(directory) };
        if home != old {
            files::store(&record, &home, Durability::Durable)?;
        }
        Ok(())
    }

    fn home_record(&self, project_name: &str) -> PathBuf {
        self.roots().root.join(format!("compose/{project_name}.json"))
    }

    /// Has each project with containers or volumes. Without a record, as after Docker Compose, the containers' labels say where it is.
    fn homes_of_existing_projects(&self) -> Result<BTreeMap<String, Home>> {
        let mut request = ListContainers { all: true, ..ListContainers::default() };
        request.filters.add("label", ONE_OFF);
        let containers = self.list_containers(&request)?.into_iter().map(|container| container.labels);
        let volumes = self.runtime()?.volumes().list()?.into_iter().map(|volume| {
            // An anonymous volume has its project only in its owner's name.
            let owner = volume.owner().and_then(|owner| owner.split_once('/'));
            let label = owner.map(|(project, _)| (PROJECT.to_owned(), project.to_owned()));
            BTreeMap::from_iter(volume.labels.into_iter().chain(label))
        });
        let mut homes = BTreeMap::<String, Home>::new();
        for labels in containers.chain(volumes) {
            let Some(name) = labels.get(PROJECT).filter(|name| is_valid_project_name(name)) else { continue };
            let directory = labels.get(WORKING_DIRECTORY).map(PathBuf::from);
            let paths = &mut homes.entry(name.clone()).or_default().paths;
            paths.extend(directory.filter(|directory| project_name_from_directory(directory) == *name));
        }
        for (name, home) in &mut homes {
            if let Ok(Some(recorded)) = files::load(&self.home_record(name)) {
                *home = recorded;
            }
        }
        Ok(homes)
    }
}
