//! Streams a container's resource usage to a client (`GET /containers/ID/stats`).

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{StreamExt, future};
use serde::Deserialize;
use skep_engine::docker::parse_json_time;
use skep_engine::docker::stats::Stats;
use skep_engine::host::containers::stats::to_docker_stats;

use crate::Node;
use crate::failure::{Failure, Result};
use crate::json_stream::JsonStreamFormat;
use crate::query::{Flag, Query};
use crate::version::Version;

/// Time between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct StatsParams {
    stream: Option<Flag>,
    #[serde(rename = "one-shot")]
    one_shot: Flag,
}

pub(super) async fn stream_container_stats(
    State(node): State<Node>,
    version: Version,
    Path(id): Path<String>,
    Query(params): Query<StatsParams>,
) -> Result<Response> {
    let is_streaming = params.stream.is_none_or(|stream| stream.0);
    if is_streaming && params.one_shot.0 {
        return Err(Failure::bad_request("cannot have stream=true and one-shot=true"));
    }
    let usage_samples = node.engine.stats(&id, SAMPLE_INTERVAL).await?;
    // The stats stream ends when the container exits.
    let stats_stream = usage_samples.scan(None, |previous_stats: &mut Option<Stats>, sample| {
        let stats = sample.ok().map(|sample| to_docker_stats(sample, previous_stats.as_ref()));
        previous_stats.clone_from(&stats);
        future::ready(stats)
    });
    let count = match (is_streaming, params.one_shot.0) {
        (true, _) => usize::MAX,
        (false, true) => 1,
        (false, false) => 2,
    };
    let mut stats_stream = Box::pin(stats_stream.take(count));
    let response_body = match is_streaming {
        true => Body::from_stream(stats_stream.map(move |stats| Ok::<_, Infallible>(stats_json_line(stats, version)))),
        false => {
            let mut latest_stats = stats_stream.next().await.unwrap_or_default();
            // For a container that is not running, a second sample adds nothing.
            if parse_json_time(&latest_stats.read).is_some() {
                latest_stats = stats_stream.next().await.unwrap_or(latest_stats);
            }
            Body::from(stats_json_line(latest_stats, version))
        }
    };
    Ok(([(header::CONTENT_TYPE, "application/json")], response_body).into_response())
}

fn stats_json_line(stats: Stats, version: Version) -> Bytes {
    let os_type = (version >= Version(52)).then(|| "linux".to_owned());
    JsonStreamFormat::JSON.encode_record(&Stats { os_type, ..stats })
}
