//! A webhook on the lab's switch that records its requests, and fails on demand.
//!
//! Paths that begin with `/slack`, `/discord` or `/ntfy` refuse what that service would refuse, split or attach.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{Lab, Node, wait_until};

/// How a path responds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reply {
    /// With this status. A redirect points to `/redirected`.
    Status(u16),
    /// With 429, and a `Retry-After` of so many seconds.
    RetryAfter(u64),
    /// Never respond.
    Hang,
}

/// A recorded request.
#[derive(Debug, Clone)]
pub struct Request {
    /// The sender's address.
    pub peer: IpAddr,
    /// GET or POST.
    pub method: String,
    /// The part of the URL after `?`.
    pub query: String,
    /// By lowercase name.
    pub headers: BTreeMap<String, String>,
    /// The body.
    pub body: String,
    /// The response that it got.
    pub reply: Reply,
}

impl Request {
    /// The body as JSON; null if it is none.
    #[must_use]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_default()
    }

    fn is_valid_for(&self, path: &str) -> bool {
        let has_text = |field: &str, limit: usize| {
            self.headers.get("content-type").is_some_and(|value| value == "application/json")
                && self.json()[field].as_str().is_some_and(|text| (1..=limit).contains(&text.encode_utf16().count()))
        };
        match path {
            _ if path.starts_with("/slack") => has_text("text", 4000),
            _ if path.starts_with("/discord") => has_text("content", 2000),
            _ if path.starts_with("/ntfy") => (1..4096).contains(&self.body.len()),
            _ => true,
        }
    }
}

/// Both by path.
#[derive(Default)]
struct State {
    replies: BTreeMap<String, Reply>,
    requests: BTreeMap<String, Vec<Request>>,
}

/// A running receiver. Dropping it stops it.
pub struct Receiver {
    address: SocketAddr,
    listener: Arc<TcpListener>,
    state: Arc<Mutex<State>>,
}

impl Receiver {
    /// Starts a receiver whose paths all respond with 200.
    ///
    /// # Errors
    /// When it cannot listen.
    pub fn start(lab: &Lab) -> Result<Self> {
        let gateway = lab.gateway();
        let listener = Arc::new(lab.switch.inside(move || Ok(TcpListener::bind((gateway, 0))?))?);
        let receiver = Self { address: listener.local_addr()?, listener: listener.clone(), state: Arc::default() };
        let state = receiver.state.clone();
        std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                let state = state.clone();
                std::thread::spawn(move || serve(&stream, &state));
            }
        });
        Ok(receiver)
    }

    /// The URL of a path.
    #[must_use]
    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    /// Creates the alert target `name` for the path `/name`, and its secret `name-url`.
    ///
    /// # Errors
    /// When a command fails.
    pub fn create_target(&self, manager: &Node, name: &str, flags: &[&str]) -> Result<()> {
        let (mut file, secret) = (tempfile::NamedTempFile::new()?, format!("{name}-url"));
        writeln!(file, "{}", self.url(&format!("/{name}")))?;
        manager.skep(&["secret", "create", &secret, &file.path().to_string_lossy()]).success()?;
        manager.skep(&[&["alert", "target", "create", name, "--url-secret", &secret], flags].concat()).success()?;
        Ok(())
    }

    /// Sets how a path responds from now on.
    pub fn set_reply(&self, path: &str, reply: Reply) {
        lock(&self.state).replies.insert(path.to_owned(), reply);
    }

    /// The requests to a path, including the refused ones.
    #[must_use]
    pub fn requests(&self, path: &str) -> Vec<Request> {
        lock(&self.state).requests.get(path).cloned().unwrap_or_default()
    }

    /// The alerts in the JSON messages that a path has accepted, each as `STATE KIND OBJECT`.
    #[must_use]
    pub fn alerts(&self, path: &str) -> Vec<String> {
        let accepted = self.requests(path).into_iter().filter(|it| matches!(it.reply, Reply::Status(200..=299)));
        let alerts = accepted.flat_map(|request| request.json()["alerts"].as_array().cloned().unwrap_or_default());
        alerts
            .map(|alert| ["state", "kind", "object"].map(|key| alert[key].as_str().unwrap_or("?")).join(" "))
            .collect()
    }

    /// Waits until [`Self::alerts`] has `alert`.
    ///
    /// # Panics
    /// When two minutes pass without it.
    #[track_caller]
    pub fn wait_for_alert(&self, path: &str, alert: &str) {
        wait_until(Duration::from_secs(120), alert, || {
            let alerts = self.alerts(path);
            alerts.iter().any(|it| it == alert).then_some(()).ok_or(format!("{path} has {alerts:?}"))
        });
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        // This ends the thread that waits in accept(2).
        nix::sys::socket::shutdown(self.listener.as_raw_fd(), nix::sys::socket::Shutdown::Both).ok();
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn serve(mut stream: &TcpStream, state: &Mutex<State>) -> Result<()> {
    stream.set_read_timeout(Some(crate::slow(Duration::from_secs(120))))?;
    let mut reader = BufReader::new(stream);
    let head = Vec::from_iter(reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()));
    let mut request_line = head.first().context("no request")?.split(' ');
    let (method, target) = request_line.next().zip(request_line.next()).context("no path")?;
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let headers = head.iter().skip(1).filter_map(|line| line.split_once(": "));
    let headers = BTreeMap::from_iter(headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())));
    let mut body = vec![0; headers.get("content-length").map_or(Ok(0), |length| length.parse())?];
    reader.read_exact(&mut body)?;
    ensure!(body.is_empty() == (method == "GET"), "only a POST has a body");
    let (peer, body) = (stream.peer_addr()?.ip(), String::from_utf8(body)?);
    let mut request =
        Request { peer, method: method.into(), query: query.into(), headers, body, reply: Reply::Status(400) };
    if request.is_valid_for(path) {
        request.reply = lock(state).replies.get(path).copied().unwrap_or(Reply::Status(200));
    }
    let reply = request.reply;
    lock(state).requests.entry(path.to_owned()).or_default().push(request);
    let (status, header) = match reply {
        Reply::Status(status @ 300..=399) => (status, "Location: /redirected\r\n".to_owned()),
        Reply::Status(status) => (status, String::new()),
        Reply::RetryAfter(seconds) => (429, format!("Retry-After: {seconds}\r\n")),
        Reply::Hang => return Ok(reader.read_to_end(&mut Vec::new()).map(drop)?),
    };
    // The body quotes the URL, as many servers' error pages do.
    let length = target.len();
    let response =
        format!("HTTP/1.1 {status} -\r\n{header}Connection: close\r\nContent-Length: {length}\r\n\r\n{target}");
    Ok(stream.write_all(response.as_bytes())?)
}
