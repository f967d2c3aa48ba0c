//! From files to one project: documents are read, completed, extended by others, and merged.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::interpolate::Interpolation;
use crate::node::{Entry, Map, Node, Value};
use crate::paths::Base;
use crate::place::{Error, Result, Warning};
use crate::project::{self, Project};
use crate::{Environment, canonical, dotenv, merge, yaml};

/// The file beside a project whose variables complete its texts.
const ENV_FILE: &str = ".env";

/// The sections whose entries another file can bring along.
const RESOURCES: [&str; 6] = ["services", "networks", "volumes", "secrets", "configs", "models"];

/// The variable by which texts name the project.
const PROJECT_NAME: &str = "COMPOSE_PROJECT_NAME";

/// Reads a file.
type Read<'a> = &'a dyn Fn(&Path) -> io::Result<String>;

/// What is to be loaded.
pub struct Request<'a> {
    /// The files, each over the ones before.
    pub files: Vec<PathBuf>,
    /// The project's directory, absolute: paths in its files are beside it.
    pub directory: PathBuf,
    /// The project's name; else its files say it, or its directory does.
    pub name: Option<String>,
    /// The caller's variables.
    pub environment: Environment,
    /// Files of variables in the place of `.env`.
    pub env_files: Vec<PathBuf>,
    /// Whose services are there, too; `*` stands for all.
    pub profiles: Vec<String>,
    /// Services that are there whatever their profiles.
    pub services: Vec<String>,
    /// Leave variables' names in texts.
    pub is_raw: bool,
    /// Reads a file.
    pub read: Read<'a>,
}

/// A project, and what its user should know of its files.
#[derive(Debug)]
pub struct Loaded {
    /// The project.
    pub project: Project,
    /// In the order of the lines, each once.
    pub warnings: Vec<Warning>,
}

/// Reads a project.
///
/// # Errors
/// A file cannot be read, or says what cannot be: with its name and line.
pub fn load(request: &Request<'_>) -> Result<Loaded> {
    let mut loader = Loader { request, warnings: Vec::new() };
    let mut environment = request.environment.clone();
    let base = loader.base(&request.directory);
    complete(&mut environment, &request.directory, &request.env_files, request.read)?;
    let name = loader.name(&environment)?;
    let usual_name = environment.insert(PROJECT_NAME.to_owned(), name.clone());
    let mut tree = loader.model(&request.files, &base, &environment, &mut Vec::new())?;
    merge::settle(&mut tree, &[]);
    loader.leave_out(&mut tree);
    let context = project::Context { request, name, usual_name, environment };
    let project = Project::new(tree, context, &mut loader.warnings)?;
    let mut warnings: Vec<Warning> = Vec::new();
    for warning in loader.warnings {
        if !warnings.iter().any(|known| known.message == warning.message) {
            warnings.push(warning);
        }
    }
    Ok(Loaded { project, warnings })
}

/// Reads a file that a project names.
///
/// # Errors
/// It cannot be read: in Go's words.
pub(crate) fn read(request: &Request<'_>, path: &Path) -> Result<String> {
    read_by(request.read, path)
}

fn read_by(read: Read<'_>, path: &Path) -> Result<String> {
    read(path).map_err(|failure| {
        let words = match failure.kind() {
            io::ErrorKind::NotFound => "no such file or directory".to_owned(),
            io::ErrorKind::InvalidData => "it is not UTF-8 text".to_owned(),
            _ => failure.to_string(),
        };
        Error::new(format!("open {}: {words}", path.display()))
    })
}

/// Adds to the caller's variables what files say of others: those that are named, or the one that may be in the directory.
///
/// # Errors
/// A file that is named cannot be read, or has a line that is none.
pub fn complete(environment: &mut Environment, directory: &Path, named: &[PathBuf], read: Read<'_>) -> Result<()> {
    let usual = [directory.join(ENV_FILE)];
    let files = if named.is_empty() { &usual[..] } else { named };
    let mut found = Environment::new();
    for file in files {
        let path = directory.join(file);
        let text = match read_by(read, &path) {
            Err(_) if named.is_empty() => continue,
            text => text?,
        };
        found.extend(dotenv::read(&path.display().to_string(), &text, environment)?);
    }
    for (name, value) in found {
        environment.entry(name).or_insert(value);
    }
    Ok(())
}

struct Loader<'a> {
    request: &'a Request<'a>,
    warnings: Vec<Warning>,
}

/// The services that are being extended: file and name of each.
type Trail = Vec<(PathBuf, String)>;

impl Loader<'_> {
    fn base(&self, directory: &Path) -> Base {
        let home = self.request.environment.get("HOME").map(PathBuf::from);
        Base { directory: directory.to_owned(), home }
    }

    /// The project's name, which texts may have in them before everything else is known.
    fn name(&self, environment: &Environment) -> Result<String> {
        if let Some(name) = &self.request.name {
            return Ok(name.clone());
        }
        let mut name = None;
        for path in &self.request.files {
            let file = Arc::from(path.display().to_string());
            for document in yaml::read(&file, &read(self.request, path)?)? {
                if let Some(node) = document.get("name")
                    && let Some(text) = node.as_text()
                {
                    let text = Interpolation::new(environment).text(text);
                    name = Some(text.map_err(|words| Error::at(&node.place, words))?);
                }
            }
        }
        match name.unwrap_or_else(|| project::name_of(&self.request.directory)) {
            name if name.is_empty() => Err(Error::new("project name must not be empty: say one with --project-name")),
            name => Ok(name),
        }
    }

    /// Files over each other, with all that they include and extend.
    fn model(
        &mut self,
        files: &[PathBuf],
        base: &Base,
        environment: &Environment,
        including: &mut Vec<PathBuf>,
    ) -> Result<Node> {
        let mut whole = Node::new(&crate::Place::default(), Value::Map(Map::default()));
        for path in files {
            for mut document in self.documents(path, base, environment)? {
                self.extend(&mut document, path, base, environment)?;
                document = self.include(document, base, environment, including)?;
                whole = merge::over(whole, document, &[])?;
            }
        }
        Ok(whole)
    }

    fn documents(&mut self, path: &Path, base: &Base, environment: &Environment) -> Result<Vec<Node>> {
        let file = Arc::from(path.display().to_string());
        let mut documents = yaml::read(&file, &read(self.request, path)?)?;
        if documents.is_empty() {
            return Err(Error::new(format!("{file}: empty compose file")));
        }
        for document in &mut documents {
            if !self.request.is_raw {
                self.warnings.extend(Interpolation::document(environment, document)?);
            }
            canonical::document(document)?;
            base.document(document);
        }
        Ok(documents)
    }

    /// Sets every service over the one that it extends.
    fn extend(&mut self, document: &mut Node, path: &Path, base: &Base, environment: &Environment) -> Result<()> {
        let Some(services) = document.get("services").and_then(Node::as_map).cloned() else { return Ok(()) };
        let extending = services.0.iter().filter(|entry| entry.value.get("extends").is_some());
        let names: Vec<&str> = extending.map(|entry| entry.key.as_str()).collect();
        for name in names {
            let extended = self.extended(&services, name, path, base, environment, &mut Vec::new())?;
            if let Some(present) = document.as_map_mut().and_then(|top| top.get_mut("services")?.as_map_mut()) {
                present.set(name, extended);
            }
        }
        Ok(())
    }

    fn extended(
        &mut self,
        services: &Map,
        name: &str,
        path: &Path,
        base: &Base,
        environment: &Environment,
        trail: &mut Trail,
    ) -> Result<Node> {
        let mut service = services.get(name).cloned().unwrap_or_default();
        let Some(extends) = service.as_map_mut().and_then(|service| service.remove("extends")) else {
            return Ok(service);
        };
        let here = (path.to_owned(), name.to_owned());
        if trail.contains(&here) {
            return Err(Error::at(&extends.place, format!("Circular reference: service {name:?} extends itself")));
        }
        trail.push(here);
        let (other, file) = (extends.text_of("service").to_owned(), extends.text_of("file"));
        let missing = |path: &Path| {
            let words = format!("cannot extend service {name:?}: service {other:?} not found in {}", path.display());
            Error::at(&extends.place, words)
        };
        let mut below = if file.is_empty() {
            if services.get(&other).is_none() {
                return Err(missing(path));
            }
            self.extended(services, &other, path, base, environment, trail)?
        } else {
            let file = base.resolve(file);
            let base = self.base(file.parent().unwrap_or(&base.directory));
            let mut whole = Node::default();
            for document in self.documents(&file, &base, environment)? {
                whole = merge::over(whole, document, &[])?;
            }
            let services = whole.get("services").and_then(Node::as_map).filter(|all| all.get(&other).is_some());
            let services = services.ok_or_else(|| missing(&file))?;
            self.extended(services, &other, &file, &base, environment, trail)?
        };
        trail.pop();
        // What it resets is of its own files.
        merge::settle(&mut below, &["services", name]);
        merge::over(below, service, &["services", name])
    }

    /// The document over all that it includes, each of which is a project of its own.
    fn include(
        &mut self,
        mut document: Node,
        base: &Base,
        environment: &Environment,
        including: &mut Vec<PathBuf>,
    ) -> Result<Node> {
        let Some(include) = document.as_map_mut().and_then(|top| top.remove("include")) else { return Ok(document) };
        for one in include.as_list().ok_or_else(|| include.not("a list").below("include"))? {
            let (paths, env_files) = match one.as_text() {
                Some(path) => (vec![path], Vec::new()),
                None => (texts(one.get("path")), texts(one.get("env_file"))),
            };
            let files: Vec<PathBuf> = paths.into_iter().map(|path| base.resolve(path)).collect();
            let first = files.first().ok_or_else(|| Error::at(&one.place, "include: a path is missing"))?.clone();
            if including.contains(&first) {
                return Err(Error::at(
                    &one.place,
                    format!("include cycle detected: {} includes itself", first.display()),
                ));
            }
            let own = match one.text_of("project_directory") {
                "" => first.parent().unwrap_or(&base.directory).to_owned(),
                directory => base.resolve(directory),
            };
            let mut environment = environment.clone();
            let env_files: Vec<PathBuf> = env_files.into_iter().map(|path| base.resolve(path)).collect();
            let own = self.base(&own);
            complete(&mut environment, &own.directory, &env_files, self.request.read)
                .map_err(|error| error.placed(&one.place))?;
            including.push(first);
            let mut included = self.model(&files, &own, &environment, including)?;
            including.pop();
            own.complete_builds(&mut included);
            if let Some(top) = included.as_map_mut() {
                top.0.retain(|entry| RESOURCES.contains(&entry.key.as_str()));
                top.0.iter_mut().try_for_each(|section| leave_known(section, &document))?;
            }
            document = merge::over(included, document, &[])?;
        }
        Ok(document)
    }

    /// Takes out what says nothing any more.
    fn leave_out(&mut self, tree: &mut Node) {
        let Some(top) = tree.as_map_mut() else { return };
        let place = top.entry("version").map(|Entry { place, .. }| place.clone());
        if top.remove("version").is_some() {
            let message = "the attribute `version` is obsolete, it will be ignored, please remove it to avoid potential \
                           confusion";
            self.warnings.push(Warning { place, message: message.to_owned() });
        }
    }
}

/// Takes out of what is included the resources that are there already, as several projects may include the same one.
///
/// # Errors
/// One of them is not the same: who includes a file would change it unawares.
fn leave_known(section: &mut Entry, document: &Node) -> Result<()> {
    let Some(present) = document.get(&section.key).and_then(Node::as_map) else { return Ok(()) };
    let Some(included) = section.value.as_map_mut() else { return Ok(()) };
    for entry in &included.0 {
        if let Some(other) = present.entry(&entry.key).filter(|other| other.value != entry.value) {
            let words = format!(
                "conflicts with what is included from {}: to change that, add a file to the `path` of the include",
                entry.place
            );
            return Err(Error::at(&other.place, words).below(&entry.key).below(&section.key));
        }
    }
    included.0.retain(|entry| present.entry(&entry.key).is_none());
    Ok(())
}

/// One text or several.
fn texts(node: Option<&Node>) -> Vec<&str> {
    match node {
        Some(node) => match node.as_list() {
            Some(list) => list.iter().filter_map(Node::as_text).collect(),
            None => node.as_text().into_iter().collect(),
        },
        None => Vec::new(),
    }
}
