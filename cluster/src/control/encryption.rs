//! The swarm's setting that encrypts the ingress network, and new overlays by default.

use super::ControlService;
use crate::api::{ReleaseData, SetEncryptionRequest, SetEncryptionResponse};
use crate::error::Error;
use crate::model::{ENCRYPTED, Network};
use crate::store::{View, remove_record, update};

/// The key of the empty record that stores the setting.
const KEY: &str = "/encrypt";

impl ControlService {
    pub(super) async fn set_encryption(&self, request: SetEncryptionRequest) -> Result<SetEncryptionResponse, Error> {
        let decide = |view: &View| {
            let setting = if request.is_on {
                view.put_record(KEY, ReleaseData::default())
            } else {
                remove_record::<ReleaseData>(KEY)
            };
            let ingress = view.networks().values().find(|network| network.spec.ingress && !network.pending_delete);
            let ingress = ingress.map(|network| {
                let mut network = Network::clone(network);
                network.spec.driver_options.insert(ENCRYPTED.to_owned(), request.is_on.to_string());
                update(network)
            });
            Ok((ingress.into_iter().chain([setting]).collect(), ()))
        };
        self.decide_and_commit(decide).await.map(|()| SetEncryptionResponse {})
    }
}

/// Encrypts a new overlay if the swarm has the setting, unless its own option says otherwise.
pub(super) fn apply_default(view: &View, network: &mut Network) {
    if network.is_overlay() && view.record::<ReleaseData>(KEY).is_some() {
        network.spec.driver_options.entry(ENCRYPTED.to_owned()).or_default();
    }
}
