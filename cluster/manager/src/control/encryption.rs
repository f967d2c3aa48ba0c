//! The operator's choice of whether the swarm encrypts its overlays.

use skep_cluster_api::{SetEncryptionRequest, SetEncryptionResponse};
use skep_cluster_model::error::Error;
use skep_cluster_store::View;

use super::ControlService;

impl ControlService {
    pub(crate) async fn set_encryption(&self, request: SetEncryptionRequest) -> Result<SetEncryptionResponse, Error> {
        let decide = |view: &View| Ok((view.choose_encryption(request.is_on), ()));
        self.decide_and_commit(decide).await.map(|()| SetEncryptionResponse {})
    }
}
