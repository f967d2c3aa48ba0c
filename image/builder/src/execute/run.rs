//! Runs `RUN`: prepares its mounts, runs its container, and collects what the container has changed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::json;
use skep_common::files::make_directory;
use skep_common::input;
use skep_image::{Digest, Workspace, overlay_lowers};
use skep_runtime::Output;
use skep_runtime::config::{ContainerConfig, Layers, MemoryFile, MountSpec, MountType, NetworkMode, StepRoot};

use super::Task;
use super::report::Reporter;
use super::ssh::Relay;
use crate::BuildSecret;
use crate::cache::HeldMount;
use crate::error::{Error, Result};
use crate::inputs::{self, Selection};
use crate::layer::Changes;
use crate::patterns::FileFilter;
use crate::plan::{Mount, MountKind, Run};
use crate::tree::{Entry, Tree};

/// The mounts that the runtime gives every step.
const STANDARD_MOUNTS: [&str; 5] = ["/dev", "/proc", "/sys", "/etc/hosts", "/etc/resolv.conf"];
/// The build arguments that reach every step without `ARG`, in either case. They are in no cache key.
const PROXY_VARIABLES: [&str; 5] = ["http_proxy", "https_proxy", "ftp_proxy", "no_proxy", "all_proxy"];
/// BuildKit's host name for steps. A random one would get into layers.
const HOSTNAME: &str = "buildkitsandbox";
/// BuildKit's limit.
const SECRET_BYTES_MAX: usize = 500 << 10;
/// A step's output is shown up to this size. Of the rest, only the end is shown.
const OUTPUT_BYTES_MAX: usize = 16 << 20;
const OUTPUT_TAIL_BYTES: usize = 64 << 10;

/// Cache mounts, by name.
type Caches = BTreeMap<String, HeldMount>;

impl Task<'_> {
    /// The source of each mount that has an origin, in order.
    pub(super) fn select_mounted(&self, run: &Run) -> Result<Vec<Selection>> {
        let sources = run.mounts.iter().filter_map(|mount| Some((mount.origin.as_ref()?, &mount.source)));
        sources.map(|(origin, path)| self.tree(origin)?.select(path, &FileFilter::default())).collect()
    }

    /// For each secret and SSH agent that a step mounts, whether the build has it. The step's result without one must not stand for its
    /// result with one.
    pub(super) fn available_ids(&self, run: &Run) -> Vec<bool> {
        let (build, mut available) = (self.executor.build, Vec::new());
        for Mount { kind, id, .. } in &run.mounts {
            available.extend(match kind {
                MountKind::Secret => Some(build.secrets.contains_key(id)),
                MountKind::Ssh => Some(build.agents.contains_key(id)),
                MountKind::Bind | MountKind::Cache | MountKind::Tmpfs => None,
            });
        }
        available
    }

    /// Runs the step and adds its changes. Returns the files that exist only because something was mounted on them.
    pub(super) fn run_container(
        &self,
        run: &Run,
        inputs: &[Selection],
        changes: &mut Changes,
        reporter: &Reporter<'_>,
    ) -> Result<Vec<PathBuf>> {
        let mut mount_points = Vec::new();
        for target in run.mounts.iter().filter_map(|mount| mount.target.as_deref()).chain(STANDARD_MOUNTS) {
            mount_points.extend(changes.missing_paths(target)?);
        }
        let root = self.prepare_root()?;
        let mut config = self.container_config(run, root.clone());
        let mut inputs = inputs.iter();
        let mounts = Vec::from_iter(run.mounts.iter().map(|it| (it, it.origin.as_ref().and_then(|_| inputs.next()))));
        let (cache_names, caches) = self.hold_caches(&mounts)?;
        let mut relays = Vec::new();
        for ((mount, input), cache_name) in mounts.into_iter().zip(cache_names) {
            let kind = match (mount.kind, input, cache_name) {
                (_, _, Some(name)) => bind(caches[&name].files()),
                (_, Some(input), None) => bind(self.write_files(input, &self.scratch_path()?)?),
                (MountKind::Tmpfs, ..) if mount.size > 0 => {
                    MountType::Tmpfs { options: format!("exec,size={}", mount.size) }
                }
                (MountKind::Tmpfs, ..) => MountType::Tmpfs { options: "exec".to_owned() },
                (MountKind::Ssh, ..) => {
                    let Some(agent) = provided(&self.executor.build.agents, mount, "ssh")? else { continue };
                    let socket = self.scratch_path()?;
                    relays.push(Relay::start(&socket, agent, mount).map_err(Error::file("listen on", &socket))?);
                    bind(socket)
                }
                _ => continue,
            };
            config.mounts.push(MountSpec {
                kind,
                target: mount.target.clone().unwrap_or_default(),
                read_only: mount.is_read_only,
            });
        }
        let contents = self.add_memory_files(run, &mut config)?;
        let exit_code = self.follow_container(config, &contents, reporter);
        caches.into_values().try_for_each(|cache| cache.release(self.executor.host.now()))?;
        match exit_code?.ok_or_else(Error::canceled)? {
            0 => changes.apply_overlay(&root.upper(), Path::new("")).map(|()| mount_points),
            // The API's clients match these words.
            code => {
                Err(format!("The command '{}' returned a non-zero code: {code}", run.command.join(" ").trim_end())
                    .into())
            }
        }
    }

    fn prepare_root(&self) -> Result<StepRoot> {
        let (directory, mut names) = (self.scratch_path()?, overlay_lowers(self.parent));
        // overlayfs needs a lower directory.
        if names.is_empty() {
            let empty = self.scratch_path()?;
            make_directory(&empty)?;
            names.push(empty.display().to_string());
        }
        let root =
            StepRoot { layers: Layers { base: self.executor.runtime.images().links_directory(), names }, directory };
        make_directory(&root.directory)?;
        // The upper directory's mode is that of the container's root, whatever this process's umask.
        skep_common::files::make_directory_for_all(&root.upper())?;
        Ok(root)
    }

    fn container_config(&self, run: &Run, root: StepRoot) -> ContainerConfig {
        let build = self.executor.build;
        let mut environment = run.environment.clone();
        for name in PROXY_VARIABLES {
            let spellings = [name.to_owned(), name.to_uppercase()];
            let Some(value) = spellings.iter().find_map(|name| build.request.build_argument(name)) else { continue };
            spellings.into_iter().for_each(|name| _ = environment.entry(name).or_insert_with(|| value.to_owned()));
        }
        let mut config = ContainerConfig {
            image: "build-step".to_owned(),
            build_step: Some(root),
            cmd: run.command.clone(),
            env: environment.iter().map(|(name, value)| format!("{name}={value}")).collect(),
            user: Some(run.user.clone()),
            working_dir: Some(run.working_dir.clone()),
            hostname: Some(HOSTNAME.to_owned()),
            ..build.container.clone()
        };
        if run.is_offline {
            (config.network, config.endpoints) = (NetworkMode::None, Vec::new());
        }
        config
    }

    /// Adds the script and the secrets, which exist only in memory. Returns their contents in the runtime's order.
    fn add_memory_files(&self, run: &Run, config: &mut ContainerConfig) -> Result<Vec<Vec<u8>>> {
        let (mut files, mut variables) = (Vec::new(), Vec::new());
        if let (Some(script), [target]) = (&run.script, run.command.as_slice()) {
            config.memory_files.push(MemoryFile { target: target.clone(), uid: 0, gid: 0, mode: 0o755 });
            files.push(script.clone().into_bytes());
        }
        for mount in run.mounts.iter().filter(|mount| mount.kind == MountKind::Secret) {
            let value = match provided(&self.executor.build.secrets, mount, "secret")? {
                Some(BuildSecret::Value(value)) => value.clone(),
                Some(BuildSecret::File(path)) => std::fs::File::open(path)
                    .and_then(|file| input::read(file, SECRET_BYTES_MAX))
                    .map_err(Error::file("read the secret", path))?,
                None => continue,
            };
            if let Some(target) = mount.target.clone() {
                config.memory_files.push(MemoryFile { target, uid: mount.uid, gid: mount.gid, mode: mount.mode });
                files.push(value.clone());
            }
            config.secret_env.extend(mount.variable.clone());
            variables.extend(mount.variable.as_ref().map(|_| value));
        }
        Ok([files, variables].concat())
    }

    /// Takes the step's cache mounts. Returns the name of each mount's cache, if it has one, and the caches by name.
    fn hold_caches(&self, mounts: &[(&Mount, Option<&Selection>)]) -> Result<(Vec<Option<String>>, Caches)> {
        let (executor, mut names, mut wanted) = (self.executor, Vec::new(), BTreeMap::new());
        for (mount, seed) in mounts {
            if mount.kind != MountKind::Cache {
                names.push(None);
                continue;
            }
            // As in BuildKit, another owner or other initial files make another cache.
            let content = inputs::digest(seed.map_or(&[], std::slice::from_ref), &executor.cache, executor.started)?;
            let name = Digest::of(
                json!([mount.id, mount.source, mount.uid, mount.gid, mount.mode, content]).to_string().as_bytes(),
            );
            names.push(Some(name.hex()));
            wanted.insert(name.hex(), (mount, seed));
        }
        // Every step takes its caches in the order of their names, so that two cannot wait for each other.
        let mut caches = BTreeMap::new();
        for (name, (mount, seed)) in wanted {
            if executor.build.request.no_cache && executor.tally().emptied_mounts.insert(name.clone()) {
                executor.cache.remove_mount(&name)?;
            }
            let create = |directory: &Path| match seed {
                Some(seed) => self.write_files(seed, directory).map(drop),
                None => {
                    let entry = Entry {
                        mode: mount.mode,
                        ..Entry::directory((mount.uid, mount.gid), executor.started.as_second())
                    };
                    self.write_entries(entry, &[], directory).map(drop)
                }
            };
            let cache = executor.cache.hold_mount(&name, mount.sharing, create)?;
            caches.insert(name, cache);
        }
        Ok((names, caches))
    }

    /// Copies selected files to `files` in a directory, and returns that path. A step thus sees no ignored file, and changes no original.
    fn write_files(&self, input: &Selection, directory: &Path) -> Result<PathBuf> {
        self.write_entries(input.entry.clone(), &input.below, directory)
    }

    fn write_entries(&self, top: Entry, below: &[(PathBuf, Entry)], directory: &Path) -> Result<PathBuf> {
        let (mut copy, name) = (Changes::new(Tree::of_layers(&[])), Path::new("files"));
        copy.insert(name.to_owned(), top);
        below.iter().for_each(|(path, entry)| copy.insert(name.join(path), entry.clone()));
        make_directory(directory)?;
        copy.stream(&|| self.executor.is_wanted(), |archive| Workspace::unpack("of a mount", archive, directory))?;
        Ok(directory.join(name))
    }

    fn follow_container(
        &self,
        config: ContainerConfig,
        contents: &[Vec<u8>],
        reporter: &Reporter<'_>,
    ) -> Result<Option<i32>> {
        let (mut bytes, mut tail) = (0_usize, Vec::new());
        let mut show = |output| {
            let (stream, text) = match output {
                Output::Stdout(text) => (1, text),
                Output::Stderr(text) => (2, text),
                Output::Ended(_) => return,
            };
            bytes = bytes.saturating_add(text.len());
            if bytes <= OUTPUT_BYTES_MAX {
                return reporter.output(stream, text);
            }
            tail.extend(text);
            tail.drain(..tail.len().saturating_sub(OUTPUT_TAIL_BYTES));
        };
        let exit_code =
            self.executor.runtime.run_build_step(config, contents, &|| self.executor.is_wanted(), &mut show);
        if !tail.is_empty() {
            reporter.output(2, [b"\n[output clipped after 16 MiB; its end follows]\n".to_vec(), tail].concat());
        }
        Ok(exit_code?)
    }
}

/// The secret or agent that a mount names, if the build has it.
fn provided<'a, T>(available: &'a BTreeMap<String, T>, mount: &Mount, flag: &str) -> Result<Option<&'a T>> {
    match available.get(&mount.id) {
        None if mount.is_required => Err(format!("{flag} {}: not found: pass it with --{flag}", mount.id).into()),
        found => Ok(found),
    }
}

fn bind(source: PathBuf) -> MountType {
    let (propagation, relabel) = Default::default();
    MountType::Bind { source, create_source: false, propagation, non_recursive: false, writable_below: false, relabel }
}
