//! The secrets and configs that have no file on the host, and are therefore copied into a container before it starts.

use skep_common::blocking::try_blocking;
use skep_compose::model::FileMount;
use skep_compose::{Project, Source};
use skep_runtime::Owner;

use super::request::file_mount_target;
use super::shared::{DEFAULT_FILE_MODE, invalid_project_error};
use crate::docker::create::CreateResponse;
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};
use crate::host::containers::{CreateContainer, RemoveContainer};

/// A file that is copied into a container before it starts.
pub(super) struct InlineFile {
    pub(super) path: String,
    pub(super) text: String,
    pub(super) mode: u32,
    pub(super) owner: (u64, u64),
}

impl Engine {
    /// Creates a container and copies files into it.
    pub(super) async fn create_with_inline_files(
        &self,
        request: CreateContainer,
        files: &[InlineFile],
    ) -> Result<CreateResponse> {
        let create_response = self.create_container(request).await?;
        if let Err(error) = self.copy_inline_files(&create_response.id, files).await {
            self.discard_new_container(&create_response.id).await;
            return Err(error);
        }
        Ok(create_response)
    }

    /// Removes a container that has never run, and the anonymous volumes that were created for it. It mounts inherited volumes by name,
    /// so those stay.
    pub(super) async fn discard_new_container(&self, id: &str) {
        if let Err(error) = self.remove_container(id, RemoveContainer { force: true, volumes: true }).await {
            tracing::warn!(container = id, error = chain_of(&error), "cannot remove a container that was not started");
        }
    }

    pub(super) async fn copy_inline_files(&self, container: &str, files: &[InlineFile]) -> Result<()> {
        for file in files {
            let (engine, id, archive) = (self.clone(), container.to_owned(), to_tar_archive(file)?);
            try_blocking(move || {
                engine.copy_into_container(&id, "/", Owner::OfArchive, false, &mut archive.as_slice())
            })
            .await?;
        }
        Ok(())
    }
}

/// The secrets and configs of a service that are not host files and must be copied in.
pub(super) fn collect_inline_secret_files(project: &Project, service_key: &str) -> Result<Vec<InlineFile>> {
    let Some(service) = project.services.get(service_key) else { return Ok(Vec::new()) };
    let mut files = Vec::new();
    for (section, references, definitions, directory) in [
        ("secrets", &service.secrets, &project.secrets, "/run/secrets/"),
        ("configs", &service.configs, &project.configs, "/"),
    ] {
        for file_mount in references {
            let Some(definition) = definitions.get(&file_mount.source) else { continue };
            match project
                .secret_or_config_source(section, &file_mount.source, definition)
                .map_err(invalid_project_error)?
            {
                Source::File(_) => {}
                Source::Text(text) => files.push(InlineFile {
                    path: file_mount_target(file_mount, directory),
                    text,
                    mode: file_mount.mode.map_or(DEFAULT_FILE_MODE, |mode| mode.0),
                    owner: parse_file_uid_and_gid(project, service_key, section, file_mount)?,
                }),
                Source::External => {
                    let message = "external secrets and configs exist only in a swarm: specify a file, a variable or, \
                         for a config, its content";
                    return Err(invalid_project_error(
                        project.key_error(&[section, &file_mount.source, "external"], message),
                    ));
                }
            }
        }
    }
    Ok(files)
}

fn parse_file_uid_and_gid(project: &Project, service_key: &str, section: &str, file: &FileMount) -> Result<(u64, u64)> {
    let parse_id = |uid_or_gid: &Option<String>| match uid_or_gid.as_deref() {
        None | Some("") => Ok(0),
        Some(uid_or_gid) => uid_or_gid.parse::<u64>().map_err(|_| {
            invalid_project_error(project.key_error(
                &["services", service_key, section],
                format!("{uid_or_gid:?} is not a numeric user or group ID"),
            ))
        }),
    };
    Ok((parse_id(&file.uid)?, parse_id(&file.gid)?))
}

/// The file as a tar archive to extract at a container's root.
fn to_tar_archive(file: &InlineFile) -> Result<Vec<u8>> {
    let mut header = tar::Header::new_gnu();
    header.set_size(file.text.len() as u64);
    header.set_mode(file.mode);
    header.set_uid(file.owner.0);
    header.set_gid(file.owner.1);
    let mut archive = tar::Builder::new(Vec::new());
    let path = file.path.trim_start_matches('/');
    archive.append_data(&mut header, path, file.text.as_bytes()).map_err(Error::pipe)?;
    archive.into_inner().map_err(Error::pipe)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::host::compose::fixture::project;

    #[test]
    fn compose_inline_config_is_archived_and_external_secret_is_rejected() {
        let text = "services:\n  web:\n    image: a\n    configs: [{source: page, target: /srv/page, mode: 0400, uid: \"7\"}]\n    \
                    secrets: [s]\nconfigs:\n  page: {content: hello}\nsecrets:\n  s: {external: true}\n";
        let error = collect_inline_secret_files(&project(text), "web").map(drop).unwrap_err().to_string();
        assert!(
            error.starts_with(
                "/p/compose.yaml:9: secrets.s.external: external secrets and configs exist only in a swarm"
            ),
            "{error}"
        );
        let files = collect_inline_secret_files(&project(&text.replace("secrets: [s]\n", "\n")), "web").unwrap();
        let file = &files[0];
        assert_eq!(
            (file.path.as_str(), file.text.as_str(), file.mode, file.owner),
            ("/srv/page", "hello", 0o400, (7, 0))
        );
        let packed = to_tar_archive(file).unwrap();
        let mut archive = tar::Archive::new(packed.as_slice());
        assert_eq!(archive.entries().unwrap().next().unwrap().unwrap().path().unwrap().to_str(), Some("srv/page"));
    }
}
