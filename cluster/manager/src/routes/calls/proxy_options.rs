//! The `RouteSettings` service, and the checks that keep its secrets usable and on the managers.

use std::sync::Arc;

use itertools::Itertools;
use skep_cluster_api::route_settings_server::RouteSettings;
use skep_cluster_api::{
    GetProxyOptionsRequest, ProxyOptions, ProxyOptionsChange, SetEncryptionRequest, SetEncryptionResponse, StoreAction,
    UpdateClusterResponse, UpdateProxyOptionsRequest,
};
use skep_cluster_model::error::Error;
use skep_cluster_model::executor::DnsClient;
use skep_cluster_model::{Blob, BlobKind, OptionSecret, ServiceSpec, check_may_leave_managers};
use skep_cluster_store::{View, remove_record};
use tonic::{Request, Response, Status};

use crate::control::{ControlService, delegate_unary, secrets};
use crate::routes::certificates::{self, fallback_certificate};
use crate::routes::secrets::{find_any_secret, secret_data};
use crate::volumes::calls::backups;

delegate_unary! {
    RouteSettings:
    get_proxy_options(GetProxyOptionsRequest) -> ProxyOptions;
    update_proxy_options(UpdateProxyOptionsRequest) -> UpdateClusterResponse with warnings;
    set_encryption(SetEncryptionRequest) -> SetEncryptionResponse;
}

impl ControlService {
    /// Sets the client that validates the secrets of DNS providers.
    pub fn with_dns_client(self, dns: Option<Arc<dyn DnsClient>>) -> Self {
        Self { dns, ..self }
    }

    async fn get_proxy_options(&self, _: GetProxyOptionsRequest) -> Result<ProxyOptions, Error> {
        Ok(self.read_linearizable_view().await?.proxy_options().clone())
    }

    async fn update_proxy_options(&self, request: UpdateProxyOptionsRequest) -> Result<UpdateClusterResponse, Error> {
        self.update_cluster_and_options(request.cluster.unwrap_or_default(), request.change.as_ref()).await
    }

    /// The store action that applies `change` to the proxy's options, or `None` if they stay the same.
    pub(crate) fn decide_proxy_options(
        &self,
        view: &View,
        change: &ProxyOptionsChange,
    ) -> Result<Option<StoreAction>, Error> {
        let stored_options = view.proxy_options();
        let options = change.apply_to(stored_options).map_err(Error::bad_argument)?;
        if options == *stored_options {
            return Ok(None);
        }
        for (name, secret_use) in OptionSecret::all(&options) {
            if !OptionSecret::uses_of(stored_options, name).contains(&secret_use) {
                self.check_new_option_secret(view, name, secret_use)?;
            }
        }
        check_may_leave_managers(&options, &options.fallback_cert_secret).map_err(Error::bad_argument)?;
        let is_default = options == ProxyOptions::default();
        Ok(Some(if is_default { remove_record::<ProxyOptions>("") } else { view.put_record("", options) }))
    }

    fn check_new_option_secret(&self, view: &View, name: &str, secret_use: OptionSecret) -> Result<(), Error> {
        let flag = secret_use.flag();
        // The error omits the secret's name, because a user may have passed the credentials instead of a name.
        let secret = find_any_secret(view, name)
            .map_err(|_| Error::bad_argument(format!("secret not found: {flag} takes a name from `skep secret ls`")))?;
        self.check_option_secret(secret, secret_use)?;
        if !secret_use.is_for_managers_only() {
            return Ok(());
        }
        secrets::check_not_used_by_services(view, secret)
            .and_then(|()| self.check_not_used_by_routes(view, secret))
            .and_then(|()| backups::check_not_used_by_targets(view, secret))
            .map_err(|error| Error::conflict(format!("{flag} needs a secret that no worker gets, but {error}")))
    }

    fn check_option_secret(&self, secret: &Blob, secret_use: OptionSecret) -> Result<(), Error> {
        let with_secret_name = |reason: String| format!("secret {}: {reason}", secret.name());
        let check_result = secret_data(secret).and_then(|data| match (secret_use, &self.dns) {
            (OptionSecret::FallbackCertificate, _) => fallback_certificate(secret).map(drop),
            (OptionSecret::AccountBinding, _) => certificates::parse_binding(data).map(drop).map_err(with_secret_name),
            (OptionSecret::DnsProvider, Some(dns)) => dns.validate(data).map(drop).map_err(with_secret_name),
            (OptionSecret::DnsProvider, None) => Err("this manager was started without DNS-01 support".to_owned()),
        });
        check_result.map_err(|reason| Error::bad_argument(format!("{}: {reason}", secret_use.flag())))
    }

    /// Refuses a new version of a secret if a proxy option that names the secret could not use it.
    pub(crate) fn check_secret_fits_options(&self, view: &View, blob: &Blob) -> Result<(), Error> {
        uses_of_blob(view, blob).dedup().try_for_each(|secret_purpose| self.check_option_secret(blob, secret_purpose))
    }
}

fn uses_of_blob(view: &View, blob: &Blob) -> impl Iterator<Item = OptionSecret> {
    OptionSecret::uses_of(view.proxy_options(), blob.name()).filter(move |_| blob.kind == BlobKind::Secret)
}

pub(crate) fn check_not_used_by_options(view: &View, secret_or_config: &Blob) -> Result<(), Error> {
    uses_of_blob(view, secret_or_config).next().map_or(Ok(()), |usage| {
        Err(Error::in_use(format!(
            "secret '{}' is in use by the swarm's settings: free it by `skep swarm update {}`",
            secret_or_config.name(),
            usage.flag()
        )))
    })
}

/// Refuses a service whose tasks would get a secret that is for managers only.
pub(crate) fn check_task_secrets(view: &View, spec: &ServiceSpec) -> Result<(), Error> {
    let mut task_secrets = spec.task.container.secrets.iter().filter_map(|it| view.blobs().get(it.blob_id.as_str()));
    task_secrets
        .try_for_each(|it| check_may_leave_managers(view.proxy_options(), it.name()))
        .map_err(Error::bad_argument)
}

#[cfg(test)]
#[path = "proxy_options_tests.rs"]
mod tests;
