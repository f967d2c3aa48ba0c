//! The internal CA. It is separate from the nodes' CA, so a route's certificate can never pass as a node's.

use std::sync::Arc;

use skep_cluster_api::{RouteAuthority, RouteCertificate, StoreAction};
use skep_cluster_model::env::Clock;
use skep_cluster_model::error::Error;
use skep_cluster_store::{Store, View, create};
use skep_common::ErrorKind;

use super::driver::{Driver, Interrupted};
use super::failure::Failure;
use super::{spares, store_error, x509};

/// Loads the internal CA, creating it if there is none. Concurrent callers all get the CA that was stored first.
pub(super) async fn load_or_create_ca(store: &dyn Store, clock: &dyn Clock) -> Result<Arc<RouteAuthority>, Error> {
    let load_ca = || store.view().route_authorities().get(RouteAuthority::INTERNAL).cloned();
    if let Some(ca) = load_ca() {
        return Ok(ca);
    }
    let ca = new_ca(clock)?;
    match store.propose(vec![create(ca.clone())]).await {
        Ok(_) => Ok(Arc::new(ca)),
        Err(error) => load_ca().ok_or_else(|| store_error(error)),
    }
}

pub(super) fn new_ca(clock: &dyn Clock) -> Result<RouteAuthority, Error> {
    x509::new_root(clock.now_ns())
        .map_err(|error| Error::new(ErrorKind::Internal, format!("cannot create the internal CA: {error}")))
}

/// The `issuer` of this CA's certificates. It differs for each root, so a rotation makes them all due for renewal in one write.
fn issuer_id(ca: &RouteAuthority) -> String {
    [RouteAuthority::INTERNAL, &ca.account_url].concat()
}

pub(super) fn current_issuer_id(view: &View) -> String {
    view.route_authorities()
        .get(RouteAuthority::INTERNAL)
        .map_or_else(|| RouteAuthority::INTERNAL.to_owned(), |ca| issuer_id(ca))
}

impl Driver {
    /// Issues a new certificate from the internal CA for each of `records`, in one transaction.
    pub(super) async fn issue_internal(&self, records: Vec<RouteCertificate>) -> Result<(), Interrupted> {
        let ca = load_or_create_ca(&*self.store, &*self.env.clock).await;
        let (view, now_ns) = (self.store.view(), self.env.clock.now_ns());
        match self.env.run_blocking(move || sign_batch(&view, ca, records, now_ns)).await {
            Ok(actions) => self.commit(actions).await,
            // The runtime is shutting down. Returning would start the job again.
            Err(_) => std::future::pending().await,
        }
    }
}

fn sign_batch(
    view: &View,
    ca: Result<Arc<RouteAuthority>, Error>,
    records: Vec<RouteCertificate>,
    now_ns: i64,
) -> Vec<StoreAction> {
    let id = ca.as_deref().map(issuer_id).unwrap_or_default();
    let issuer = ca.map_err(|error| Failure::transient(error.message())).and_then(|ca| Ok(x509::load_issuer(&ca)?));
    let sign_record = |old_record: RouteCertificate| {
        let mut record = old_record.clone();
        let issuer = issuer.as_ref().map_err(Failure::clone);
        match issuer.and_then(|issuer| Ok(x509::issue_leaf(issuer, &record.id, now_ns)?)) {
            Ok(cert_bundle) => cert_bundle.install(&mut record, &id, now_ns),
            Err(failure) => failure.record(&mut record.backoff, RouteAuthority::INTERNAL, now_ns),
        }
        spares::replace(view, &old_record, record, now_ns)
    };
    records.into_iter().flat_map(sign_record).collect()
}
