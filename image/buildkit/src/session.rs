//! A BuildKit session: a gRPC stream opened by skep, over which BuildKit calls back the services that a build needs.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::{Future, ready};
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use bollard_buildkit_proto::health::health_server::{self, HealthServer};
use bollard_buildkit_proto::moby::buildkit::secrets::v1::secrets_server::{self, SecretsServer};
use bollard_buildkit_proto::moby::buildkit::v1::BytesMessage;
use bollard_buildkit_proto::moby::buildkit::v1::control_client::ControlClient;
use bollard_buildkit_proto::moby::filesync::v1::auth_server::{self, AuthServer};
use bollard_buildkit_proto::moby::filesync::v1::file_send_server::{self, FileSendServer};
use bollard_buildkit_proto::moby::filesync::v1::file_sync_server::{self, FileSyncServer};
use bollard_buildkit_proto::moby::sshforward::v1::ssh_server::{self, SshServer};
use bollard_buildkit_proto::moby::upload::v1::upload_server::{self, UploadServer};
use futures::{Stream, StreamExt, stream};
use skep_image::CredentialFiles;
use tokio::io::{AsyncRead, DuplexStream, copy, duplex, split};
use tokio_util::io::ReaderStream;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::transport::{Channel, Server};
use tonic::{Extensions, Request, Status};

use super::agents::SshAgents;
use super::directory::Directory;
use super::export::{ExportReceiver, ExportService};
use super::files::FileSyncService;
use super::parts::messages_to_byte_reader;
use super::services::{AuthService, HealthService, SecretService, UploadService};
use super::{HEADER_BYTES_MAX, HTTP2_WINDOW_SIZE, MESSAGE_BYTES_MAX};
use skep_builder::BuildSecret;

/// Buffer size of the tunnel between the services and the gRPC stream.
pub(crate) const TUNNEL_BUFFER_BYTES: usize = 256 << 10;
/// The headers that announce a session: its id, and each method that it offers.
pub(crate) const SESSION_ID_HEADER: &str = "x-docker-expose-session-uuid";
pub(crate) const SESSION_METHOD_HEADER: &str = "x-docker-expose-session-grpc-method";
/// The gRPC methods advertised to BuildKit, which calls no others.
const OFFERED_METHODS: [(&str, &str); 8] = [
    (auth_server::SERVICE_NAME, "Credentials"),
    (file_send_server::SERVICE_NAME, "DiffCopy"),
    (file_sync_server::SERVICE_NAME, "DiffCopy"),
    (secrets_server::SERVICE_NAME, "GetSecret"),
    (ssh_server::SERVICE_NAME, "CheckAgent"),
    (ssh_server::SERVICE_NAME, "ForwardAgent"),
    (upload_server::SERVICE_NAME, "Pull"),
    (health_server::SERVICE_NAME, "Check"),
];

/// The resources that a client offers to its build.
pub(crate) struct Session {
    pub id: String,
    /// BuildKit's shared session key. A session with the same key as an earlier one sends only changed files.
    pub shared: String,
    pub directories: BTreeMap<String, Directory>,
    pub input: Option<Box<dyn Read + Send>>,
    pub secrets: BTreeMap<String, BuildSecret>,
    pub agents: BTreeMap<String, PathBuf>,
    pub credentials: CredentialFiles,
    pub export: Arc<ExportReceiver>,
}

impl Session {
    /// Serves BuildKit until it ends the session.
    ///
    /// # Errors
    /// Always fails eventually, when BuildKit disconnects.
    pub(crate) async fn serve_buildkit_calls(
        self,
        control_client: ControlClient<Channel>,
    ) -> Result<Infallible, Status> {
        let metadata = self.build_session_metadata()?;
        let grpc_services = Server::builder()
            .initial_connection_window_size(HTTP2_WINDOW_SIZE)
            .http2_max_header_list_size(HEADER_BYTES_MAX)
            .add_service(HealthServer::new(HealthService))
            .add_service(AuthServer::new(AuthService(self.credentials)))
            .add_service(SecretsServer::new(SecretService(self.secrets)))
            .add_service(SshServer::new(SshAgents(self.agents)))
            .add_service(UploadServer::new(UploadService(Mutex::new(self.input))))
            .add_service(FileSyncServer::new(FileSyncService(self.directories)))
            .add_service(FileSendServer::new(ExportService(self.export)).max_decoding_message_size(MESSAGE_BYTES_MAX));
        let serve_tunnel = |tunnel| {
            grpc_services.serve_with_incoming(stream::iter([Ok::<_, io::Error>(tunnel)]).chain(stream::pending()))
        };
        open_session(control_client, metadata, serve_tunnel).await
    }

    fn build_session_metadata(&self) -> Result<MetadataMap, Status> {
        let to_metadata_value = |text: &str| {
            let metadata_value = text.parse::<MetadataValue<Ascii>>();
            metadata_value.map_err(|_| Status::internal("invalid session metadata"))
        };
        let mut metadata = MetadataMap::new();
        metadata.insert(SESSION_ID_HEADER, to_metadata_value(&self.id)?);
        metadata.insert("x-docker-expose-session-sharedkey", to_metadata_value(&self.shared)?);
        for (service, method) in OFFERED_METHODS {
            metadata.append(SESSION_METHOD_HEADER, to_metadata_value(&format!("/{service}/{method}"))?);
        }
        Ok(metadata)
    }
}

/// Opens a session, in which BuildKit's calls are tunnelled over a gRPC stream. `serve_tunnel` gets the server end of the
/// tunnel.
///
/// # Errors
/// Always fails eventually: BuildKit disconnected, or `serve_tunnel` ended.
pub(crate) async fn open_session<S: Future>(
    mut control: ControlClient<Channel>,
    session_metadata: MetadataMap,
    serve_tunnel: impl FnOnce(DuplexStream) -> S,
) -> Result<Infallible, Status> {
    let (stream_end, server_end) = duplex(TUNNEL_BUFFER_BYTES);
    let (reader, mut writer) = split(stream_end);
    let request = Request::from_parts(session_metadata, Extensions::default(), to_message_stream(reader));
    let mut incoming_reader = messages_to_byte_reader(control.session(request).await?.into_inner(), |chunk| chunk.data);
    // Cancel safe: once either side has ended, the other is useless.
    tokio::select! {
        _ = serve_tunnel(server_end) => {}
        _ = copy(&mut incoming_reader, &mut writer) => {}
    }
    Err(Status::unavailable("BuildKit has ended the session"))
}

/// Converts a reader to a stream of gRPC messages.
pub(crate) fn to_message_stream(
    source: impl AsyncRead + Send + 'static,
) -> impl Stream<Item = BytesMessage> + Send + 'static {
    let chunks = ReaderStream::with_capacity(source, TUNNEL_BUFFER_BYTES).filter_map(|chunk| ready(chunk.ok()));
    chunks.map(|chunk| BytesMessage { data: chunk.into() })
}
