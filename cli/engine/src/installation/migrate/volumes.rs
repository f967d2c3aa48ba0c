//! Plans the migration of Docker's volumes. No I/O.

use skep_common::names::is_id;

use super::containers;
use super::copies::{Relation, Writers};
use super::plan::{Item, Kind, MigrationWork, Planner, UNUSED, VolumeCopy, VolumeMode, removal_hint};
use crate::docker::container::Container;
use crate::docker::volume::{CreateRequest, Volume};
use crate::host::volumes::{ANONYMOUS_LABEL, SOURCE_LABEL};

impl Planner<'_> {
    pub(super) fn plan_volume(&self, volume: &Volume) -> Item {
        let (name, kind, path) = (volume.name.as_str(), Kind::Volume, &volume.mountpoint);
        let mut labels = volume.labels.clone().unwrap_or_default();
        let options = volume.options.clone().unwrap_or_default();
        let is_anonymous = is_id(name) || labels.contains_key(ANONYMOUS_LABEL);
        let mounts_it = |container: &&Container| containers::mounted_volume_names(container).any(|it| it == name);
        let user = self.docker.containers.iter().filter(mounts_it).max_by_key(|container| container.state.running);
        match user.filter(|_| is_anonymous) {
            None if is_anonymous => return Item::not_needed(kind, name, UNUSED),
            Some(task) if containers::is_swarm_task(task) => return self.plan_volume_of_task(volume, task),
            _ => {}
        }
        if self.local.references.contains(name) && self.options.volumes == VolumeMode::Copy {
            let remedy = removal_hint(kind, name);
            let reason = format!("it is no copy, but refers to docker's files: add --volumes reference, or {remedy}");
            return Item::not_migrated(kind, name, reason);
        }
        let (relation, writer) = (self.local.volumes.get(name), self.find_writer(name));
        match relation {
            Some(Relation::Conflict(reason)) => return Item::not_migrated(kind, name, reason),
            Some(Relation::Ahead) => return Item::already_present(kind, name).with_note("skep's is newer"),
            Some(Relation::Same) if writer.is_none() || !self.is_volume_copied(name) => {
                return Item::already_present(kind, name);
            }
            _ => {}
        }
        if volume.driver != "local" {
            let reason = format!("it uses the volume driver {}: skep does not support volume drivers", volume.driver);
            return Item::not_migrated(kind, name, reason);
        }
        let mount = |options| {
            let (name, labels, driver_opts) = (Some(name.to_owned()), Some(labels.clone()), Some(options));
            MigrationWork::Volume(Box::new(CreateRequest { name, labels, driver_opts, ..CreateRequest::default() }))
        };
        if options.contains_key("device") {
            return Item::to_create(kind, name, mount(options));
        }
        if !self.local.directories.contains_key(path) {
            let reason = format!("its files are at {path}, which is not a directory that skep can access");
            return Item::not_migrated(kind, name, reason);
        }
        if !self.is_volume_copied(name) {
            let options = [("type", "none"), ("o", "bind"), ("device", path.as_str())];
            let options = options.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
            return Item::to_create(kind, name, mount(options)).with_note(format!("its files stay at {path}"));
        }
        labels.insert(SOURCE_LABEL.to_owned(), path.clone());
        let (writers, note) = match writer {
            None => (Writers::None, String::new()),
            Some(_) if self.options.live => (Writers::Ignored, String::new()),
            Some(_) if self.options.start => (Writers::Running, self.volume_in_use_reason(name).unwrap_or_default()),
            Some(_) => (Writers::Running, "it is in use, so --switch completes the copy".to_owned()),
        };
        let notes = [note.as_str(), if options.is_empty() { "" } else { "the copy has no size limit" }];
        let copy = VolumeCopy { from: path.clone(), labels, is_anonymous, writers };
        Item {
            needs_user: writers == Writers::Running && self.options.start,
            note: Vec::from_iter(notes.into_iter().filter(|note| !note.is_empty())).join("; "),
            ..Item::to_create(kind, name, MigrationWork::Files(copy))
        }
    }

    /// Every new task gets an empty anonymous volume, in Docker too.
    fn plan_volume_of_task(&self, volume: &Volume, task: &Container) -> Item {
        let has_files = self.local.directories.get(&volume.mountpoint) == Some(&true);
        let target = task.mounts.iter().find(|mount| mount.name == volume.name).map_or("", |it| &it.destination);
        let reason = format!(
            "it has no name, and is {target} of task {}, so the new task starts without its files: if you need them, save them \
             with docker cp, and mount a named volume there",
            containers::container_name(task)
        );
        // Docker keeps the volumes of a slot's earlier tasks, which no task uses again.
        let is_current = self.docker.containers.iter().any(|it| it.id == task.id && self.local.ran.contains(&it.id));
        Item { needs_user: has_files && is_current, ..Item::not_needed(Kind::Volume, &volume.name, &reason) }
    }

    /// A container that Docker runs, or may run again at any time as a task, and that can write to the volume.
    fn find_writer(&self, volume: &str) -> Option<&Container> {
        let may_run = |it: &&Container| it.state.running || !self.is_switch && containers::is_swarm_task(it);
        self.docker.containers.iter().filter(may_run).find(|container| containers::writes_to(container, volume))
    }

    /// Whether a volume has, or will get, a local copy of its files.
    pub(super) fn is_volume_copied(&self, name: &str) -> bool {
        let has_device =
            self.docker.volume(name).and_then(|it| it.options.as_ref()).is_some_and(|it| it.contains_key("device"));
        let has_copy_mode = self.options.volumes == VolumeMode::Copy || self.local.volumes.contains_key(name);
        has_copy_mode && !has_device && !self.local.references.contains(name)
    }

    /// The reason not to start anything on a volume's copy, if Docker still writes to the original.
    pub(super) fn volume_in_use_reason(&self, volume: &str) -> Option<String> {
        let writer = self.find_writer(volume).filter(|_| self.is_volume_copied(volume))?;
        let (name, stop_command) = (containers::container_name(writer), containers::docker_stop_command(writer));
        Some(format!("docker runs {name}, which uses volume {volume}: {stop_command}, then run this again"))
    }

    /// The cause and the remedy, if a container or service with these volumes would not get Docker's data.
    pub(super) fn find_volume_obstacle<'v>(&self, mut names: impl Iterator<Item = &'v str>) -> Option<String> {
        names.find_map(|name| {
            let is_usable = matches!(self.local.volumes.get(name), Some(Relation::Same | Relation::Ahead));
            (self.docker.volume(name).is_some() && !self.will_exist_after_migration(Kind::Volume, name, is_usable))
                .then(|| format!("its volume {name} is not migrated"))
        })
    }
}
