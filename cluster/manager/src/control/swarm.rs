//! Control API for the swarm's settings, join tokens, unlock key and root CA rotation.

use skep_cluster_api::{
    GetClusterRequest, GetClusterResponse, GetUnlockKeyRequest, GetUnlockKeyResponse, ProxyOptionsChange,
    UpdateClusterRequest, UpdateClusterResponse,
};
use skep_cluster_model::error::{Error, format_error_chain};
use skep_cluster_model::{Cluster, ClusterSpec, ProxySpec, RootCa, check_heartbeat_period};
use skep_cluster_store::{View, update};
use skep_cluster_transport::pki::{CaError, JoinToken, NODE_VALIDITY_MIN, UnlockKey, generate_token_secret};
use skep_common::duration::{self, nanoseconds};
use tonic::Request;

use super::group_commit::WriteScope;
use super::{ControlService, out_of_sequence_error, spec};
use crate::ca::{self, ExternalSignatures};
use crate::routes::calls::checks::check_proxy_can_start;
use crate::routes::check_proxy_spec;

impl ControlService {
    pub(super) async fn get_cluster(&self, _: Request<GetClusterRequest>) -> Result<GetClusterResponse, Error> {
        let view = self.read_linearizable_view().await?;
        Ok(GetClusterResponse { cluster: view.cluster().map(|cluster| without_keys(cluster).into()) })
    }

    pub(super) async fn get_unlock_key(&self, _: Request<GetUnlockKeyRequest>) -> Result<GetUnlockKeyResponse, Error> {
        let view = self.read_linearizable_view().await?;
        let unlock_key = view.cluster().map(|cluster| cluster.unlock_key.clone()).unwrap_or_default();
        Ok(GetUnlockKeyResponse { unlock_key })
    }

    pub(crate) async fn update_cluster(
        &self,
        request: Request<UpdateClusterRequest>,
    ) -> Result<UpdateClusterResponse, Error> {
        self.update_cluster_and_options(request.into_inner(), None).await
    }

    pub(crate) async fn update_cluster_and_options(
        &self,
        mut request: UpdateClusterRequest,
        options: Option<&ProxyOptionsChange>,
    ) -> Result<UpdateClusterResponse, Error> {
        if let Some(spec) = &mut request.spec {
            // Store default proxy settings as unset, so that they do not require a newer state schema version.
            spec.proxy.take_if(|proxy| *proxy == ProxySpec::default());
        }
        if let Some(spec) = &request.spec {
            spec::check_encoded_size("the swarm", spec)?;
            let min_validity_ns = nanoseconds(NODE_VALIDITY_MIN);
            if spec.node_cert_expiry_ns != 0 && spec.node_cert_expiry_ns < min_validity_ns {
                return Err(Error::bad_argument("minimum certificate expiry time must be: 1h0m0s"));
            }
            check_heartbeat_period(spec.dispatcher_heartbeat_ns).map_err(Error::bad_argument)?;
            spec.external_cas.iter().try_for_each(ca::validate_external_ca).map_err(Error::bad_argument)?;
            spec.proxy.iter().try_for_each(check_proxy_spec).map_err(Error::bad_argument)?;
        }
        let new_token_secrets = (
            request.rotate_worker_token.then(generate_token_secret),
            request.rotate_manager_token.then(generate_token_secret),
        );
        let unlock_key = UnlockKey::generate();
        let now = self.env.clock.now();
        let next_root = request.rotate_root.as_ref().map(|rotation| ca::requested_root_ca(rotation, now));
        let next_root = next_root.transpose().map_err(ca_error_to_api)?;
        let external_signatures = match &next_root {
            Some(new_root) => self.fetch_external_ca_signatures(request.spec.as_ref(), new_root).await?,
            None => ExternalSignatures::default(),
        };
        let proxy = request.spec.as_ref().and_then(|spec| spec.proxy.as_ref()).filter(|proxy| proxy.enabled);
        let plan_update = |view: &View| {
            let mut cluster = Cluster::clone(view.cluster().ok_or_else(|| Error::not_found("cluster not found"))?);
            let stored_version = cluster.meta.version;
            // A request that only rotates credentials overwrites no spec that a client may have read, so it needs no version check.
            if request.spec.is_some() && request.version != stored_version {
                return Err(out_of_sequence_error("the swarm"));
            }
            proxy.map_or(Ok(()), |proxy| check_proxy_can_start(view, proxy))?;
            // Certificates that were issued before this change stay valid.
            cluster.longest_cert_expiry_ns = duration::nanoseconds(ca::longest_certificate_validity(&cluster));
            if let Some(spec) = &request.spec {
                cluster.spec = spec.clone();
            }
            update_unlock_key(&mut cluster, request.rotate_unlock_key, &unlock_key)?;
            let root = cluster.root_ca.get_or_insert_default();
            if let Some(new_root) = &next_root {
                *root = ca::start_rotation(root.clone(), new_root.clone(), &external_signatures, now)
                    .map_err(ca_error_to_api)?;
            }
            ca::fill_in_ca_certs(&mut cluster.spec, root);
            if root.has_no_key() && ca::external_ca_urls(&cluster.spec, root.signer()).is_empty() {
                return Err(ca_error_to_api(CaError::NoSigner));
            }
            let digest = root.cert_digest.clone();
            let format_token =
                |secret: &String| JoinToken { digest: digest.clone(), secret: secret.clone() }.to_string();
            let join_tokens = root.join_tokens.get_or_insert_default();
            if let Some(secret) = &new_token_secrets.0 {
                join_tokens.worker = format_token(secret);
            }
            if let Some(secret) = &new_token_secrets.1 {
                join_tokens.manager = format_token(secret);
            }
            let proxy_options_action =
                options.map_or(Ok(None), |options_change| self.decide_proxy_options(view, options_change))?;
            Ok((Vec::from_iter(proxy_options_action.into_iter().chain([update(cluster)])), ()))
        };
        // Hold the allocation lock, so that the allocator cannot assign the proxy's ports to a service during this commit.
        let scope = if proxy.is_some() { WriteScope::Allocation } else { WriteScope::State };
        let ((), warnings) = self.commit_with_warnings(scope, plan_update).await?;
        let view = self.store.view();
        Ok(UpdateClusterResponse { cluster: view.cluster().map(|cluster| without_keys(cluster).into()), warnings })
    }

    /// Fetches the signatures that external CAs must provide before the root can be rotated.
    async fn fetch_external_ca_signatures(
        &self,
        spec: Option<&ClusterSpec>,
        next_root: &RootCa,
    ) -> Result<ExternalSignatures, Error> {
        let view = self.read_linearizable_view().await?;
        let mut cluster = Cluster::clone(view.cluster().ok_or_else(|| Error::not_found("cluster not found"))?);
        cluster.spec = spec.cloned().unwrap_or(cluster.spec);
        if let Some(current_root) = &cluster.root_ca {
            ca::fill_in_ca_certs(&mut cluster.spec, current_root);
        }
        ca::request_external_signatures(&cluster, next_root, self.outside.as_ref()).await.map_err(ca_error_to_api)
    }
}

fn ca_error_to_api(error: CaError) -> Error {
    Error::new(error.kind(), format_error_chain(&error))
}

/// Creates or removes the swarm's unlock key, according to its settings.
fn update_unlock_key(cluster: &mut Cluster, should_rotate: bool, new_key: &UnlockKey) -> Result<(), Error> {
    if should_rotate && !cluster.spec.autolock {
        return Err(Error::conflict(
            "cannot rotate because autolock is not turned on: \"skep swarm update --autolock\" does it",
        ));
    }
    let has_unlock_key = !cluster.unlock_key.is_empty();
    if has_unlock_key != cluster.spec.autolock || should_rotate {
        cluster.unlock_key = if cluster.spec.autolock { new_key.to_string() } else { String::new() };
        cluster.unlock_version += 1;
    }
    Ok(())
}

fn without_keys(cluster: &Cluster) -> Cluster {
    let mut cluster = cluster.clone();
    cluster.root_ca = cluster.root_ca.map(RootCa::without_keys);
    cluster.unlock_key.clear();
    cluster.network_keys.clear();
    cluster
}

#[cfg(test)]
mod tests {
    use skep_cluster_model::NetworkKey;

    use super::*;

    #[test]
    fn swarm_inspect_omits_network_keys_and_unlock_key() {
        let network_keys = vec![NetworkKey { secret: "secret".into(), ..NetworkKey::default() }];
        let cluster = Cluster { network_keys, unlock_key: "secret".into(), ..Cluster::default() };
        assert_eq!(without_keys(&cluster), Cluster::default());
    }
}
