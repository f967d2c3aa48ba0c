//! The session's `FileSync` service: sends BuildKit the listing of a directory, then the contents of the files it
//! requests.

use std::collections::BTreeMap;
use std::future::pending;

use bollard_buildkit_proto::fsutil::types::packet::PacketType;
use bollard_buildkit_proto::fsutil::types::{Packet, Stat};
use bollard_buildkit_proto::moby::filesync::v1::file_sync_server::FileSync;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use percent_encoding::percent_decode_str;
use skep_builder::patterns::{FileFilter, Patterns};
use skep_common::blocking::try_blocking;
use skep_common::error::{Error, Result};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use super::directory::{Directory, is_regular_file};
use super::links::resolve_follow_paths;
use super::parts::{create_response_stream, read_in_chunks, to_grpc_status};

/// The directories that a build may read, by name.
#[derive(Debug)]
pub(crate) struct FileSyncService(pub BTreeMap<String, Directory>);

#[tonic::async_trait]
impl FileSync for FileSyncService {
    type DiffCopyStream = BoxStream<'static, Result<Packet, Status>>;
    type TarStreamStream = BoxStream<'static, Result<Packet, Status>>;

    async fn diff_copy(&self, request: Request<Streaming<Packet>>) -> Result<Response<Self::DiffCopyStream>, Status> {
        let params = SyncParams::from_metadata(request.metadata());
        let Some(directory) = self.0.get(&params.directory).cloned() else {
            return Err(Status::not_found(format!("the build has no directory {:?}", params.directory)));
        };
        let requests = request.into_inner();
        Ok(Response::new(create_response_stream(|sender| async move {
            let directory_to_list = directory.clone();
            let context_files =
                try_blocking(move || directory_to_list.list_matching_files(&params.to_filter(&directory_to_list)?))
                    .await
                    .map_err(|error| to_grpc_status(&error))?;
            // Size the channel so that it can hold one BuildKit content request for every listed file, plus the end-of-transfer message.
            let (request_tx, request_rx) = mpsc::channel(context_files.len() + 1);
            // Cancel safe: when either the request reader or the file sender has ended, the other has nothing left to do.
            tokio::select! {
                result = serve_files(directory, context_files, request_rx, sender) => result,
                error = receive_file_requests(requests, request_tx) => Err(error),
            }
        })))
    }

    async fn tar_stream(
        &self,
        _request: Request<Streaming<Packet>>,
    ) -> Result<Response<Self::TarStreamStream>, Status> {
        Err(Status::unimplemented("tar streaming is not supported: request files individually with DiffCopy"))
    }
}

/// Reads requests as they arrive, so that few queue up in the connection. Each is a file index, or `None` for the end.
async fn receive_file_requests(
    mut requests: impl Stream<Item = Result<Packet, Status>> + Unpin,
    request_tx: mpsc::Sender<Option<u32>>,
) -> Status {
    while let Some(request) = requests.next().await {
        let packet = match request {
            Ok(packet) => packet,
            Err(grpc_error) => return grpc_error,
        };
        let file_id = match packet.r#type() {
            PacketType::PacketReq => Some(packet.id),
            PacketType::PacketFin => None,
            PacketType::PacketErr => return Status::aborted(String::from_utf8_lossy(&packet.data)),
            PacketType::PacketStat | PacketType::PacketData => continue,
        };
        if let Err(TrySendError::Full(_)) = request_tx.try_send(file_id) {
            return Status::resource_exhausted("BuildKit requested more files than the build context has");
        }
    }
    drop(request_tx);
    pending().await
}

/// Sends the listing, then each requested file, until BuildKit has finished.
async fn serve_files(
    directory: Directory,
    files: Vec<Stat>,
    mut requests: mpsc::Receiver<Option<u32>>,
    sender: mpsc::Sender<Packet>,
) -> Result<(), Status> {
    for file in &files {
        send_packet(&sender, PacketType::PacketStat, Some(file.clone())).await?;
    }
    send_packet(&sender, PacketType::PacketStat, None).await?;
    while let Some(file_id) = requests.recv().await {
        let Some(id) = file_id else { return send_packet(&sender, PacketType::PacketFin, None).await };
        let file = usize::try_from(id).ok().and_then(|index| files.get(index)).filter(|file| is_regular_file(file));
        let name = file
            .ok_or_else(|| {
                Status::invalid_argument(
                    "the requested file ID is not a regular file in the \
                         build context listing",
                )
            })?
            .path
            .clone();
        let (directory, sender) = (directory.clone(), sender.clone());
        let send_result = try_blocking(move || send_file(&directory, &name, id, &sender)).await;
        send_result.map_err(|error| to_grpc_status(&error))?;
    }
    Ok(())
}

async fn send_packet(sender: &mpsc::Sender<Packet>, kind: PacketType, stat: Option<Stat>) -> Result<(), Status> {
    let packet = Packet { r#type: kind.into(), stat, ..Packet::default() };
    sender.send(packet).await.map_err(|_| Status::cancelled("BuildKit closed the stream"))
}

/// Sends a file's content, then an empty packet as the end marker.
fn send_file(directory: &Directory, name: &str, id: u32, sender: &mpsc::Sender<Packet>) -> Result<()> {
    let data_packet = |data| Packet { r#type: PacketType::PacketData.into(), id, data, ..Packet::default() };
    let send_result = read_in_chunks(directory.open(name)?, |data| sender.blocking_send(data_packet(data)).is_ok());
    send_result.map_err(Error::file("read", name.as_ref()))?;
    // If the receiver is gone, the end marker is not needed.
    sender.blocking_send(data_packet(Vec::new())).ok();
    Ok(())
}

/// The parameters in a request's metadata.
#[derive(Debug, PartialEq, Eq)]
struct SyncParams {
    directory: String,
    include: Vec<String>,
    left_out: Vec<String>,
    /// Paths to send together with their symlink targets.
    followed: Vec<String>,
}

impl SyncParams {
    fn from_metadata(metadata: &MetadataMap) -> Self {
        let header_values = |header_name: &str| {
            let is_encoded = metadata.contains_key(format!("{header_name}-encoded"));
            let values = metadata.get_all(header_name).iter().filter_map(|value| value.to_str().ok());
            let decode_value = |value: &str| match is_encoded {
                true => percent_decode_str(&value.replace('+', " ")).decode_utf8_lossy().into_owned(),
                false => value.to_owned(),
            };
            values.map(decode_value).collect::<Vec<_>>()
        };
        Self {
            directory: header_values("dir-name").into_iter().next().unwrap_or_default(),
            include: header_values("include-patterns"),
            left_out: header_values("exclude-patterns"),
            followed: header_values("followpaths"),
        }
    }

    fn to_filter(&self, directory: &Directory) -> Result<FileFilter> {
        let parse_patterns = |patterns: &[String]| {
            let pattern_error = |error| Error::bad_argument(format!("invalid file pattern: {error}"));
            Patterns::parse(patterns).map_err(pattern_error)
        };
        let mut include_patterns = self.include.clone();
        if let Directory::Here(root) = directory {
            include_patterns.extend(resolve_follow_paths(root, &self.followed).into_iter().flatten());
        }
        let include_patterns = (!include_patterns.is_empty()).then(|| parse_patterns(&include_patterns)).transpose()?;
        Ok(FileFilter { include: include_patterns, left_out: parse_patterns(&self.left_out)? })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use futures::stream;
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn file_sync_serves_only_listed_regular_files() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("a"), "four").unwrap();
        symlink("/etc/passwd", directory.path().join("b")).unwrap();
        let context = Directory::Here(directory.path().to_owned());
        for (id, is_sent) in [(0, true), (1, false), (2, false)] {
            let files = context.list_matching_files(&FileFilter::default()).unwrap();
            let (request_tx, request_rx) = mpsc::channel(2);
            let (sender, _receiver) = mpsc::channel(8);
            request_tx.try_send(Some(id)).unwrap();
            request_tx.try_send(None).unwrap();
            assert_eq!(serve_files(context.clone(), files, request_rx, sender).await.is_ok(), is_sent, "{id}");
        }
        assert!(context.open("a").is_ok() && context.open("b").is_err());
    }

    #[tokio::test]
    async fn file_sync_rejects_more_requests_than_files() {
        let (request_tx, _request_rx) = mpsc::channel(1);
        let request = Packet { r#type: PacketType::PacketReq.into(), ..Packet::default() };
        let requests = stream::iter([Ok(request.clone()), Ok(request)]);
        assert_eq!(receive_file_requests(requests, request_tx).await.code(), Code::ResourceExhausted);
    }

    #[test]
    fn file_sync_params_are_parsed_from_grpc_metadata() {
        let mut metadata = MetadataMap::new();
        for (key, value) in [
            ("dir-name", "context"),
            ("exclude-patterns", "*.log"),
            ("exclude-patterns", "a b"),
            ("followpaths", "%C3%BC+x"),
            ("followpaths-encoded", "1"),
        ] {
            metadata.append(key, value.parse().unwrap());
        }
        let params = SyncParams::from_metadata(&metadata);
        assert_eq!((params.directory.as_str(), params.include.len()), ("context", 0));
        assert_eq!(
            (params.left_out.as_slice(), params.followed.as_slice()),
            (["*.log".to_owned(), "a b".to_owned()].as_slice(), ["ü x".to_owned()].as_slice())
        );
        let in_memory = Directory::Made(BTreeMap::from([("Dockerfile".to_owned(), b"FROM scratch".to_vec())]));
        let found = in_memory.list_matching_files(&params.to_filter(&in_memory).unwrap()).unwrap();
        assert_eq!((found[0].path.as_str(), found[0].size), ("Dockerfile", 12));
    }
}
