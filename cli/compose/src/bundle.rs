//! A loaded project in a form that can be sent to another machine.
//!
//! A `Bundle` contains the merged and interpolated Compose document rather than the deserialized structs. The receiving host validates the
//! document like any Compose file. If a newer skep sends a key that the receiver does not know, the error therefore gives the key's name
//! and line.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use crate::load::file_open_error;
use crate::model::{Texts, Variables};
use crate::node::{BYTES_MAX, Entry, Map, Node, Origin, Value};
use crate::project::{LoadContext, ServiceFiles};
use crate::{Environment, Error, Loaded, Place, Project, Request, Result, Source, Warning};

/// A project with all the values that it reads from files and environment variables, including its secrets. Variables that the project does
/// not use are left out.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Bundle {
    name: String,
    usual_name: String,
    directory: String,
    files: Vec<String>,
    file_names: FileNames,
    document: PackedNode,
    /// The enabled services.
    services: BTreeMap<String, ResolvedService>,
    /// The base64-encoded contents of secrets and configs, keyed by `secrets.KEY` or `configs.KEY`.
    contents: BTreeMap<String, String>,
    warnings: Vec<(Option<Position>, String)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    blanks: Vec<crate::Blank>,
}

/// The values of a service after `env_file`, `label_file` and the caller's variables were applied.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ResolvedService {
    pub(crate) environment: Variables,
    pub(crate) labels: Texts,
}

impl fmt::Debug for Bundle {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Bundle").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Bundle {
    /// Packs a loaded Compose project for transfer to another host. `read_file` reads the file of a secret or config.
    ///
    /// # Errors
    /// The content of a secret or config is missing or too large.
    pub fn new(loaded_project: &Loaded, read_file: &dyn Fn(&Path) -> io::Result<Vec<u8>>) -> Result<Self> {
        let (project, mut file_names) = (&loaded_project.project, FileNames::default());
        let services = project.services.iter().map(|(key, service)| {
            (key.clone(), ResolvedService { environment: service.environment.clone(), labels: service.labels.clone() })
        });
        let pack_warning = |warning: &Warning| {
            (warning.place.as_ref().map(|location| file_names.position(location)), warning.message.clone())
        };
        Ok(Self {
            name: project.name.clone(),
            usual_name: project.usual_name.clone(),
            directory: project.directory.display().to_string(),
            files: project.files.iter().map(|file| file.display().to_string()).collect(),
            warnings: loaded_project.warnings.iter().map(pack_warning).collect(),
            document: file_names.pack(&project.tree),
            services: services.collect(),
            blanks: project.blanks.clone(),
            contents: read_contents(project, read_file)?,
            file_names,
        })
    }

    /// Unpacks the Compose project, along with the warnings from the host that packed it. The project is self-contained: unpacking and
    /// deploying it read no local file or environment variable.
    ///
    /// # Errors
    /// The packed Compose project is damaged, or is not valid for this version of skep.
    pub fn unpack(self) -> Result<Loaded> {
        let request = Request {
            files: self.files.iter().map(PathBuf::from).collect(),
            directory: self.directory.into(),
            name: None,
            environment: Environment::new(),
            env_files: Vec::new(),
            profiles: Vec::new(),
            services: Vec::new(),
            is_raw: false,
            read: &|_| Err(io::ErrorKind::Unsupported.into()),
        };
        let context = LoadContext {
            request: &request,
            name: self.name,
            usual_name: Some(self.usual_name),
            environment: Environment::new(),
            include_dependent_values: Vec::new(),
            blanks: self.blanks,
            service_files: ServiceFiles::Resolved(&self.services),
        };
        let mut project = Project::new(self.file_names.unpack(self.document)?, context, &mut Vec::new())?;
        let decode_entry = |(key, text): (String, String)| Ok((key, STANDARD.decode(text).map_err(|_| damaged())?));
        project.bundled_contents = Some(self.contents.into_iter().map(decode_entry).collect::<Result<_>>()?);
        let warnings = self.warnings.into_iter().map(|(position, message)| {
            Ok(Warning { place: position.map(|position| self.file_names.place(position)).transpose()?, message })
        });
        Ok(Loaded { project, warnings: warnings.collect::<Result<_>>()? })
    }
}

impl Project {
    /// The content of a secret or config, if the project came from a [`Bundle`]. `section_name` is `secrets` or `configs`.
    pub fn bundled_content(&self, section_name: &str, key: &str) -> Option<&[u8]> {
        self.bundled_contents.as_ref()?.get(&format!("{section_name}.{key}")).map(Vec::as_slice)
    }
}

fn damaged() -> Error {
    Error::new("the project that the client sent is damaged")
}

fn read_contents(
    project: &Project,
    read_file: &dyn Fn(&Path) -> io::Result<Vec<u8>>,
) -> Result<BTreeMap<String, String>> {
    let (mut contents, mut total_bytes) = (BTreeMap::new(), 0);
    for (section, resources) in [("secrets", &project.secrets), ("configs", &project.configs)] {
        for (key, resource) in resources {
            let bytes = match project.secret_or_config_source(section, key, resource)? {
                Source::External => continue,
                Source::Text(text) => text.into_bytes(),
                Source::File(path) => read_file(&path)
                    .map_err(|error| project.key_error(&[section, key], file_open_error(&path, &error)))?,
            };
            total_bytes += bytes.len();
            if total_bytes > BYTES_MAX {
                let message = format!("the secrets and configs are larger than {} MiB together", BYTES_MAX >> 20);
                return Err(project.key_error(&[section, key], message));
            }
            contents.insert(format!("{section}.{key}"), STANDARD.encode(bytes));
        }
    }
    Ok(contents)
}

/// Rejects bind mounts whose source is relative to a directory on the client that sent the project. Warns about sources that may come from
/// `$PWD` or `$HOME`.
pub(crate) fn check_bind_sources(Loaded { project, warnings }: &mut Loaded) -> Result<()> {
    let env_directories = ["HOME", "PWD"].iter().filter_map(|name| project.environment.get(*name)).map(Path::new);
    let sender_directories: Vec<&Path> =
        env_directories.chain([project.directory.as_path()]).filter(|it| it.parent().is_some()).collect();
    for (path, source) in bind_sources(project) {
        let text = source.as_text().unwrap_or_default();
        if source.origin == Origin::RelativePath {
            let message = format!(
                "{path}: the relative source of this bind mount is {text} on this machine, which is not copied to the nodes: \
                 write an absolute path that exists on the nodes, or use a config or a named volume"
            );
            return Err(Error::at(&source.position, message));
        }
        if sender_directories.iter().any(|directory| Path::new(text).starts_with(directory)) {
            let message = format!("{path}: {text} is not copied from this machine, so it must exist on the nodes");
            warnings.push(Warning { place: Some(source.position.clone()), message });
        }
    }
    Ok(())
}

/// The host paths that the enabled services mount, each with its key path.
pub(crate) fn bind_sources(project: &Project) -> Vec<(String, &Node)> {
    let mut host_paths = Vec::new();
    for key in project.services.keys() {
        let mounts = project.service_source(key).and_then(|service| service.get("volumes")?.as_list());
        for mount in mounts.unwrap_or_default() {
            if mount.text_at_key("type") == "bind" {
                host_paths.extend(mount.get("source").map(|source| (format!("services.{key}.volumes"), source)));
            } else {
                let path = ["volumes", mount.text_at_key("source"), "driver_opts", "device"];
                host_paths.extend(project.tree.at_key_path(&path).map(|device| (path.join("."), device)));
            }
        }
    }
    host_paths
}

/// An index into [`FileNames`], and a line.
type Position = (usize, usize);

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum PackedNode {
    Null(Position),
    Text(Position, String),
    List(Position, Vec<PackedNode>),
    Map(Position, Vec<(Position, String, PackedNode)>),
}

/// The names of the Compose files that source positions refer to by index.
#[derive(Clone, Default, Serialize, Deserialize)]
struct FileNames(Vec<Arc<str>>);

impl FileNames {
    fn position(&mut self, location: &Place) -> Position {
        let index = self.0.iter().rposition(|file| *file == location.file).unwrap_or_else(|| {
            self.0.push(Arc::clone(&location.file));
            self.0.len() - 1
        });
        (index, location.line)
    }

    fn place(&self, (index, line): Position) -> Result<Place> {
        Ok(Place { file: Arc::clone(self.0.get(index).ok_or_else(damaged)?), line })
    }

    fn pack(&mut self, node: &Node) -> PackedNode {
        let position = self.position(&node.position);
        match &node.value {
            Value::Null => PackedNode::Null(position),
            Value::Text(text) => PackedNode::Text(position, text.clone()),
            Value::List(items) => PackedNode::List(position, items.iter().map(|item| self.pack(item)).collect()),
            Value::Map(map) => {
                let pack_entry =
                    |entry: &Entry| (self.position(&entry.position), entry.key.clone(), self.pack(&entry.value));
                PackedNode::Map(position, map.0.iter().map(pack_entry).collect())
            }
        }
    }

    fn unpack(&self, node: PackedNode) -> Result<Node> {
        let (position, value) = match node {
            PackedNode::Null(position) => (position, Value::Null),
            PackedNode::Text(position, text) => (position, Value::Text(text)),
            PackedNode::List(position, items) => {
                (position, Value::List(items.into_iter().map(|item| self.unpack(item)).collect::<Result<_>>()?))
            }
            PackedNode::Map(position, entries) => {
                let unpack_entry = |(packed_position, key, value)| {
                    Ok(Entry { key, position: self.place(packed_position)?, value: self.unpack(value)?, mapping_id: 0 })
                };
                (position, Value::Map(Map(entries.into_iter().map(unpack_entry).collect::<Result<_>>()?)))
            }
        };
        Ok(Node::new(&self.place(position)?, value))
    }
}
