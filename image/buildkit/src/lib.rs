//! `POST /build` with an external BuildKit daemon: it builds the image, which is then loaded locally.
//!
//! skep sends a solve request, and BuildKit calls back over a session for files, credentials, secrets and the export of
//! the result. The message types come from a crate generated from BuildKit's own definitions; the session services are
//! implemented here.

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "tests may call the methods that are disallowed in library code")
)]

mod agents;
mod attributes;
mod directory;
mod export;
mod files;
mod inputs;
mod links;
mod parts;
mod progress;
mod relay;
mod server;
mod services;
mod session;
mod solve;

use std::collections::{BTreeMap, HashMap};
use std::io::Read;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bollard_buildkit_proto::moby::buildkit::v1::control_client::ControlClient;
use bollard_buildkit_proto::moby::buildkit::v1::{SolveRequest, StatusRequest};
use serde_json::{Map, Value};
use skep_builder::{BuildImage, BuildProgress, BuildSecret};
use skep_common::ErrorKind;
use skep_common::blocking::try_blocking;
use skep_common::error::{Error, Result, chain_of};
use skep_common::names::random_id;
use skep_image::{CredentialFiles, ImageId};
use tokio::task::{JoinSet, yield_now};
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;

pub use self::attributes::BuildPlace;
pub use self::export::BuildTarget;
use self::export::ExportReceiver;
use self::inputs::BuildInputs;
pub use self::relay::BuildRelay;
pub use self::server::BuildKit;
use self::session::Session;

/// The maximum message size, the same as in BuildKit's client.
const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// The maximum size of gRPC headers. It is large because an error includes the Dockerfile it refers to, and a file request includes all its
/// patterns.
const HEADER_BYTES_MAX: u32 = 4 << 20;
/// BuildKit requests each file in a message of a few bytes. The window size limits how many can be queued on a
/// connection.
const HTTP2_WINDOW_SIZE: u32 = 1 << 30;
/// How long to wait for remaining progress after a build has ended.
const FINAL_STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// The inputs and outputs of a build besides the Dockerfile and Docker's flags.
pub struct BuildSession {
    /// The input to read for the argument `-`.
    pub input: Box<dyn Read + Send>,
    /// Build secrets, by id.
    pub secrets: BTreeMap<String, BuildSecret>,
    /// The SSH agent sockets that steps may use, by ID.
    pub agents: BTreeMap<String, PathBuf>,
    /// Registry credentials.
    pub credentials: CredentialFiles,
    /// Cache import sources.
    pub cache_from: Vec<BuildPlace>,
    /// Cache export destinations.
    pub cache_to: Vec<BuildPlace>,
    /// The BuildKit exporter for the result.
    pub output: BuildPlace,
    /// The result's destination.
    pub target: BuildTarget,
}

/// The result of a build.
#[derive(Debug, Default)]
pub struct BuildResult {
    /// The image, if it was loaded into the local store.
    pub image: Option<ImageId>,
    /// BuildKit's result metadata, under the keys that Docker's clients write.
    pub details: Map<String, Value>,
}

/// Where a built image is stored.
pub trait ImageLoader: std::fmt::Debug + Send + Sync + 'static {
    /// Loads an image archive under `names`, whatever the archive calls it. Blocks.
    ///
    /// # Errors
    /// The archive is invalid, or cannot be stored.
    fn load_built_image(&self, archive: &mut dyn Read, names: &[skep_image::Reference]) -> Result<Option<ImageId>>;
}

impl BuildKit {
    /// Builds an image with BuildKit and reports progress to `on_progress`. Dropping the future cancels the build.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if BuildKit is unreachable or disconnects, [`ErrorKind::BadArgument`] for a flag that
    /// it does not support; the build fails.
    pub async fn build(
        &self,
        loader: impl ImageLoader,
        request: BuildImage,
        build: BuildSession,
        on_progress: &(dyn Fn(BuildProgress) + Sync),
    ) -> Result<BuildResult> {
        let control_client = ControlClient::new(self.connect().await?).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let BuildSession { input, secrets, agents: ssh_agents, credentials, cache_from, cache_to, output, target } =
            build;
        let (request, inputs) = try_blocking(move || {
            let inputs = BuildInputs::from_request(&request, input)?;
            Ok((request, inputs))
        })
        .await?;
        let solve_request =
            attributes::build_solve_request(&request, inputs.attributes, &output, [&cache_from, &cache_to])?;
        let export_receiver = Arc::new(ExportReceiver::new(
            Arc::new(loader),
            target,
            attributes::parse_exported_image_names(&solve_request.exporter_attrs_deprecated),
        ));
        let session = Session {
            id: random_id(),
            shared: inputs.shared,
            directories: inputs.directories,
            input: inputs.upload,
            secrets,
            agents: ssh_agents,
            credentials,
            export: export_receiver.clone(),
        };
        let solve_request = SolveRequest { r#ref: random_id(), session: session.id.clone(), ..solve_request };
        // Run the session in its own task, because BuildKit drops a session that does not respond, and `on_progress` may be slow.
        let mut session_tasks = JoinSet::new();
        session_tasks.spawn(session.serve_buildkit_calls(control_client.clone()));
        // Cancel safe: neither the build nor its session would finish without the other.
        let solve_result = tokio::select! {
            biased;
            solve_result = run_solve_with_progress(control_client, solve_request, on_progress) => solve_result,
            Some(lost) = session_tasks.join_next() => {
                lost.unwrap_or_else(|_| Err(Status::internal("the BuildKit session failed"))).map(|infallible| match infallible {})
            }
        };
        let response = solve_result.map_err(|failure| {
            on_progress(BuildProgress {
                place: progress::dockerfile_excerpt_for_error(&failure),
                ..BuildProgress::default()
            });
            to_build_error(&failure)
        })?;
        Ok(BuildResult {
            image: export_receiver.loaded_image_id(),
            details: progress::decode_exporter_response(response),
        })
    }
}

/// Runs BuildKit's solve request and reports progress; returns the response of BuildKit's exporter.
async fn run_solve_with_progress(
    mut control: ControlClient<Channel>,
    request: SolveRequest,
    on_progress: &(dyn Fn(BuildProgress) + Sync),
) -> Result<HashMap<String, String>, Status> {
    let mut progress_future = pin!(stream_progress(control.clone(), request.r#ref.clone(), on_progress));
    let mut solve_future = pin!(control.solve(request));
    let mut progress_done = false;
    let solve_result = loop {
        // Cancel safe: both futures are pinned outside the loop and resume where they stopped.
        tokio::select! {
            solve_result = &mut solve_future => break solve_result,
            () = &mut progress_future, if !progress_done => progress_done = true,
        }
    };
    if !progress_done {
        timeout(FINAL_STATUS_TIMEOUT, progress_future).await.ok();
    }
    solve_result.map(|response| response.into_inner().exporter_response)
}

/// Streams progress to `on_progress`. A failure here does not fail the build.
async fn stream_progress(
    mut control: ControlClient<Channel>,
    build_id: String,
    on_progress: &(dyn Fn(BuildProgress) + Sync),
) {
    let Ok(status_updates) = control.status(StatusRequest { r#ref: build_id }).await else { return };
    let mut status_updates = status_updates.into_inner();
    while let Ok(Some(update)) = status_updates.message().await {
        on_progress(progress::to_progress(update));
        // Updates may arrive without pause, so yield to other tasks.
        yield_now().await;
    }
}

fn to_build_error(failure: &Status) -> Error {
    let kind = match failure.code() {
        tonic::Code::Unavailable => ErrorKind::Unavailable,
        _ => ErrorKind::BadArgument,
    };
    // BuildKit's own errors have no source; a transport error is meaningless without its source.
    let reason = std::error::Error::source(failure).map_or_else(|| failure.message().to_owned(), chain_of);
    Error::new(kind, format!("the build failed: {reason}"))
}
