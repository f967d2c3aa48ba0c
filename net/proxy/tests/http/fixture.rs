//! A proxy, tasks that echo their requests, and a client that sends raw text.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use skep_proxy::{Limits, Options, Proxy, Scheme, Update};
use skep_routes::config::{Backends, Entry, ServiceRoutes, Settings, Task};
use skep_routes::{HostMatch, Matcher, Middleware, PathMatch, Route, Schemes, Target};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

pub(crate) const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
pub(crate) const GET: &str = "GET / HTTP/1.1\r\nHost: a.test\r\n\r\n";
pub(crate) const UPGRADE: &str = "GET / HTTP/1.1\r\nHost: a.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
pub(crate) const SWITCHING: &str =
    "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";

#[derive(Clone, Default)]
pub(crate) struct Log(pub Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        Write::write(&mut *self.0.lock().unwrap(), data)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) struct Fixture {
    pub proxy: Proxy,
    pub http: SocketAddr,
    pub https: SocketAddr,
    pub log: Log,
    pub serving: JoinHandle<io::Result<()>>,
}

pub(crate) fn settings() -> Settings {
    Settings { http_port: 80, https_port: 443, access_log: true, ..Settings::default() }
}

/// A route to the service `web`.
pub(crate) fn route(name: &str, middlewares: impl Into<Vec<Middleware>>) -> Route {
    let (host, path) = name.split_at(name.find('/').unwrap_or(name.len()));
    let host = match host.strip_prefix("*.") {
        Some(domain) => HostMatch::Wildcard(domain.into()),
        None if host == "*" => HostMatch::Any,
        None => HostMatch::Exact(host.into()),
    };
    let path = if path.is_empty() { PathMatch::Any } else { PathMatch::Segments(path.into()) };
    let matcher = Matcher { host, path, schemes: Schemes::Both, ..Matcher::default() };
    Route { matcher, target: target("web"), middlewares: middlewares.into(), ..Route::default() }
}

pub(crate) fn target(service: &str) -> Option<Target> {
    Some(Target { service_id: service.into(), port: 80, ..Target::default() })
}

impl Fixture {
    /// The service `web` has one task, which echoes.
    pub(crate) async fn new(routes: impl Into<Vec<Route>>) -> Self {
        Self::with_limits(routes, Limits { task_wait: Duration::ZERO, ..Limits::default() }).await
    }

    pub(crate) async fn with_limits(routes: impl Into<Vec<Route>>, limits: Limits) -> Self {
        let (log, socket) =
            (Log::default(), Box::new(|domain| socket2::Socket::new(domain, socket2::Type::STREAM, None)));
        let proxy = Proxy::new(Options {
            access_log: Box::new(log.clone()),
            host_socket: socket.clone(),
            task_socket: socket,
            limits,
        })
        .unwrap();
        let listeners =
            [Scheme::Http, Scheme::Https].map(|scheme| (scheme, std::net::TcpListener::bind("127.0.0.1:0").unwrap()));
        let [http, https] = listeners.each_ref().map(|(_, listener)| listener.local_addr().unwrap());
        let server = proxy.clone();
        let fixture = Self {
            proxy,
            http,
            https,
            log,
            serving: tokio::spawn(async move { server.serve(listeners.into()).await }),
        };
        fixture.put(Entry::Settings(settings()));
        fixture.set_routes(routes);
        fixture.set_tasks("web", &[echo("one").await]);
        fixture
    }

    pub(crate) fn put(&self, entry: Entry) {
        assert_eq!(self.proxy.apply(Update { put: vec![entry.into()], ..Update::default() }), [""; 0]);
    }

    pub(crate) fn set_routes(&self, routes: impl Into<Vec<Route>>) {
        self.put(Entry::Routes(ServiceRoutes {
            service_id: "web".into(),
            service_name: "web".into(),
            routes: routes.into(),
        }));
    }

    pub(crate) fn set_tasks(&self, service: &str, addresses: &[SocketAddr]) {
        let tasks = addresses.iter().map(|address| Task { id: address.to_string(), address: *address }).collect();
        self.put(Entry::Backends(Backends { service_id: service.into(), port: 80, tasks }));
    }

    /// Makes the caller the service's only task.
    pub(crate) async fn become_task(&self, service: &str) -> TcpListener {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.set_tasks(service, &[listener.local_addr().unwrap()]);
        listener
    }

    pub(crate) async fn open(&self, text: impl AsRef<[u8]>) -> TcpStream {
        let mut stream = TcpStream::connect(self.http).await.unwrap();
        write(&mut stream, text).await;
        stream
    }

    /// Everything that the proxy sends until it closes the connection.
    pub(crate) async fn send(&self, text: impl AsRef<[u8]>) -> String {
        read_to_end(&mut self.open(text).await).await
    }

    /// `url` has no scheme. Each of `headers` ends with CRLF.
    pub(crate) async fn get(&self, url: &str, headers: &str) -> String {
        let (host, path) = url.split_once('/').unwrap_or((url, ""));
        self.send(format!("GET /{path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{headers}\r\n")).await
    }
}

/// A task that answers with its name, and the request's head and body. Header names are in lower case there.
pub(crate) async fn echo(name: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let service = hyper::service::service_fn(move |request: Request<Incoming>| async move {
        let (head, body) = request.into_parts();
        let headers: String =
            head.headers.iter().map(|(name, value)| format!("{name}={}\n", value.to_str().unwrap())).collect();
        let body = body.collect().await?.to_bytes();
        let text = format!(
            "task {name}\n{} {} {:?}\n{headers}\n{}",
            head.method,
            head.uri,
            head.version,
            String::from_utf8_lossy(&body)
        );
        hyper::Result::Ok(
            Response::builder().header("content-type", "text/plain").body(Full::new(Bytes::from(text))).unwrap(),
        )
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
            tokio::spawn(builder.serve_connection(TokioIo::new(stream), service).into_owned());
        }
    });
    address
}

/// Fails instead of hanging.
pub(crate) async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(skep_test_support::slow(Duration::from_secs(60)), future).await.expect("timed out")
}

/// The proxy's next connection, and the head of its first request.
pub(crate) async fn accept(listener: &TcpListener) -> (TcpStream, String) {
    let mut stream = soon(listener.accept()).await.unwrap().0;
    let head = read_head(&mut stream).await;
    (stream, head)
}

pub(crate) async fn write(stream: &mut TcpStream, text: impl AsRef<[u8]>) {
    soon(stream.write_all(text.as_ref())).await.unwrap();
}

pub(crate) async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> String {
    read_until(stream, "\r\n\r\n").await
}

pub(crate) async fn read_until(stream: &mut (impl AsyncRead + Unpin), end: &str) -> String {
    let mut text = String::new();
    while !text.ends_with(end) {
        text.push(soon(stream.read_u8()).await.unwrap_or_else(|error| panic!("{error} after {text:?}")).into());
    }
    text
}

pub(crate) async fn read_to_end(stream: &mut TcpStream) -> String {
    let mut bytes = Vec::new();
    soon(stream.read_to_end(&mut bytes)).await.unwrap();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The text has each of the parts, and none of those that start with `!`.
#[track_caller]
pub(crate) fn check(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(
            part.strip_prefix('!').map_or(text.contains(part), |part| !text.contains(part)),
            "{part:?} in:\n{text}"
        );
    }
}
