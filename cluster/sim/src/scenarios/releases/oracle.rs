//! Judges a run by the deployed files and the containers on the nodes. It never reads the store.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_model::testing::{Container, Fate};

use super::stack::{File, SECRET, SERVICES, dependency_of, good_fate, is_job};
use crate::World;

/// How long a service may be down after the last fault: a restart delay, and the steps of a few tasks.
const DOWN_SECONDS_MAX: usize = 30;

/// The images of each service's healthy containers, each with the content of its config.
pub(super) type Serving = BTreeMap<String, BTreeSet<(String, String)>>;

#[derive(Default)]
pub(super) struct Oracle {
    pub(super) files: Vec<File>,
    pub(super) behaviours: BTreeMap<String, Fate>,
    /// The images of jobs that have completed, and of services that have been healthy.
    proven: BTreeSet<String>,
    /// For each service that has been up, the seconds for which it has been down.
    down_seconds: BTreeMap<String, usize>,
    /// Services that may be down because they were pruned, or a bad image of their own was allowed to start.
    broken: BTreeSet<String>,
    /// The latest value of the secret.
    pub(super) secret: String,
    /// Whether the database was restored since the last migration.
    pub(super) has_old_schema: bool,
}

fn service_of(image: &str) -> &str {
    image.split(':').next().unwrap()
}

fn containers(world: &World) -> impl Iterator<Item = Container> {
    let reachable = world.machines.iter().filter(|(node, _)| !world.cut_off.contains(*node));
    reachable.flat_map(|(_, machine)| machine.containers().into_values())
}

impl Oracle {
    /// Checks the invariants after one second.
    pub(super) fn observe(&mut self, world: &World) {
        let running: BTreeSet<String> = containers(world).filter(|it| it.running).map(|it| it.image).collect();
        for image in &running {
            assert!(self.may_run(image), "{image} runs, but its condition was never met");
        }
        self.down_seconds.values_mut().for_each(|seconds| *seconds += 1);
        for image in running {
            let (name, behaviour) = (service_of(&image), self.behaviours[&image]);
            if behaviour == Fate::Runs {
                self.down_seconds.insert(name.to_owned(), 0);
            }
            self.has_old_schema &= !(name == "migrate" && behaviour == Fate::Completes);
            // A job ends within the second in which it is seen. A service is healthy until it crashes.
            if behaviour == good_fate(name) || behaviour == Fate::Fails && !is_job(name) {
                self.proven.insert(image);
            }
        }
        let file = self.files.last().unwrap();
        let bad = file.iter().filter(|(name, image)| self.behaviours[*image] != good_fate(name) && self.may_run(image));
        self.broken.extend(Vec::from_iter(bad.map(|(name, _)| name.to_string())));
        self.down_seconds.retain(|name, _| !self.broken.contains(name));
        for (name, seconds) in &self.down_seconds {
            assert!(*seconds <= DOWN_SECONDS_MAX, "{name} was up and stays down");
        }
    }

    /// Whether a file has this image together with a proven image of the service's dependency.
    fn may_run(&self, image: &str) -> bool {
        let name = service_of(image);
        let mut files = self.files.iter().filter(|file| file.get(name).is_some_and(|other| other == image));
        files.any(|file| dependency_of(name).is_none_or(|other| self.proven.contains(&file[other])))
    }

    /// Notes the file that the stack is to become.
    pub(super) fn add_file(&mut self, file: File) {
        self.broken.extend(SERVICES.into_iter().filter(|name| !file.contains_key(name)).map(String::from));
        self.files.push(file);
    }

    pub(super) fn note_fault(&mut self) {
        self.down_seconds.values_mut().for_each(|seconds| *seconds = 0);
    }

    pub(super) fn serving(&self, world: &World) -> Serving {
        let mut serving = Serving::new();
        for container in containers(world).filter(|it| it.running && self.behaviours[&it.image] == Fate::Runs) {
            let contents = container.blobs.iter().map(|blob| String::from_utf8_lossy(&blob.data));
            let config = contents.filter(|content| !content.starts_with(SECRET)).collect();
            serving.entry(service_of(&container.image).to_owned()).or_default().insert((container.image, config));
        }
        serving
    }

    /// Checks that what serves after an atomic rollback has served before the deploy.
    pub(super) fn expect_restored(&self, world: &World, before: &Serving) {
        let now = self.serving(world);
        for (name, versions) in before {
            assert!(
                now.get(name).is_some_and(|it| it.is_subset(versions)),
                "{name} was {versions:?}, and is {:?}",
                now.get(name)
            );
        }
    }

    /// Checks at the moment of a release's success that it names each service which still runs another image or config.
    pub(super) fn expect_named_exceptions(&self, world: &World, file: &File, named: &[&str]) {
        for (name, versions) in self.serving(world).iter().filter(|(name, _)| !named.contains(&name.as_str())) {
            let Some(image) = file.get(name.as_str()) else { continue };
            let is_new =
                |(running, config): &(String, String)| running == image && (config.is_empty() || config == image);
            assert!(versions.iter().all(is_new), "the release has succeeded, and {name} runs {versions:?}");
        }
    }

    /// Checks that no deploy, undo or rollback has left a task with a retired secret.
    pub(super) fn expect_current_secret(&self, world: &World) {
        for worker in containers(world).filter(|it| it.running && service_of(&it.image) == "worker") {
            assert_eq!(String::from_utf8_lossy(&worker.blobs[0].data), self.secret, "{}", worker.image);
        }
    }

    /// Checks that the file's services run, and nothing else.
    pub(super) fn expect_running(&mut self, world: &World, file: &File) {
        let running = containers(world).filter(|it| it.running && service_of(&it.image) != "report").map(|it| it.image);
        let expected = file.iter().filter(|(name, _)| !is_job(name)).map(|(_, image)| image.clone());
        assert_eq!(BTreeSet::from_iter(running), BTreeSet::from_iter(expected));
        assert!(self.proven.contains(&file["migrate"]), "the migration has not run");
        self.broken.clear();
    }
}
