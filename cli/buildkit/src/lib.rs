//! `POST /build` for a BuildKit that listens somewhere: it builds, and the image comes here.
//!
//! It is asked to solve a Dockerfile, and asks back for what it needs: files, credentials, secrets, a place for the result.
//! Its messages come from a crate that has them from BuildKit's own files; what answers them is here.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests are programs"))]

mod agents;
mod attributes;
mod bases;
mod directory;
mod export;
mod files;
mod inputs;
mod links;
mod parts;
mod patterns;
mod progress;
mod relay;
mod request;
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
use skep_common::names::random_id;
use skep_image::{CredentialFiles, ImageId};
use tokio::task::{JoinSet, yield_now};
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;

pub use self::attributes::BuildPlace;
pub use self::export::BuildTarget;
use self::export::Export;
use self::inputs::Inputs;
pub use self::progress::{BuildNews, BuildStep, StepCount, StepOutput};
pub use self::relay::BuildRelay;
pub use self::request::BuildImage;
pub use self::server::BuildKit;
pub use self::services::BuildSecret;
use self::session::Session;
use skep_base::blocking::aside;
use skep_base::error::{Error, Result, chain_of};
use skep_common::ErrorKind;

/// As BuildKit's own client has it.
const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// An error comes with the Dockerfile that it is about, and a question for files with every pattern of theirs.
const HEADER_BYTES_MAX: u32 = 4 << 20;
/// BuildKit asks for each file in a message of a few bytes. How many of those may wait in a connection goes by its window.
const WINDOW: u32 = 1 << 30;
/// What may still be told of a build that is over.
const LAST_WORDS: Duration = Duration::from_secs(3);

/// What a build has beside what a Dockerfile and docker's flags say.
pub struct BuildSession {
    /// What `-` stands for.
    pub input: Box<dyn Read + Send>,
    /// What steps may know, by the names that they have for it.
    pub secrets: BTreeMap<String, BuildSecret>,
    /// The sockets of the ssh agents that steps may use, likewise.
    pub agents: BTreeMap<String, PathBuf>,
    /// With which registries are asked.
    pub credentials: CredentialFiles,
    /// Where others keep what they have built.
    pub cache_from: Vec<BuildPlace>,
    /// Where to keep it for others.
    pub cache_to: Vec<BuildPlace>,
    /// As what the result leaves BuildKit.
    pub output: BuildPlace,
    /// Where it goes.
    pub target: BuildTarget,
}

/// What a build has made.
#[derive(Debug, Default)]
pub struct BuildResult {
    /// The image, where it came to this machine's.
    pub image: Option<ImageId>,
    /// What BuildKit says of it, by the names that docker's clients write down.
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
    /// Has BuildKit build an image; `told` hears of every step. Dropped, the build is cancelled.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if BuildKit cannot be reached or is lost, [`ErrorKind::BadArgument`] for a flag that it does
    /// not have, and that the build failed.
    pub async fn build(
        &self,
        loader: impl ImageLoader,
        request: BuildImage,
        build: BuildSession,
        told: &(dyn Fn(BuildNews) + Sync),
    ) -> Result<BuildResult> {
        let control = ControlClient::new(self.connect().await?).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let BuildSession { input, secrets, agents, credentials, cache_from, cache_to, output, target } = build;
        let (request, inputs) = aside(move || {
            let inputs = Inputs::of(&request, input)?;
            Ok((request, inputs))
        })
        .await?;
        let question = attributes::question(&request, inputs.attributes, &output, [&cache_from, &cache_to])?;
        let export =
            Arc::new(Export::new(Arc::new(loader), target, attributes::names(&question.exporter_attrs_deprecated)));
        let session = Session {
            id: random_id(),
            shared: inputs.shared,
            directories: inputs.directories,
            input: inputs.upload,
            secrets,
            agents,
            credentials,
            export: export.clone(),
        };
        let question = SolveRequest { r#ref: random_id(), session: session.id.clone(), ..question };
        // In a task of its own: BuildKit gives up who does not answer, and `told` may take its time.
        let mut serving = JoinSet::new();
        serving.spawn(session.serve(control.clone()));
        // Cancel safe: without its session a build has no end, and without the build a session has none.
        let done = tokio::select! {
            biased;
            done = solve(control, question, told) => done,
            Some(lost) = serving.join_next() => {
                lost.unwrap_or_else(|_| Err(Status::internal("the session broke"))).map(|never| match never {})
            }
        };
        let answer = done.map_err(|failure| {
            told(BuildNews { place: progress::place(&failure), ..BuildNews::default() });
            explain(&failure)
        })?;
        Ok(BuildResult { image: export.image(), details: progress::details(answer) })
    }
}

/// Has BuildKit build, and tells of it; returns what that says of the result.
async fn solve(
    mut control: ControlClient<Channel>,
    question: SolveRequest,
    told: &(dyn Fn(BuildNews) + Sync),
) -> Result<HashMap<String, String>, Status> {
    let mut following = pin!(follow(control.clone(), question.r#ref.clone(), told));
    let mut solving = pin!(control.solve(question));
    let mut is_told = false;
    let solved = loop {
        // Cancel safe: both go on where they were.
        tokio::select! {
            solved = &mut solving => break solved,
            () = &mut following, if !is_told => is_told = true,
        }
    };
    if !is_told {
        timeout(LAST_WORDS, following).await.ok();
    }
    solved.map(|answer| answer.into_inner().exporter_response)
}

/// A build is none the worse for nobody hearing of it.
async fn follow(mut control: ControlClient<Channel>, build: String, told: &(dyn Fn(BuildNews) + Sync)) {
    let Ok(news) = control.status(StatusRequest { r#ref: build }).await else { return };
    let mut news = news.into_inner();
    while let Ok(Some(heard)) = news.message().await {
        told(BuildNews::read(heard));
        // There may always be more, and others want their turn.
        yield_now().await;
    }
}

fn explain(failure: &Status) -> Error {
    let kind = match failure.code() {
        tonic::Code::Unavailable => ErrorKind::Unavailable,
        _ => ErrorKind::BadArgument,
    };
    // What BuildKit says has no cause here; what the connection says is nothing without.
    let reason = std::error::Error::source(failure).map_or_else(|| failure.message().to_owned(), chain_of);
    Error::new(kind, format!("the build failed: {reason}"))
}
