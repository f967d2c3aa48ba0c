//! SSH agent forwarding for BuildKit builds (`--ssh`). A step may list keys and sign, but not modify the agent.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use bollard_buildkit_proto::moby::sshforward::v1::ssh_server::Ssh;
use bollard_buildkit_proto::moby::sshforward::v1::{BytesMessage, CheckAgentRequest, CheckAgentResponse};
use futures::stream::BoxStream;
use skep_builder::{AGENT_MESSAGE_BYTES_MAX, agent_refusal};
use skep_common::error::{Error, Result};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tonic::{Request, Response, Status, Streaming};

use super::parts::{create_response_stream, messages_to_byte_reader, to_grpc_status};

/// The ID of the SSH agent to use when a `RUN --mount=type=ssh` instruction specifies no `id`.
const DEFAULT_AGENT_ID: &str = "default";
/// The metadata key that names the SSH agent for a connection.
const AGENT_ID_HEADER: &str = "buildkit.ssh.id";

/// Agent socket paths, by the ID that build steps use.
#[derive(Debug)]
pub(crate) struct SshAgents(pub BTreeMap<String, PathBuf>);

impl SshAgents {
    fn agent_socket_path(&self, id: &str) -> Result<PathBuf, Status> {
        let id = if id.is_empty() { DEFAULT_AGENT_ID } else { id };
        let socket = self.0.get(id).cloned();
        socket.ok_or_else(|| Status::not_found(format!("the build was given no ssh agent {id:?}: use --ssh {id}")))
    }
}

#[tonic::async_trait]
impl Ssh for SshAgents {
    type ForwardAgentStream = BoxStream<'static, Result<BytesMessage, Status>>;

    async fn check_agent(&self, request: Request<CheckAgentRequest>) -> Result<Response<CheckAgentResponse>, Status> {
        self.agent_socket_path(&request.into_inner().id)?;
        Ok(Response::new(CheckAgentResponse {}))
    }

    async fn forward_agent(
        &self,
        request: Request<Streaming<BytesMessage>>,
    ) -> Result<Response<Self::ForwardAgentStream>, Status> {
        let id = request.metadata().get(AGENT_ID_HEADER).and_then(|id| id.to_str().ok()).unwrap_or_default();
        let socket = self.agent_socket_path(id)?;
        let mut agent = connect_to_ssh_agent(&socket).await.map_err(|error| to_grpc_status(&error))?;
        let mut agent_requests = messages_to_byte_reader(request.into_inner(), |message| message.data);
        Ok(Response::new(create_response_stream(|sender| async move {
            while let Ok(agent_request) = read_agent_message(&mut agent_requests).await {
                let agent_response = forward_allowed_agent_request(&agent_request, &mut agent)
                    .await
                    .map_err(|error| Status::aborted(error.to_string()))?;
                if sender.send(BytesMessage { data: agent_response }).await.is_err() {
                    break;
                }
            }
            Ok(())
        })))
    }
}

async fn connect_to_ssh_agent(socket: &Path) -> Result<UnixStream> {
    UnixStream::connect(socket).await.map_err(Error::file("connect to the ssh agent at", socket))
}

/// Reads one SSH agent message, including its length prefix.
async fn read_agent_message(source: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = source.read_u32().await?;
    let size = usize::try_from(length).ok().filter(|size| *size <= AGENT_MESSAGE_BYTES_MAX);
    let size = size.ok_or_else(|| io::Error::other("an SSH agent message exceeds the size limit"))?;
    let mut message = length.to_be_bytes().to_vec();
    message.resize(message.len() + size, 0);
    source.read_exact(&mut message[size_of::<u32>()..]).await?;
    Ok(message)
}

async fn forward_allowed_agent_request(
    request: &[u8],
    agent: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> io::Result<Vec<u8>> {
    if let Some(refusal) = agent_refusal(request) {
        return Ok(refusal);
    }
    agent.write_all(request).await?;
    read_agent_message(agent).await
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn build_ssh_agent_forwards_signing_and_blocks_modification() {
        let (mut agent, mut other) = tokio::io::duplex(64);
        other.write_all(&[0, 0, 0, 2, 14, 7]).await.unwrap();
        // Message type 19 removes all keys.
        assert_eq!(forward_allowed_agent_request(&[0, 0, 0, 1, 19], &mut agent).await.unwrap(), [0, 0, 0, 1, 5]);
        assert_eq!(forward_allowed_agent_request(&[0, 0, 0, 2, 13, 1], &mut agent).await.unwrap(), [0, 0, 0, 2, 14, 7]);
        drop(agent);
        let mut received = Vec::new();
        other.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, [0, 0, 0, 2, 13, 1]);
        assert!(read_agent_message(&mut [1_u8, 0, 0, 0].as_slice()).await.is_err());
    }
}
