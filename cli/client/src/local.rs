//! Answers the remote command's requests for this machine's files, variables, credentials, images and ports.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, anyhow, ensure};
use serde::Serialize;
use skep_common::input;
use skep_compose::{Bundle, Config, LocalProject, Project};

use crate::message::{self, BYTES_MAX, Login, Request, StackFiles};
use crate::permissions::CommandLine;
use crate::session::Event;
use crate::terminal::Blocking;
use crate::{Connection, Stream, copy, credentials, images, relay};

/// The state of one command on the client.
pub(crate) struct Local {
    command_line: CommandLine,
    skep: Option<Vec<OsString>>,
    stdin: Stream,
    events: Sender<Event>,
    project: OnceLock<Project>,
    /// The variables that are named without a value in the env files sent to the manager.
    env_file_variables: Mutex<BTreeSet<String>>,
    listeners: Mutex<BTreeMap<SocketAddr, Arc<TcpListener>>>,
    /// Held while images are built or sent, which may involve temporary files.
    image_work: Mutex<()>,
}

impl Local {
    pub(crate) fn new(
        arguments: Vec<String>,
        skep_command: Option<Vec<OsString>>,
        stdin: Stream,
        events: Sender<Event>,
    ) -> Self {
        Self {
            command_line: CommandLine(arguments),
            skep: skep_command,
            stdin,
            events,
            project: OnceLock::new(),
            env_file_variables: Mutex::default(),
            listeners: Mutex::default(),
            image_work: Mutex::default(),
        }
    }

    pub(crate) fn arguments(&self) -> &[String] {
        &self.command_line.0
    }

    /// Serves each stream on a thread, until the connection ends.
    pub(crate) fn serve_requests(self: Arc<Self>, connection: &Connection) {
        while let Ok(stream) = connection.accept() {
            let client_state = Arc::clone(&self);
            // Ignore errors, because the remote command reports a broken stream.
            thread::spawn(move || client_state.serve(stream).ok());
        }
    }

    /// Stops a running build, and gives it two seconds to remove its files.
    pub(crate) fn wait_for_cleanup(&self) {
        images::stop_programs();
        for _ in (0..200).take_while(|_| self.image_work.try_lock().is_err()) {
            thread::sleep(Duration::from_millis(10));
        }
    }

    fn serve(&self, mut stream: Stream) -> Result<()> {
        let request = message::receive(&mut stream)?;
        let is_in_env_file =
            matches!(&request, Request::Variable(name) if lock(&self.env_file_variables).contains(name));
        if !is_in_env_file && !self.command_line.permits(&request) {
            self.fail(anyhow!("the manager requested what the command line does not name: {request:?}"));
            return Ok(());
        }
        match request {
            Request::Stdin => answer(&stream, Ok(())).map(|()| self.forward_stdin(stream)),
            Request::RawTerminal(is_raw) => Ok(self.events.send(Event::RawTerminal(is_raw, stream))?),
            Request::Variable(name) => answer(&stream, Ok(std::env::var(name).ok())),
            Request::ReadFile { path, limit } => {
                let bytes = answer_with(&stream, self.read_file(&path, limit), Vec::len)?;
                Ok(stream.write_all(&bytes)?)
            }
            Request::WriteFile { path, size } => {
                let bytes = message::receive_bytes(&mut stream, size)?;
                answer(&stream, write_private_file(&path, &bytes).with_context(|| format!("cannot write {path}")))
            }
            Request::Project(files, name) => answer(&stream, self.load_project(&files, &name)),
            Request::StackConfig(files, is_raw) => answer(&stream, render_config(&files, is_raw)),
            Request::Credentials(registry, repository) => answer(&stream, self.find_login(&registry, &repository)),
            Request::Listen(address) => answer(&stream, self.listen(address)),
            Request::Accept(address) => {
                relay(&stream, &answer_with(&stream, self.accept(address), |_| ())?, TcpStream::shutdown);
                Ok(())
            }
            Request::Images => self.serve_images(stream),
        }
    }

    fn fail(&self, error: anyhow::Error) {
        self.events.send(Event::Failed(error)).ok();
    }

    /// Forwards stdin to the remote command. The stream is finished only at EOF, not after an error, so that the command never mistakes
    /// truncated input for complete input.
    fn forward_stdin(&self, request: Stream) {
        drop(request);
        match copy(Blocking(io::stdin()), self.stdin.clone()) {
            Ok(()) => self.stdin.finish(),
            Err(error) if error.raw_os_error().is_some() => {
                self.fail(anyhow!("cannot read the standard input: {error}"))
            }
            // The command has stopped reading, or the connection has ended.
            Err(_) => {}
        }
    }

    fn read_file(&self, path: &str, limit: usize) -> Result<Vec<u8>> {
        let bytes = input::read(fs::File::open(path)?.take(limit as u64), BYTES_MAX)?;
        if self.command_line.names_env_file(path) {
            let (text, _) = input::decode_lossy(&bytes);
            let names = text.lines().filter(|line| !line.contains('='));
            lock(&self.env_file_variables).extend(names.map(|name| name.trim_start().to_owned()));
        }
        Ok(bytes)
    }

    fn load_project(&self, files: &StackFiles, name: &str) -> Result<Bundle> {
        let (loaded_project, project_bundle) = locate_project(files, Some(name))?.load_bundle()?;
        ensure!(self.project.set(loaded_project.project).is_ok(), "the project was already loaded");
        Ok(project_bundle)
    }

    /// Finds this machine's credentials for a registry. If a stack file was loaded, credentials are returned only for the registries of its
    /// images.
    fn find_login(&self, registry: &str, repository: &str) -> Result<Option<Login>> {
        let uses_registry = |project: &Project| {
            let mut images = project.services.values().filter_map(|service| service.image.as_deref());
            images.any(|image| credentials::registry_of(image) == registry)
        };
        if self.project.get().is_none_or(uses_registry) { credentials::find(registry, repository) } else { Ok(None) }
    }

    fn listen(&self, address: SocketAddr) -> Result<SocketAddr> {
        let listener = TcpListener::bind(address)?;
        let bound_address = listener.local_addr()?;
        lock(&self.listeners).insert(bound_address, Arc::new(listener));
        Ok(bound_address)
    }

    fn accept(&self, address: SocketAddr) -> Result<TcpStream> {
        let listener = lock(&self.listeners).get(&address).cloned().context("no such listener")?;
        let socket = loop {
            match listener.accept() {
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                accept_result => break accept_result?.0,
            }
        };
        // Setting `TCP_NODELAY` fails on macOS if the peer has already disconnected.
        socket.set_nodelay(true).ok();
        Ok(socket)
    }

    fn serve_images(&self, stream: Stream) -> Result<()> {
        let _image_work_guard = lock(&self.image_work);
        let pushed_image = self.command_line.pushed_image().map(images::Source::Image);
        let image_source =
            self.project.get().map(images::Source::Project).or(pushed_image).context("no project was loaded");
        let image_source = answer_with(&stream, image_source, |_| ())?;
        images::serve(stream, image_source, self.skep.as_deref())
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn answer(stream: &Stream, request_result: Result<impl Serialize>) -> Result<()> {
    let send_result =
        message::send(stream.clone(), &request_result.map_err(|error| skep_common::error::chain_of(error.as_ref())));
    // An oversized response fails before any of it is written, so the error can be sent instead.
    Ok(send_result.or_else(|error| message::send(stream.clone(), &Err::<(), _>(error.to_string())))?)
}

/// Responds with the error or with a summary of the value, and returns `request_result` to the caller.
fn answer_with<T, S: Serialize>(
    stream: &Stream,
    request_result: Result<T>,
    summarize: impl FnOnce(&T) -> S,
) -> Result<T> {
    answer(stream, request_result.as_ref().map(summarize).map_err(|error| anyhow!("{error:#}")))?;
    request_result
}

fn locate_project(stack_files: &StackFiles, name: Option<&str>) -> Result<LocalProject> {
    let env_vars =
        std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    Ok(LocalProject::for_stack(
        name,
        &stack_files.files,
        &stack_files.env_files,
        &stack_files.profiles,
        env_vars.collect(),
    )?)
}

fn render_config(stack_files: &StackFiles, skip_interpolation: bool) -> Result<String> {
    let mut project = locate_project(stack_files, None)?;
    project.is_raw = skip_interpolation;
    let config = project.load_config(Config::for_stack)?;
    config.warnings().iter().for_each(|warning| crate::warn(&warning.to_string()));
    Ok(config.to_yaml()?)
}

fn write_private_file(path: &str, bytes: &[u8]) -> Result<()> {
    ensure!(fs::metadata(path).ok().is_none_or(|metadata| metadata.is_file()), "it is not a regular file");
    let path = fs::canonicalize(path).unwrap_or_else(|_| PathBuf::from(path));
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(Path::new(".")))?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}
