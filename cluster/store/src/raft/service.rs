//! The Raft gRPC service: receives other members' messages and passes them to openraft.

use openraft::raft::{AppendEntriesResponse, VoteRequest};
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_cluster_api::RaftMessage;
use skep_cluster_api::raft_server::{Raft, RaftServer};
use skep_cluster_model::version::LEVEL;
use skep_cluster_transport::Caller;
use tonic::{Request, Response, Status};

use super::codec;
use super::election::{Elections, PreVote};
use super::network::{MESSAGE_BYTES_MAX, PreVoteResponse};
use super::types::{RaftId, TypeConfig};

/// The `Raft` gRPC service. Callers have already been authorized as managers.
pub struct RaftService {
    raft: openraft::Raft<TypeConfig>,
    id: RaftId,
    elections: Elections,
}

impl RaftService {
    pub(super) fn new(raft: openraft::Raft<TypeConfig>, id: RaftId, elections: Elections) -> Self {
        Self { raft, id, elections }
    }

    /// Wraps the service in a gRPC server.
    pub fn into_server(self) -> RaftServer<Self> {
        RaftServer::new(self).max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn decode_request<T: DeserializeOwned>(&self, request: Request<RaftMessage>) -> Result<T, Status> {
        let message = request.into_inner();
        if message.to != self.id {
            return Err(Status::not_found(
                "the message is for another raft member: this address now belongs to a new \
                         manager",
            ));
        }
        codec::decode(&message.payload)
            .map_err(|error| Status::invalid_argument(format!("not a raft message: {error}")))
    }

    fn encode_response<T: Serialize>(&self, response: &T) -> Result<Response<RaftMessage>, Status> {
        let payload = serde_json::to_vec(response).map_err(|error| Status::internal(error.to_string()))?;
        let limits_percent = self.elections.timing.scale_percent();
        Ok(Response::new(RaftMessage { payload, to: 0, level: LEVEL, limits_percent }))
    }
}

#[tonic::async_trait]
impl Raft for RaftService {
    async fn append_entries(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let rpc = self.decode_request(request)?;
        let response = self.raft.append_entries(rpc).await;
        if response.as_ref().is_ok_and(|response| !matches!(response, AppendEntriesResponse::HigherVote(_))) {
            self.elections.contact.record_contact();
        }
        self.encode_response(&response)
    }

    async fn vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let rpc: VoteRequest<RaftId> = self.decode_request(request)?;
        // Record this before the vote is on disk. Otherwise this member could start its own election meanwhile, and
        // depose the candidate it votes for.
        if self.elections.handle_pre_vote(PreVote { last_log_id: rpc.last_log_id }) == PreVoteResponse::Yes {
            self.elections.contact.record_contact();
        }
        let response = self.raft.vote(rpc).await;
        if response.as_ref().is_ok_and(|response| response.vote_granted) {
            self.elections.contact.record_contact();
        }
        self.encode_response(&response)
    }

    async fn pre_vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        if let Some(caller) = request.extensions().get::<Caller>() {
            self.elections.record_pre_vote_from(caller.node_id.as_str());
        }
        let rpc = self.decode_request(request)?;
        self.encode_response(&self.elections.handle_pre_vote(rpc))
    }

    async fn install_snapshot(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let rpc = self.decode_request(request)?;
        let response = self.raft.install_snapshot(rpc).await;
        if response.is_ok() {
            self.elections.contact.record_contact();
        }
        self.encode_response(&response)
    }
}
