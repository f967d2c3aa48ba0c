//! A project that is named after its directory belongs to that directory.
//!
//! Docker Compose knows a project only by its name. So `prod/app` and `staging/app` would be one project, and a renamed directory would
//! start with empty volumes. `ROOT/compose/NAME.json` records the directory, because after `down` no container has it in a label. A
//! record counts only while its project has containers or volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use skep_common::files::{self, Durability, FileLock, make_directory};
use skep_compose::{Project, is_valid_project_name, project_name_from_directory};

use super::{ONE_OFF, PROJECT, SERVICE, VOLUME, WORKING_DIRECTORY};
use crate::containers::ListContainers;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::filters::Filters;

/// A project that has containers or volumes.
#[derive(Debug, Default)]
struct Existing {
    /// The directories that it is named after. Only containers from before the record can name more than one.
    directories: BTreeSet<PathBuf>,
    services: BTreeSet<String>,
    /// By their keys in the Compose files.
    volumes: BTreeSet<String>,
}

impl Existing {
    fn is_in(&self, directory: &Path) -> bool {
        let real_path = fs::canonicalize(directory).ok();
        self.directories
            .iter()
            .any(|own| own == directory || (real_path.is_some() && fs::canonicalize(own).ok() == real_path))
    }

    /// Its directory, if that is gone and the project's files account for everything that it has.
    fn moved_from(&self, project: &Project) -> Option<&Path> {
        let has_service = |key: &String| project.services.contains_key(key) || project.inactive.contains_key(key);
        let is_same =
            self.services.iter().all(has_service) && self.volumes.iter().all(|key| project.volumes.contains_key(key));
        let is_gone = !self.directories.iter().any(|directory| directory.exists());
        self.directories.first().filter(|_| is_same && is_gone).map(PathBuf::as_path)
    }
}

impl Engine {
    /// The name of the project in this project's directory, for one that has no name of its own.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Conflict`] if the directory's name is that of another directory's project.
    pub fn project_name_of_directory(&self, project: &Project) -> Result<String> {
        let (existing, Project { name, directory, .. }) = (self.existing_projects()?, project);
        let Some(namesake) = existing.get(name) else {
            // A project that was started under the name of a symlink's target keeps that name, and so its data.
            let is_link = fs::canonicalize(directory).is_ok_and(|target| target != *directory);
            let adopted = existing.iter().find(|(_, other)| is_link && other.is_in(directory));
            return Ok(adopted.map_or(name, |(other_name, _)| other_name).clone());
        };
        match namesake.directories.iter().find(|other| other.exists()).filter(|_| !namesake.is_in(directory)) {
            Some(other) => Err(Error::conflict(format!(
                "project {name} belongs to the directory {}: to run another project here, give it another name with `name:` in the \
                 file; to work on that project, pass --project-name {name}",
                other.display()
            ))),
            None => Ok(name.clone()),
        }
    }

    /// Records the directory of a project whose containers are about to be created, if the project is named after it.
    ///
    /// # Errors
    /// [`crate::ErrorKind::Conflict`] if the project is new, has no name of its own, and looks like one whose directory was renamed.
    pub fn claim_project_directory(&self, project: &Project, has_own_name: bool) -> Result<()> {
        let Project { name, directory, .. } = project;
        if has_own_name && *name != project_name_from_directory(directory) {
            return Ok(());
        }
        let existing = if has_own_name { BTreeMap::new() } else { self.existing_projects()? };
        let moved = existing.iter().find_map(|(old_name, old)| Some((old_name, old.moved_from(project)?)));
        if let Some((old_name, old_directory)) = moved.filter(|_| !existing.contains_key(name)) {
            return Err(Error::conflict(format!(
                "this may be project {old_name}, whose directory {} is gone: to keep its containers and data, add `name: {old_name}` to \
                 the file; to start empty, pass --project-name {name} once",
                old_directory.display()
            )));
        }
        let record = self.directory_record(name);
        if files::load::<PathBuf>(&record).ok().flatten().as_ref() != Some(directory) && directory.to_str().is_some() {
            make_directory(&self.roots().root.join("compose"))?;
            let _one_writer = FileLock::exclusive(&record.with_file_name("lock"))?;
            files::store(&record, directory, Durability::Durable)?;
        }
        Ok(())
    }

    fn directory_record(&self, project_name: &str) -> PathBuf {
        self.roots().root.join(format!("compose/{project_name}.json"))
    }

    fn existing_projects(&self) -> Result<BTreeMap<String, Existing>> {
        let mut projects = BTreeMap::<String, Existing>::new();
        let mut request = ListContainers { all: true, ..ListContainers::default() };
        request.filters.add("label", ONE_OFF);
        for labels in self.list_containers(&request)?.into_iter().map(|container| container.labels) {
            let Some(name) = labels.get(PROJECT) else { continue };
            let (project, directory) = (projects.entry(name.clone()).or_default(), labels.get(WORKING_DIRECTORY));
            project.services.extend(labels.get(SERVICE).cloned());
            project
                .directories
                .extend(directory.map(PathBuf::from).filter(|it| project_name_from_directory(it) == *name));
        }
        for labels in self.list_volumes(&Filters::default())?.volumes.into_iter().filter_map(|volume| volume.labels) {
            let Some(name) = labels.get(PROJECT) else { continue };
            projects.entry(name.clone()).or_default().volumes.extend(labels.get(VOLUME).cloned());
        }
        projects.retain(|name, _| is_valid_project_name(name));
        for (name, project) in &mut projects {
            if let Ok(Some(directory)) = files::load(&self.directory_record(name)) {
                project.directories = BTreeSet::from([directory]);
            }
        }
        Ok(projects)
    }
}
