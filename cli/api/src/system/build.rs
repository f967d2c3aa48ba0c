//! `POST /build`: builds an image from an uploaded context archive, and streams the output.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue};
use axum::response::Response;
use base64::Engine as _;
use base64::alphabet::URL_SAFE;
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig, STANDARD};
use futures::{StreamExt, future, stream};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use skep_engine::docker::json::Lenient;
use skep_engine::docker::progress::Line;
use skep_engine::error::chain_of;
use skep_engine::host::images::{BuildAccess, BuildImage, BuildProgress, CancellationToken};
use skep_engine::{Error, ErrorKind};
use skep_image::{ImageId, PullOptions, Reference};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::Node;
use crate::failure::{Failure, Result};
use crate::query::{Flag, QueryPairs};
use crate::transfer::{self, STALL_TIMEOUT, run_for_request};

/// The error for a BuildKit request to `/build`. Clients before Docker 23 reach BuildKit through this route instead of `/grpc`.
const NO_BUILDKIT: &str = "skep has no BuildKit for this client: set DOCKER_BUILDKIT=0, or build with \
                           docker buildx";
/// Prefixes of a remote context URL. Anything else would name a file on this host.
const REMOTE_CONTEXT_PREFIXES: [&str; 5] = ["http://", "https://", "git://", "git@", "github.com/"];
/// Number of output lines queued for the client. The build blocks when the queue is full.
const OUTPUT_QUEUE_LEN: usize = 64;

pub(super) async fn handle_build_request(
    State(node): State<Node>,
    params: QueryPairs,
    headers: HeaderMap,
    body: Body,
) -> Result<Response> {
    let mut request = parse_build_request(&params)?;
    let header = headers.get("x-registry-config").map(HeaderValue::as_bytes).unwrap_or_default();
    request.logins = Some(registry_config_to_auth_file(header));
    let environment = node.environment.clone();
    let registries = run_for_request(move || PullOptions::for_environment(&environment).map_err(Error::from)).await?;
    let (sender, progress_lines) = mpsc::channel(OUTPUT_QUEUE_LEN);
    let (result_sender, build_request) = (sender.clone(), request.clone());
    let build_future = async move {
        let (cancellation, async_runtime) = (CancellationToken::new(), Handle::current());
        // This future is dropped when the client disconnects.
        let _cancels_on_drop = cancellation.clone().drop_guard();
        let build_result = transfer::read_body_blocking(body, move |input| {
            let (handle, token) = (async_runtime.clone(), cancellation.clone());
            let progress = &|update| {
                let send = |line| transfer::send_blocking(&handle, &sender, Ok(Line::stream(line)), STALL_TIMEOUT);
                if !request.quiet && format_progress(update).into_iter().try_for_each(send).is_err() {
                    token.cancel();
                }
            };
            let (secrets, agents) = Default::default();
            node.engine.build_image(
                &request,
                BuildAccess { input, secrets, agents, registries, progress, cancellation, async_runtime },
            )
        });
        let final_lines: Vec<Result<Line>> = match build_result.await {
            Ok(id) => format_build_success_lines(&build_request, &id).into_iter().map(Ok).collect(),
            Err(failure) => vec![Err(failure)],
        };
        for line in final_lines {
            result_sender.send(line).await.ok();
        }
    };
    // Polling the output stream also drives the build.
    let progress_lines = stream::select(
        ReceiverStream::new(progress_lines),
        stream::once(build_future).filter_map(|()| future::ready(None)),
    );
    Ok(transfer::stream_progress_response(transfer::propagate_first_stream_error(progress_lines).await?))
}

/// Formats progress as Docker's classic builder does.
fn format_progress(update: BuildProgress) -> Vec<String> {
    let steps = update.steps.iter().filter_map(|step| {
        let (position, instruction) = step.name.strip_prefix('[')?.split_once("] ")?;
        let number = position.rsplit(' ').next().filter(|number| number.contains('/'))?;
        match step.completed {
            None => Some(format!("Step {number} : {instruction}\n")),
            Some(_) => step.is_cached.then(|| " ---> Using cache\n".to_owned()),
        }
    });
    let output = update.output.iter().map(|output| String::from_utf8_lossy(&output.text).into_owned());
    steps.chain(output).chain(update.place).collect()
}

/// The final output lines of a successful build, from which clients parse the image ID.
fn format_build_success_lines(request: &BuildImage, id: &ImageId) -> Vec<Line> {
    if request.quiet {
        return vec![Line::stream(format!("{id}\n"))];
    }
    let short_id: String = id.0.hex().chars().take(12).collect();
    let image_id_line = Line { aux: Some(json!({ "ID": id.to_string() })), ..Line::default() };
    let tag_lines =
        request.tags.iter().map(|tag| Line::stream(format!("Successfully tagged {}\n", tag.familiar_reference())));
    [image_id_line, Line::stream(format!("Successfully built {short_id}\n"))].into_iter().chain(tag_lines).collect()
}

/// A ulimit as Docker's client sends it.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Ulimit {
    name: String,
    soft: i64,
    hard: i64,
}

/// Parses the query parameters into a build request.
fn parse_build_request(params: &QueryPairs) -> Result<BuildImage> {
    let get_param = |name: &str| params.of(name).into_iter().next().unwrap_or_default();
    let is_flag_set = |name: &str| Flag::of(&get_param(name)).0;
    if get_param("version") == "2" {
        return Err(Error::new(ErrorKind::NotSupported, NO_BUILDKIT).into());
    }
    for (name, workaround) in
        [("outputs", "save the image afterwards"), ("cgroupparent", "limit the build by its other parameters")]
    {
        if !matches!(get_param(name).as_str(), "" | "null" | "[]") {
            let message = format!("{name} is not supported by skep's builder: {workaround}");
            return Err(Error::new(ErrorKind::NotSupported, message).into());
        }
    }
    let context = get_param("remote");
    if !context.is_empty() && !REMOTE_CONTEXT_PREFIXES.iter().any(|prefix| context.starts_with(prefix)) {
        return Err(Failure::bad_request(format!(
            "remote={context} is not a URL; upload a local context as a tar archive"
        )));
    }
    let tags = params.of("t").into_iter().filter(|tag| !tag.is_empty());
    let tags = tags.map(|tag| tag.parse::<Reference>().map_err(|error| Failure::bad_request(chain_of(&error))));
    Ok(BuildImage {
        context,
        options: to_build_flags(params)?,
        tags: tags.collect::<Result<_>>()?,
        pull: is_flag_set("pull"),
        no_cache: is_flag_set("nocache"),
        squash: is_flag_set("squash"),
        quiet: is_flag_set("q"),
        logins: None,
    })
}

/// Converts Docker's query parameters to command-line build flags.
fn to_build_flags(params: &QueryPairs) -> Result<Vec<(String, String)>> {
    let mut options: Vec<(&str, String)> = Vec::new();
    for (name, option) in [("extrahosts", "add-host"), ("securityopt", "security-opt")] {
        options.extend(params.of(name).into_iter().map(|value| (option, value)));
    }
    // A build argument has no value if it is unset in the client's environment.
    let build_args: BTreeMap<String, Option<String>> = parse_json_param(params, "buildargs")?;
    let assignments = build_args.into_iter().filter_map(|(name, value)| Some(format!("{name}={}", value?)));
    options.extend(assignments.map(|argument| ("build-arg", argument)));
    let labels: BTreeMap<String, String> = parse_json_param(params, "labels")?;
    options.extend(labels.into_iter().map(|(name, value)| ("label", format!("{name}={value}"))));
    let limits: Vec<Ulimit> = parse_json_param(params, "ulimits")?;
    options.extend(limits.into_iter().map(|Ulimit { name, soft, hard }| ("ulimit", format!("{name}={soft}:{hard}"))));
    for (name, option) in [
        ("dockerfile", "file"),
        ("memory", "memory"),
        ("memswap", "memory-swap"),
        ("cpushares", "cpu-shares"),
        ("cpuperiod", "cpu-period"),
        ("cpuquota", "cpu-quota"),
        ("cpusetcpus", "cpuset-cpus"),
        ("cpusetmems", "cpuset-mems"),
        ("networkmode", "network"),
        ("shmsize", "shm-size"),
        ("isolation", "isolation"),
        ("platform", "platform"),
        ("target", "target"),
    ] {
        let value = params.of(name).into_iter().next();
        // For a cpuset, `0` is a real value: the first CPU.
        let is_set = |value: &String| match value.as_str() {
            "" | "default" => false,
            "0" => name.starts_with("cpuset"),
            _ => true,
        };
        options.extend(value.filter(is_set).map(|value| (option, value)));
    }
    Ok(options.into_iter().map(|(option, value)| (option.to_owned(), value)).collect())
}

/// Parses a JSON query parameter. Missing or empty yields the default.
fn parse_json_param<T: DeserializeOwned + Default>(params: &QueryPairs, name: &str) -> Result<T> {
    let text = params.of(name).into_iter().next().filter(|text| !text.is_empty());
    let parsed_param =
        text.map(|text| serde_json::from_str(&text).and_then(|value| T::deserialize(Lenient(value)))).transpose();
    let parsed_param = parsed_param.map_err(|error| Failure::bad_request(format!("error reading {name}: {error}")))?;
    Ok(parsed_param.unwrap_or_default())
}

/// A client's login for a registry.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Login {
    username: String,
    password: String,
    auth: String,
    identitytoken: String,
}

/// Converts the `X-Registry-Config` header to the format of an auth file. As in Docker, an invalid header means no
/// credentials.
fn registry_config_to_auth_file(header: &[u8]) -> String {
    let config = GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    let text = GeneralPurpose::new(&URL_SAFE, config).decode(header).unwrap_or_default();
    let logins: BTreeMap<String, Login> = serde_json::from_slice(&text).unwrap_or_default();
    let to_auth_entry = |login: Login| {
        let auth = match login.auth.is_empty() {
            true => STANDARD.encode(format!("{}:{}", login.username, login.password)),
            false => login.auth,
        };
        match login.identitytoken.is_empty() {
            true => json!({ "auth": auth }),
            false => json!({ "auth": auth, "identitytoken": login.identitytoken }),
        }
    };
    let auth_entries: BTreeMap<String, _> =
        logins.into_iter().map(|(registry, login)| (registry, to_auth_entry(login))).collect();
    json!({ "auths": auth_entries }).to_string()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use axum::extract::{FromRequestParts, Request};
    use skep_engine::host::images::BuildStep;

    use super::*;

    async fn read(query: &str) -> Result<BuildImage> {
        let request = Request::builder().uri(format!("/build?{query}")).body(Body::empty()).unwrap();
        let (mut parts, _) = request.into_parts();
        parse_build_request(&QueryPairs::from_request_parts(&mut parts, &()).await?)
    }

    #[tokio::test]
    async fn build_query_parameters_convert_to_cli_flags() {
        // The query that Docker's client sends. `cachefrom` is ignored: it does not affect the image.
        let query = "buildargs=%7B%22A%22%3A%221%22%2C%22B%22%3Anull%7D&cachefrom=%5B%22app%22%5D&cgroupparent=&cpuperiod=0&\
                     cpusetcpus=0&dockerfile=a%2FDockerfile&labels=%7B%22x%22%3A%22y%22%7D&memory=0&networkmode=default&\
                     rm=1&shmsize=0&t=team%2Fapp%3A1&t=app&target=&version=1&\
                     ulimits=%5B%7B%22Name%22%3A%22nofile%22%2C%22Soft%22%3A1%2C%22Hard%22%3A2%7D%5D&nocache=1";
        let request = read(query).await.unwrap();
        let options: Vec<String> = request.options.iter().map(|(name, value)| format!("{name} {value}")).collect();
        assert_eq!(options, ["build-arg A=1", "label x=y", "ulimit nofile=1:2", "file a/Dockerfile", "cpuset-cpus 0"]);
        let tags: Vec<String> = request.tags.iter().map(|tag| tag.familiar_reference()).collect();
        assert_eq!(tags, ["team/app:1", "app:latest"]);
        assert!(request.no_cache && !request.pull && request.context.is_empty());
        assert!(read("ulimits=null&labels=null").await.unwrap().options.is_empty());
    }

    #[tokio::test]
    async fn unsupported_or_invalid_build_parameters_are_rejected() {
        for (query, expected) in [
            ("version=2", "skep has no BuildKit"),
            ("remote=%2Fetc", "remote=/etc is not a URL"),
            ("outputs=%5B%7B%7D%5D", "outputs is not supported"),
            ("labels=x", "error reading labels"),
            ("t=A%20b", "invalid reference"),
        ] {
            let refused = read(query).await.unwrap_err();
            assert!(refused.message().contains(expected), "{query}: {}", refused.message());
        }
    }

    #[test]
    fn build_registry_config_header_converts_to_auth_file() {
        let header = GeneralPurpose::new(&URL_SAFE, GeneralPurposeConfig::new())
            .encode(r#"{"r.example":{"username":"a","password":"b","serveraddress":"r.example"}}"#);
        assert_eq!(registry_config_to_auth_file(header.as_bytes()), r#"{"auths":{"r.example":{"auth":"YTpi"}}}"#);
        assert_eq!(registry_config_to_auth_file(b"?"), r#"{"auths":{}}"#);
    }

    #[test]
    fn build_progress_has_the_lines_of_the_classic_builder() {
        let started = BuildStep { name: "[base 2/3] RUN a[0] b".to_owned(), ..BuildStep::default() };
        let ended = BuildStep { completed: Some(Default::default()), is_cached: true, ..started.clone() };
        let internal = BuildStep { name: "[internal] load a/b".to_owned(), ..BuildStep::default() };
        let update = BuildProgress { steps: vec![internal, started, ended], ..BuildProgress::default() };
        assert_eq!(format_progress(update), ["Step 2/3 : RUN a[0] b\n", " ---> Using cache\n"]);
    }
}
