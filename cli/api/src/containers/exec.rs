//! Handlers for `/containers/ID/exec` and `/exec`: create, start, resize and inspect an exec instance.

use std::sync::Arc;
use std::{future, io};

use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use serde_json::{Value, json};
use skep_engine::Error;
use skep_engine::docker::exec::{ExecInspect, ExecRequest, StartRequest};
use skep_engine::error::chain_of;
use skep_engine::host::streams::DetachKeys;
use skep_runtime::Output;
use tokio_stream::wrappers::ReceiverStream;

use super::execs::{Execs, StartedExec};
use super::lifecycle::ResizeParams;
use super::session::{StdinEofAction, StdinForwarder, frame_output, parse_detach_keys};
use crate::Node;
use crate::failure::Result;
use crate::frames::{Channel, Framing};
use crate::hijack::{ClientReader, Hijack};
use crate::query::{Body, OptionalBody, Query};
use crate::transfer::{ActivityGuard, run_for_request};
use crate::version::Version;

/// `POST /containers/ID/exec`
pub(super) async fn create_exec(
    State(node): State<Node>,
    Extension(exec_registry): Extension<Execs>,
    Path(id): Path<String>,
    Body(request): Body<ExecRequest>,
) -> Result<(StatusCode, Json<Value>)> {
    parse_detach_keys(&request.detach_keys)?;
    let (request, container, options) = run_for_request(move || {
        let (container, options) = node.engine.prepare_exec(&id, &request)?;
        Ok::<_, Error>((request, container, options))
    })
    .await?;
    Ok((StatusCode::CREATED, Json(json!({ "Id": exec_registry.register_exec(container, request, options)? }))))
}

/// `POST /exec/ID/start`. Unless the exec is detached, the connection is hijacked first, so a process that cannot run or was already
/// started is reported over the hijacked connection.
pub(super) async fn start_exec(
    State(node): State<Node>,
    Extension(exec_registry): Extension<Execs>,
    version: Version,
    Path(id): Path<String>,
    request: Request,
) -> Result<Response> {
    let (hijack, OptionalBody(start_request)) = Hijack::read_request::<OptionalBody<StartRequest>>(request).await?;
    let exec = exec_registry.find_exec(&id)?;
    let (engine, container) = (node.engine.clone(), exec.container.clone());
    run_for_request(move || engine.check_ready_for_exec(&container)).await?;
    // Create the guard in the request's task, because it needs the task-local activity counter.
    let activity_guard = ActivityGuard::for_exec();
    let size = start_request.console_size.filter(|_| start_request.tty).map(|[rows, columns]| (rows, columns));
    if start_request.detach {
        return match exec_registry.start_exec(node.engine, exec, size, activity_guard)?.input.await {
            Ok(Err(error)) => Err(error.into()),
            Ok(Ok(_)) | Err(_) => Ok(StatusCode::OK.into_response()),
        };
    }
    let output_framing = Framing::for_terminal(start_request.tty);
    let run_session = move |reader| {
        let started_exec = exec_registry.start_exec(node.engine, Arc::clone(&exec), size, activity_guard);
        stream_exec_output(started_exec, &exec.request, reader, output_framing)
    };
    Ok(hijack.respond_and_run_session(output_framing.content_type(version), run_session))
}

/// Streams the process's output until it exits or the client detaches, or the error if it did not start.
fn stream_exec_output(
    started_exec: Result<StartedExec>,
    request: &ExecRequest,
    reader: ClientReader,
    framing: Framing,
) -> impl Stream<Item = io::Result<Bytes>> + Send + use<> {
    let (stdout, stderr) = (request.attach_stdout, request.attach_stderr);
    // The detach keys were validated when the exec instance was created.
    let detach_keys = parse_detach_keys(&request.detach_keys).unwrap_or_default();
    let detach_keys = request.tty.then(|| DetachKeys::new(detach_keys.as_deref()));
    let stdin_forwarder = StdinForwarder {
        typed: reader,
        keys: detach_keys,
        silence: StdinEofAction::from_flags(request.attach_stdin, !request.tty),
    };
    let error_frame =
        move |message: &str| Ok(framing.encode_frame(Channel::Stdout, format!("{message}\r\n").as_bytes()));
    let output_stream_future = async move {
        let StartedExec { input, outputs } = match started_exec {
            Ok(started_exec) => started_exec,
            Err(failure) => return stream::iter([error_frame(failure.message())]).left_stream(),
        };
        let input = match input.await {
            Ok(Ok(input)) => input,
            Ok(Err(error)) => return stream::iter([error_frame(&chain_of(&error))]).left_stream(),
            Err(_) => {
                return stream::iter([error_frame(
                    "the exec process did not start: the server task supervising it \
                         ended unexpectedly",
                )])
                .left_stream();
            }
        };
        let wait_for_detach = async move { stdin_forwarder.forward_until_detach(&input).await };
        let frames = ReceiverStream::new(outputs).filter_map(move |output| {
            let is_stream_attached = if matches!(output, Output::Stderr(_)) { stderr } else { stdout };
            future::ready(
                Some(output).filter(|_| is_stream_attached).and_then(|output| frame_output(Ok(output), framing)),
            )
        });
        frames.take_until(wait_for_detach).right_stream()
    };
    stream::once(output_stream_future).flatten()
}

/// `POST /exec/ID/resize`
pub(super) async fn resize_exec_terminal(
    State(node): State<Node>,
    Extension(exec_registry): Extension<Execs>,
    Path(id): Path<String>,
    Query(size): Query<ResizeParams>,
) -> Result<StatusCode> {
    let (rows, columns) = size.parse_terminal_size()?;
    let exec = exec_registry.find_exec(&id)?;
    let container = exec.container.clone();
    run_for_request(move || node.engine.check_ready_for_exec(&container)).await?;
    exec.resize_terminal(rows, columns).await;
    Ok(StatusCode::OK)
}

/// `GET /exec/ID/json`
pub(super) async fn inspect_exec(
    Extension(exec_registry): Extension<Execs>,
    Path(id): Path<String>,
) -> Result<Json<ExecInspect>> {
    Ok(Json(exec_registry.find_exec(&id)?.to_inspect_response()))
}
