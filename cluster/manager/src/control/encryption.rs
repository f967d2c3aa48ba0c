//! The operator's choice of whether the swarm encrypts its overlays.

use super::ControlService;
use crate::api::{SetEncryptionRequest, SetEncryptionResponse};
use crate::error::Error;
use crate::store::View;

impl ControlService {
    pub(super) async fn set_encryption(&self, request: SetEncryptionRequest) -> Result<SetEncryptionResponse, Error> {
        let decide = |view: &View| Ok((view.choose_encryption(request.is_on), ()));
        self.decide_and_commit(decide).await.map(|()| SetEncryptionResponse {})
    }
}
