//! Decides whether a container that has moved from Docker matches its service. Its label has Docker Compose's hash, which skep cannot
//! compute, so the settings are compared instead.

use serde_json::{Value, json};
use skep_common::names::{capability, is_id};
use skep_runtime::config::{EndpointConfig, MountType, NetworkMode};

use super::inline_files::InlineFile;
use super::{INSTANCE_HASH, Member};
use crate::engine::Engine;
use crate::error::Result;
use crate::host::containers::CreateContainer;
use crate::host::containers::create::parse_container_request;

/// The settings that dockerd fills in. They count only if the file has them.
const DAEMON_DEFAULTS: &str = "/log /shm_size /ipc_mode /cgroupns_mode /ulimits /limits/memory_swap";
/// What the engine or the client chooses, and what is compared after the merge with the image.
const UNCOMPARED: &str = "name image volume_owner attach_stdin attach_stdout attach_stderr stdin_once terminal_size cmd entrypoint env \
    working_dir user labels exposed_ports health stop_signal stop_timeout";

/// Removes what is unset, which clients write in several ways.
fn prune(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.values_mut().for_each(prune);
            fields.retain(|_, it| ![json!(null), json!(false), json!(0), json!(""), json!([]), json!({})].contains(it));
        }
        Value::Array(items) => items.iter_mut().for_each(prune),
        _ => {}
    }
}

impl Engine {
    /// Whether the container is a copy of one that Docker created from the same settings, image and inline files. Blocks.
    pub(super) fn matches_as_adopted(
        &self,
        member: &Member,
        request: &CreateContainer,
        files: &[InlineFile],
    ) -> Result<bool> {
        let (container, runtime) = (&member.container, self.runtime()?);
        let original =
            if container.labels.contains_key(INSTANCE_HASH) { None } else { self.request_under_docker(&container.id)? };
        let Some(original) = original else { return Ok(false) };
        let (image, upper) =
            (runtime.images().resolve(&request.body.config.image)?, runtime.files(&container.id).upper);
        let [mut wanted, mut had] =
            [self.settings_of(request, &image.config)?, self.settings_of(&original, &image.config)?];
        [&mut wanted, &mut had].into_iter().for_each(prune);
        for pointer in DAEMON_DEFAULTS.split(' ').filter(|pointer| wanted.pointer(pointer).is_none()) {
            had.pointer_mut(pointer).map(Value::take);
        }
        prune(&mut had);
        let has_file = |file: &InlineFile| {
            // `/var/run` is a link to `/run` in most images.
            let paths = [file.path.as_str(), file.path.trim_start_matches("/var")]
                .map(|it| upper.join(it.trim_start_matches('/')));
            let is_plain = |path: &&std::path::PathBuf| {
                path.symlink_metadata().is_ok_and(|it| it.is_file() && it.len() == file.text.len() as u64)
            };
            paths
                .iter()
                .filter(is_plain)
                .any(|path| std::fs::read(path).is_ok_and(|content| content == file.text.as_bytes()))
        };
        let is_named_alike =
            request.name.as_ref().is_none_or(|name| name.replace('_', "-") == member.name().replace('_', "-"));
        Ok(wanted == had && is_named_alike && image.id.to_string() == container.image_id && files.iter().all(has_file))
    }

    /// A request's settings in a form that does not depend on how the client has spelt them.
    fn settings_of(&self, request: &CreateContainer, image: &skep_image::ImageConfig) -> Result<Value> {
        let mut config = parse_container_request(request)?.config;
        let mut merged = config.merged_with(image)?;
        merged.labels.retain(|name, _| !name.starts_with("com.docker.compose.") && name != INSTANCE_HASH);
        merged.ports = std::mem::take(&mut config.ports);
        merged.ports.sort_by_key(|port| (port.container_port, port.protocol, port.host_port, port.host_ip));
        // Docker reports the mounts of `volumes_from` as the container's own.
        for source in std::mem::take(&mut config.volumes_from) {
            let (source, mode) = source.split_once(':').unwrap_or((&source, ""));
            for mut mount in self.runtime()?.record(source)?.0.config.mounts {
                mount.read_only |= mode == "ro";
                if !matches!(mount.kind, MountType::Tmpfs { .. })
                    && config.mounts.iter().all(|it| it.target != mount.target)
                {
                    config.mounts.push(mount);
                }
            }
        }
        if config.endpoints.is_empty() {
            config.endpoints.push(EndpointConfig { network: "bridge".to_owned(), ..EndpointConfig::default() });
        }
        config
            .mounts
            .retain(|mount| !matches!(&mount.kind, MountType::Volume { name, .. } if name.is_empty() || is_id(name)));
        for mount in &mut config.mounts {
            if let MountType::Bind { create_source, propagation, .. } = &mut mount.kind {
                (*create_source, *propagation) = (false, propagation.replace("rprivate", ""));
            }
        }
        config.mounts.sort_by(|a, b| a.target.cmp(&b.target));
        config.endpoints.sort_by(|a, b| a.network.cmp(&b.network));
        for endpoint in &mut config.endpoints {
            endpoint.aliases.retain(|alias| request.name.as_ref() != Some(alias));
            endpoint.aliases.sort();
            endpoint.aliases.dedup();
            for link in &mut endpoint.links {
                link.container = self.runtime()?.record(&link.container).map(|it| it.0.name).unwrap_or_default();
            }
            // Docker Compose also links a container under its own name, and as `SERVICE-NUMBER` with and without the project.
            let is_numbered =
                |alias: &str| alias.trim_end_matches(|it: char| it.is_ascii_digit()).ends_with(['-', '_']);
            endpoint.links.retain(|link| link.alias != link.container && !is_numbered(&link.alias));
            endpoint.links.sort_by(|a, b| a.alias.cmp(&b.alias));
            endpoint.links.dedup();
        }
        if let NetworkMode::Container(owner) = &mut config.network {
            *owner = self.runtime()?.record(owner)?.0.id;
        }
        config.security_opt.retain(|option| option != "label=disable");
        config.cap_add.iter_mut().chain(&mut config.cap_drop).for_each(|name| *name = capability(name));
        config.ulimits.sort_by(|a, b| a.name.cmp(&b.name));
        for list in [
            &mut config.cap_add,
            &mut config.cap_drop,
            &mut config.extra_hosts,
            &mut merged.env,
            &mut merged.exposed_ports,
        ] {
            list.sort();
            list.dedup();
        }
        let mut settings = json!(config);
        UNCOMPARED.split_whitespace().for_each(|name| settings[name] = Value::Null);
        settings["merged"] = json!(merged);
        Ok(settings)
    }
}
