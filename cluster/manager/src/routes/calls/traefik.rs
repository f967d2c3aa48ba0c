//! The `TraefikImport` service: stores Traefik's own configuration.

use prost::Message;
use skep_cluster_api::traefik_import_server::TraefikImport;
use skep_cluster_api::{
    GetRouteContextRequest, RouteContext, SetTraefikConfigRequest, SetTraefikConfigResponse, TraefikConfig,
};
use skep_cluster_model::error::Error;
use skep_cluster_store::{View, remove_record};
use tonic::{Request, Response, Status};

use crate::control::{ControlService, delegate_unary, out_of_sequence_error};
use crate::routes::context::base_context;
use crate::routes::import::find_regressions;
use crate::routes::protection::Cause;

const CONFIG_BYTES_MAX: usize = 1 << 20;

delegate_unary! {
    TraefikImport:
    get_route_context(GetRouteContextRequest) -> RouteContext;
    set_traefik_config(SetTraefikConfigRequest) -> SetTraefikConfigResponse;
}

impl ControlService {
    pub(super) async fn get_route_context(&self, _: GetRouteContextRequest) -> Result<RouteContext, Error> {
        let view = self.read_linearizable_view().await?;
        let context = base_context(&view);
        Ok(RouteContext {
            config: view.record("").cloned(),
            version: stored_version(&view),
            dns_domains: context.dns_domains,
            acme_hosts: context.acme_hosts.into_iter().collect(),
            has_fallback_certificate: context.has_fallback_certificate,
        })
    }

    pub(super) async fn set_traefik_config(
        &self,
        request: SetTraefikConfigRequest,
    ) -> Result<SetTraefikConfigResponse, Error> {
        let config = request.config.unwrap_or_default();
        if config.encoded_len() > CONFIG_BYTES_MAX {
            return Err(Error::bad_argument("Traefik's options take more than 1 MiB: leave out the unused files"));
        }
        if request.dry_run {
            let view = self.read_linearizable_view().await?;
            return Ok(SetTraefikConfigResponse { is_stored: false, regressions: find_regressions(&view, &config) });
        }
        let config_to_store = Some(&config).filter(|config| config.encoded_len() > 0);
        let plan_update = |view: &View| {
            if view.record("") == config_to_store {
                return Ok((Vec::new(), (true, Default::default())));
            }
            if stored_version(view) != request.seen_version {
                return Err(out_of_sequence_error("the imported configuration"));
            }
            let regressions = find_regressions(view, &config);
            let should_store = request.force || regressions.is_empty();
            let store_action = config_to_store
                .map_or_else(|| remove_record::<TraefikConfig>(""), |it| view.put_record("", it.clone()));
            Ok((Vec::from_iter(should_store.then_some(store_action)), (should_store, regressions)))
        };
        let (should_store, regressions) = self.with_cause(Cause::Edit).decide_and_commit(plan_update).await?;
        Ok(SetTraefikConfigResponse { is_stored: should_store, regressions })
    }
}

fn stored_version(view: &View) -> u64 {
    view.traefik_record().and_then(|record| record.meta).map_or(0, |meta| meta.version)
}
