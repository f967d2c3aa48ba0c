//! `POST /commit` and `POST /images/create?fromSrc=…`: creates images by committing a container or importing a tar
//! archive.

use std::io::{self, Cursor, Read};
use std::sync::Arc;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use skep_builder::EditedConfig;
use skep_image::{Draft, Image, ImageConfig, ImageId, LAYERS_MAX, Platform, Progress, Reference, RegistrySettings};
use skep_runtime::Runtime;
use skep_runtime::config::ContainerRecord;

use super::build::from_builder;
use super::complete_archive::add_complete_layer;
use super::compressed::decompress_bzip2_or_xz;
use super::{PlatformChoice, to_docker_config};
use crate::convert::container::config::to_runtime_health_check;
use crate::docker::create::Config;
use crate::docker::image as docker;
use crate::engine::Engine;
use crate::error::{Error, Result};

/// The size of a tar block in bytes. An archive without entries starts with a block of zeros.
const TAR_BLOCK_BYTES: usize = 512;

/// A request to commit a container as an image.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CommitContainer {
    /// The container's name or ID.
    pub container: String,
    /// The name to tag the new image with.
    pub reference: Option<Reference>,
    /// The author to record in the new image's metadata.
    pub author: String,
    /// The commit message.
    pub comment: String,
    /// Overrides of the container's configuration.
    pub config: Config,
    /// Dockerfile instructions to apply to the image's configuration.
    pub changes: Vec<String>,
    /// Do not pause the container during the commit.
    pub no_pause: bool,
}

/// Options for importing a filesystem archive as an image.
#[derive(Debug, Clone, Default)]
pub struct ImportImage {
    /// The name to tag the new image with.
    pub reference: Option<Reference>,
    /// The commit message. If it is empty, a default message names the import's source.
    pub message: String,
    /// Dockerfile instructions to apply to the image's configuration.
    pub changes: Vec<String>,
    /// The image's platform; defaults to the host's.
    pub platform: PlatformChoice,
}

impl Engine {
    /// Creates an image from a container's file changes and configuration. Returns its id.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the container does not exist, or [`crate::ErrorKind::BadArgument`] if the request is invalid or
    /// the image has too many layers. Also fails if the container's files cannot be read or stored.
    pub fn commit_container(&self, request: &CommitContainer) -> Result<String> {
        let runtime = self.runtime()?;
        reject_digest_reference(request.reference.as_ref())?;
        let (record, _) = runtime.record(&request.container)?;
        let base_image_id: ImageId = record
            .image_id
            .parse()
            .map_err(|_| Error::bad_argument(format!("invalid image id {:?}", record.image_id)))?;
        let image = runtime.images().image(&base_image_id)?;
        if image.layers.len() >= LAYERS_MAX {
            return Err(Error::bad_argument(format!(
                "max depth exceeded: {} has {LAYERS_MAX} layers",
                record.config.image
            )));
        }
        let mut edited_config = EditedConfig::from(container_image_config(&record, &image));
        merge_config(&mut edited_config, &request.config)?;
        edited_config.apply_changes(&request.changes).map_err(from_builder)?;
        let mut image_draft = Draft::new(runtime.images(), Some(&base_image_id))?;
        let has_layer = add_diff_layer(&runtime, &record.id, !request.no_pause, &mut image_draft)?;

        let mut config_json = runtime.images().configuration(&base_image_id)?;
        let inherited_keys = ["architecture", "variant", "os", "os.version", "os.features", "history"];
        config_json.retain(|name, _| inherited_keys.contains(&name.as_str()));
        if !request.author.is_empty() {
            config_json.insert("author".to_owned(), request.author.clone().into());
        }
        let mut history_entry = new_history_entry(&request.comment);
        history_entry.insert("created_by".to_owned(), record.resolved.cmd.join(" ").into());
        if !request.author.is_empty() {
            history_entry.insert("author".to_owned(), request.author.clone().into());
        }
        if !has_layer {
            history_entry.insert("empty_layer".to_owned(), true.into());
        }
        let id = store_image(image_draft, config_json, history_entry, &edited_config, request.reference.as_ref())?;
        log_new_image_events(&runtime, "create", &id, &edited_config, request.reference.as_ref());
        let name = request.reference.as_ref().map(Reference::familiar_reference).unwrap_or_default();
        let event_attributes = [("comment", request.comment.as_str()), ("imageID", &id), ("imageRef", &name)];
        runtime.journal().record_container_event(&record, "commit", &event_attributes);
        Ok(id)
    }

    /// Imports a plain or compressed filesystem archive as an image. Returns its ID.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid name, Dockerfile instruction or platform, and for an archive without an end
    /// marker. Also fails if the archive cannot be read or stored.
    pub fn import_image(&self, request: &ImportImage, archive: &mut dyn Read) -> Result<String> {
        let runtime = self.runtime()?;
        reject_digest_reference(request.reference.as_ref())?;
        let mut edited_config = EditedConfig::default();
        edited_config.apply_changes(&request.changes).map_err(from_builder)?;
        if let Some(platform) = request.platform.0.as_ref().filter(|platform| platform.os != "linux") {
            return Err(Error::bad_argument(format!("operating system is not supported: {}", platform.os)));
        }
        let mut image_draft = Draft::new(runtime.images(), None)?;
        add_complete_layer(&mut image_draft, decompress_bzip2_or_xz(archive).map_err(Error::pipe)?)?;
        // Omit the host's CPU variant, because it says nothing about which variant the imported binaries need.
        let platform = request.platform.0.clone().unwrap_or_else(|| Platform { variant: None, ..Platform::host() });
        let mut config_json = Map::new();
        config_json.insert("architecture".to_owned(), platform.architecture.into());
        config_json.insert("os".to_owned(), platform.os.into());
        config_json.extend(platform.variant.map(|variant| ("variant".to_owned(), variant.into())));
        let message = if request.message.is_empty() { "Imported from -" } else { &request.message };
        let id = store_image(
            image_draft,
            config_json,
            new_history_entry(message),
            &edited_config,
            request.reference.as_ref(),
        )?;
        log_new_image_events(&runtime, "import", &id, &edited_config, request.reference.as_ref());
        Ok(id)
    }

    /// [`Self::import_image`] from an `http` or `https` URL; `progress` is notified once there is content to download.
    ///
    /// # Errors
    /// Same errors as [`Self::import_image`], or the download fails.
    pub async fn import_image_from(
        &self,
        url: &str,
        request: &ImportImage,
        settings: &RegistrySettings,
        progress: Arc<dyn Progress>,
    ) -> Result<String> {
        let (engine, mut request, source_url) = (self.clone(), request.clone(), url.to_owned());
        if request.message.is_empty() {
            request.message = format!("Imported from {source_url}");
        }
        let import_future = skep_image::download(url, settings, move |archive| {
            progress.message(&format!("Downloading from {source_url}"));
            engine.import_image(&request, archive)
        });
        import_future.await?
    }
}

fn reject_digest_reference(reference: Option<&Reference>) -> Result<()> {
    match reference.and_then(Reference::digest) {
        Some(_) => Err(Error::bad_argument("refusing to create a tag with a digest reference")),
        None => Ok(()),
    }
}

/// Converts a container's configuration to an image configuration.
fn container_image_config(record: &ContainerRecord, image: &Image) -> ImageConfig {
    let resolved_config = &record.resolved;
    let mut volumes = image.config.volumes.clone();
    volumes.extend(
        record.mounts.iter().filter(|mount_point| mount_point.anonymous).map(|mount_point| mount_point.target.clone()),
    );
    volumes.sort();
    volumes.dedup();
    ImageConfig {
        user: resolved_config.user.clone(),
        exposed_ports: resolved_config.exposed_ports.clone(),
        env: resolved_config.env.clone(),
        entrypoint: resolved_config.entrypoint.clone(),
        cmd: resolved_config.cmd.clone(),
        volumes,
        working_dir: resolved_config.working_dir.clone(),
        labels: resolved_config.labels.clone(),
        stop_signal: record.config.stop_signal.clone().or_else(|| image.config.stop_signal.clone()),
        // A disabled health check resolves to `None`, and must stay disabled in the new image.
        healthcheck: resolved_config.health.clone().or_else(|| record.config.health.clone()),
        ..ImageConfig::default()
    }
}

/// Overrides the container's configuration with the requested values. Lists and labels are merged.
fn merge_config(edited_config: &mut EditedConfig, overrides: &Config) -> Result<()> {
    for port in overrides.exposed_ports.iter().flat_map(|ports| ports.names()) {
        edited_config.expose(port).map_err(Error::bad_argument)?;
    }
    for variable in overrides.env.iter().flatten() {
        let (name, value) = variable.split_once('=').unwrap_or((variable.as_str(), ""));
        edited_config.set_variable(name, value);
    }
    for path in overrides.volumes.iter().flat_map(|volumes| volumes.names()) {
        edited_config.add_volume(path.to_owned());
    }
    let config = &mut edited_config.config;
    for (new_value, field) in [(&overrides.user, &mut config.user), (&overrides.working_dir, &mut config.working_dir)] {
        if !new_value.is_empty() {
            field.clone_from(new_value);
        }
    }
    let [entrypoint, cmd] = [&overrides.entrypoint, &overrides.cmd].map(|args| args.clone().unwrap_or_default());
    if !entrypoint.is_empty() {
        // A new entrypoint also replaces the command, which held the old entrypoint's arguments.
        (config.entrypoint, config.cmd) = (entrypoint, cmd);
    } else if !cmd.is_empty() {
        config.cmd = cmd;
    }
    config.labels.extend(overrides.labels.clone().unwrap_or_default());
    let stop_signal = overrides.stop_signal.clone().filter(|signal| !signal.is_empty());
    config.stop_signal = stop_signal.or(config.stop_signal.take());
    config.healthcheck = overrides.healthcheck.as_ref().map(to_runtime_health_check).or(config.healthcheck.take());
    edited_config.on_build.extend(overrides.on_build.clone().unwrap_or_default());
    Ok(())
}

/// Adds the container's changes as a layer; returns false, and adds no layer, if there are none.
fn add_diff_layer(runtime: &Runtime, container_id: &str, should_pause: bool, image_draft: &mut Draft) -> Result<bool> {
    let (reader, mut writer) = skep_runtime::archive_pipe().map_err(Error::pipe)?;
    std::thread::scope(|scope| {
        let pack_diff = move || runtime.pack_changes(container_id, should_pause, &mut writer);
        let pack_thread = std::thread::Builder::new().spawn_scoped(scope, pack_diff).map_err(Error::pipe)?;
        // This call owns the pipe's only read end, so the packing thread gets `EPIPE` if the call returns early.
        let add_result = add_layer_unless_empty(image_draft, reader);
        match pack_thread.join() {
            Ok(Err(skep_runtime::Error::Copy { source, .. }))
                if source.kind() == io::ErrorKind::BrokenPipe && add_result.is_err() =>
            {
                add_result
            }
            Ok(pack_result) => pack_result.map_err(Error::from).and(add_result),
            Err(_) => Err(Error::pipe(io::Error::other("the thread that writes the layer archive exited early"))),
        }
    })
}

fn add_layer_unless_empty(draft: &mut Draft, mut archive: impl Read) -> Result<bool> {
    let mut first_block = Vec::with_capacity(TAR_BLOCK_BYTES);
    archive.by_ref().take(TAR_BLOCK_BYTES as u64).read_to_end(&mut first_block).map_err(Error::pipe)?;
    if first_block.iter().all(|byte| *byte == 0) {
        io::copy(&mut archive, &mut io::sink()).map_err(Error::pipe)?;
        return Ok(false);
    }
    draft.add_layer(Cursor::new(first_block).chain(archive))?;
    Ok(true)
}

/// A new entry for an image's history.
fn new_history_entry(comment: &str) -> Map<String, Value> {
    let mut history_entry = Map::from_iter([("created".to_owned(), Timestamp::now().to_string().into())]);
    history_entry.extend((!comment.is_empty()).then(|| ("comment".to_owned(), comment.into())));
    history_entry
}

fn store_image(
    pending_image: Draft,
    mut config_json: Map<String, Value>,
    history_entry: Map<String, Value>,
    edited_config: &EditedConfig,
    name: Option<&Reference>,
) -> Result<String> {
    let on_build = (!edited_config.on_build.is_empty()).then(|| Some(edited_config.on_build.clone()));
    let config = docker::Config { on_build, ..to_docker_config(&edited_config.config) };
    config_json.insert("config".to_owned(), json!(config));
    config_json.extend(history_entry.get("created").map(|created_at| ("created".to_owned(), created_at.clone())));
    match config_json.get_mut("history") {
        Some(Value::Array(history)) => history.push(history_entry.into()),
        _ => _ = config_json.insert("history".to_owned(), json!([history_entry])),
    }
    Ok(pending_image.finish(config_json, name.map(std::slice::from_ref).unwrap_or_default())?.to_string())
}

fn log_new_image_events(
    runtime: &Runtime,
    action: &str,
    image_id: &str,
    edited_config: &EditedConfig,
    name: Option<&Reference>,
) {
    runtime.journal().record_image_event(action, image_id, image_id, &edited_config.config.labels);
    if let Some(name) = name {
        runtime.journal().record_image_event("tag", image_id, &name.familiar_reference(), &edited_config.config.labels);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn commit_request_config_overrides_container_config() {
        let strings = |strings: &[&str]| strings.iter().map(|item| (*item).to_owned()).collect::<Vec<_>>();
        let config = ImageConfig {
            user: "1".to_owned(),
            env: strings(&["A=1", "B=2"]),
            cmd: strings(&["old"]),
            volumes: strings(&["/b"]),
            stop_signal: Some("SIGQUIT".to_owned()),
            ..ImageConfig::default()
        };
        let before = EditedConfig::from(config);
        let mut unchanged = before.clone();
        merge_config(&mut unchanged, &Config::default()).unwrap();
        assert_eq!(unchanged, before);

        let overrides = json!({
            "Env": ["B=3", "C=4"], "Entrypoint": ["new"], "Volumes": {"/a": {}}, "ExposedPorts": {"80": {}},
            "Labels": {"k": "v"}, "OnBuild": ["RUN make"],
        });
        let mut changed = before;
        merge_config(&mut changed, &serde_json::from_value(overrides).unwrap()).unwrap();
        let EditedConfig { config, on_build, .. } = changed;
        assert_eq!(config.env, strings(&["A=1", "B=3", "C=4"]));
        assert_eq!((config.entrypoint, config.cmd), (strings(&["new"]), Vec::new()));
        assert_eq!((config.volumes, config.exposed_ports), (strings(&["/a", "/b"]), strings(&["80/tcp"])));
        assert_eq!((config.labels["k"].as_str(), config.user.as_str()), ("v", "1"));
        assert_eq!((config.stop_signal.as_deref(), on_build), (Some("SIGQUIT"), strings(&["RUN make"])));
    }
}
