//! The `RouteKeys` service: replaces keys and revokes certificates on request.
//!
//! This service only marks certificates as due for renewal. The certificate driver issues the new ones, so a renewal survives a client
//! disconnect or a leader change.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use skep_cluster_api::route_keys_server::RouteKeys;
use skep_cluster_api::{
    DeactivateAcmeAccountRequest, ImportCertificateRequest, ImportCertificateResponse, ListRouteKeysRequest,
    ListRouteKeysResponse, ObjectKind, RetiredAccount, RotateRouteCaRequest, RouteAuthority, RouteCertificate,
    RouteKey, RouteKeyRequest, RouteKeyResponse, StoreAction, WaitForProxiesRequest,
};
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::error::Error;
use skep_cluster_model::executor::{AcmeAccount, AcmeClient, AcmeError, AcmeServer, is_staging_directory};
use skep_cluster_store::{Store, View, remove, remove_record, update};
use skep_routes::{Resolved, Tls};
use tonic::{Request, Response, Status};

use super::account::store_account;
use super::backoff::after;
use super::binding::configured_binding;
use super::driver::{Driver, record_of};
use super::failure::{Failure, is_account_lost};
use super::order::PROXY_TIMEOUT;
use super::report::renewal_obstacle;
use super::settings::{AcmeSettings, acme_server};
use super::{
    Proxies, decide_and_commit, end_delay, import, internal, sha256_base64url, spares, store_error, withdrawn,
};
use crate::routes::RouteResolver;

/// The delay after which a revoked certificate is renewed even if the client is interrupted. It gives the client time to replace the ACME
/// account first.
const REVOKED_RENEWAL_DELAY: Duration = Duration::from_mins(5);
/// The name of the fallback certificate in the list of keys. No host has this name.
const FALLBACK_NAME: &str = "the fallback certificate";

type Reply<T = RouteKeyResponse> = Result<Response<T>, Status>;

pub struct KeyRotation {
    driver: Driver,
    resolver: Mutex<RouteResolver>,
}

impl KeyRotation {
    pub fn new(
        store: Arc<dyn Store>,
        client: Option<Arc<dyn AcmeClient>>,
        proxies: Arc<dyn Proxies>,
        env: AgentEnv,
    ) -> Self {
        Self { driver: Driver::new(store, client, proxies, env), resolver: Mutex::default() }
    }

    async fn linearizable_view(&self) -> Result<Arc<View>, Error> {
        self.driver.store.linearizable_view().await.map_err(|error| store_error(error).mark_safe_to_resend())
    }

    async fn commit(&self, plan_actions: impl FnMut(&View) -> Vec<StoreAction>) -> Reply {
        self.linearizable_view().await?;
        decide_and_commit(&*self.driver.store, plan_actions).await?;
        Ok(Response::new(RouteKeyResponse {}))
    }

    async fn revoke(&self, view: &View, certificate: &RouteCertificate) -> Result<(), Error> {
        let mut account = find_account(view, &certificate.issuer)
            .ok_or_else(|| Error::conflict("the swarm has no ACME account at the certificate's issuer"))?;
        let (client, ca_pem) = (self.driver.client().map_err(acme_error)?, configured_server(view).ca_pem);
        let mut result = self.driver.request(client.revoke(&account, &certificate.chain_pem)).await;
        // A previously used ACME directory is trusted through either a public root CA or one from `--acme-ca`.
        if matches!(result, Err(AcmeError::Untrusted(_))) && account.server.ca_pem != ca_pem {
            account.server.ca_pem = ca_pem;
            result = self.driver.request(client.revoke(&account, &certificate.chain_pem)).await;
        }
        match result {
            Err(AcmeError::Problem(problem)) if problem.kind == "alreadyRevoked" => Ok(()),
            result => result.map_err(acme_error),
        }
    }

    /// Replaces `old_account` with a new account and stores it as a [`RetiredAccount`], so that orders keep working if the rotation is
    /// interrupted.
    async fn replace_account(&self, view: &View, old_account: &AcmeAccount) -> Result<(), Error> {
        let registration_error = |reason: String| {
            Error::conflict(format!("it stays in use, because a new one cannot be registered: {reason}"))
        };
        let (directory, external_account_binding) =
            (&old_account.server.directory, configured_binding(view).map_err(registration_error)?);
        let stored_email = view.route_authorities().get(directory).map(|entry| entry.email.clone());
        let email = AcmeSettings::from_view(view).map(|entry| entry.email).or(stored_email).unwrap_or_default();
        let register_result =
            self.driver.register(&old_account.server, &email, external_account_binding.as_ref()).await;
        let new_account = register_result.map_err(|error| {
            registration_error(Failure::registration(error, external_account_binding.is_some()).message)
        })?;
        decide_and_commit(&*self.driver.store, |view| {
            let mut actions = store_account(view, &new_account, &email, external_account_binding.as_ref());
            // Retire the old account only if its URL differs, because an ACME server that has lost its data may assign the same URL again.
            if let Some(account_record) = view.route_authorities().get(directory)
                && !account_record.account_url.is_empty()
                && account_record.account_url != new_account.url
            {
                let retired_account = RetiredAccount { account: Some(RouteAuthority::clone(account_record)) };
                actions.push(view.put_record(&account_record.account_url, retired_account));
            }
            actions
        })
        .await
    }

    /// Deactivates the replaced ACME accounts at the swarm's ACME directory. One failure does not stop the others.
    async fn deactivate_retired_accounts(&self) -> Result<(), Error> {
        let view = self.driver.store.view();
        let (server, mut result) = (configured_server(&view), Ok(()));
        let retired_accounts: Vec<RouteAuthority> = view
            .records::<RetiredAccount>()
            .filter_map(|(_, retired_account)| retired_account.account.clone())
            .filter(|retired_account| retired_account.id == server.directory)
            .collect();
        for account_record in retired_accounts {
            let url = &account_record.account_url;
            let account =
                AcmeAccount { server: server.clone(), url: url.clone(), key_der: account_record.key_der.clone() };
            if let Err(error) = self.deactivate(&account).await {
                result = Err(Error::conflict(format!(
                    "{url} is replaced, but still active: {error}; run the command again"
                )));
                continue;
            }
            decide_and_commit(&*self.driver.store, |view| {
                Vec::from_iter(view.record::<RetiredAccount>(url).map(|_| remove_record::<RetiredAccount>(url)))
            })
            .await?;
        }
        result
    }

    async fn deactivate(&self, account: &AcmeAccount) -> Result<(), Error> {
        match self.driver.request(async { self.driver.client()?.deactivate_account(account).await }).await {
            Err(error) if is_account_lost(&error) => Ok(()),
            deactivation_result => deactivation_result.map_err(acme_error),
        }
    }

    fn resolve(&self, view: &View) -> Arc<Resolved> {
        self.resolver.lock().unwrap_or_else(PoisonError::into_inner).resolve(view)
    }
}

#[tonic::async_trait]
impl RouteKeys for KeyRotation {
    async fn list_route_keys(&self, request: Request<ListRouteKeysRequest>) -> Reply<ListRouteKeysResponse> {
        let view = self.linearizable_view().await?;
        let (resolved_routes, now_ns) = (self.resolve(&view), self.driver.env.clock.now_ns());
        let routed_hosts =
            resolved_routes.certificates.iter().filter(|(_, tls)| **tls != Tls::Off).map(|(host, _)| host);
        let known_hosts = routed_hosts.chain(view.route_certificates().keys()).map(String::as_str).collect();
        let hosts = with_shared_keys(&view, select_hosts(known_hosts, &request.get_ref().hosts)?);
        let fallback_cert_key = fallback_key(&view).filter(|_| request.get_ref().hosts.is_empty());
        Ok(Response::new(ListRouteKeysResponse {
            keys: hosts
                .into_iter()
                .map(|host| describe_key(&view, &resolved_routes, host, now_ns))
                .chain(fallback_cert_key)
                .collect(),
            acme_account_url: current_account(&view).map(|account| account.url).unwrap_or_default(),
        }))
    }

    async fn renew_route_key(&self, request: Request<RouteKeyRequest>) -> Reply {
        let request = request.into_inner();
        self.commit(|view| {
            let (host, mut record) = (&request.host, record_of(view, &request.host));
            let mut store_actions = withdrawn::add(view, host, self.driver.env.clock.now_ns());
            store_actions.extend(spares::discard(view, host));
            if find_record(view, &request).is_none() {
                // The requested fingerprint is not that of the served certificate, so check the host's spare (stored but unused)
                // certificates. The certificate may have been replaced and kept as a spare after the client listed it.
                if !spares::of(view, host).iter().any(|spare| fingerprint(&spare.chain_pem) == request.fingerprint) {
                    return Vec::new();
                }
                store_actions.push(update(record));
            } else if is_served(view, &self.resolve(view), host) {
                // Discard any unfinished order, because its key may be compromised too.
                record.clear_order();
                let backoff = record.backoff.take().map(end_delay);
                store_actions.push(update(RouteCertificate { renew_at_ns: 0, backoff, ..record }));
            } else {
                // Update the record before removing it, because only an update checks the object's version.
                store_actions.extend([update(record), remove(ObjectKind::RouteCertificate, host)]);
            }
            store_actions
        })
        .await
    }

    async fn revoke_route_key(&self, request: Request<RouteKeyRequest>) -> Reply {
        let (request, view, driver) = (request.into_inner(), self.linearizable_view().await?, &self.driver);
        let certificate_record =
            find_record(&view, &request).ok_or_else(|| Error::conflict("the certificate has just been replaced"))?;
        let now_ns = driver.env.clock.now_ns();
        if AcmeSettings::from_view(&view).is_some_and(|settings| settings.preserves(&certificate_record, now_ns)) {
            let reason = "a staging directory cannot replace this certificate: first change --acme-directory";
            return Err(Error::conflict(reason).into());
        }
        // Record the keys as withdrawn first, because a revocation can take effect even if no response arrives.
        self.commit(|view| withdrawn::add(view, &request.host, now_ns)).await?;
        let is_revocable = spares::is_valid_acme(&certificate_record, now_ns);
        if is_revocable {
            self.revoke(&view, &certificate_record).await?;
            let latest_ns = after(now_ns, REVOKED_RENEWAL_DELAY);
            let schedule_renewal = |certificate_record: RouteCertificate| {
                update(RouteCertificate {
                    renew_at_ns: certificate_record.renew_at_ns.min(latest_ns),
                    ..certificate_record
                })
            };
            self.commit(|view| Vec::from_iter(find_record(view, &request).map(schedule_renewal))).await?;
        }
        let mut failures = Vec::new();
        for spare_certificate in revocable_spares(&view, &request.host, now_ns) {
            if let Err(error) = self.revoke(&view, spare_certificate).await {
                failures.push(format!("the earlier certificate from {}: {error}", spare_certificate.issuer));
                continue;
            }
            let withdrawn_certificate = RouteCertificate { renew_at_ns: 0, ..spare_certificate.clone() };
            self.commit(|view| spares::replace(view, &withdrawn_certificate, record_of(view, &request.host), now_ns))
                .await?;
        }
        if failures.is_empty() {
            return Ok(Response::new(RouteKeyResponse {}));
        }
        if is_revocable {
            let minutes = REVOKED_RENEWAL_DELAY.as_secs() / 60;
            failures
                .push(format!("the current certificate is revoked, and is due for renewal within {minutes} minutes"));
        }
        Err(Error::conflict(failures.join("; ")).into())
    }

    async fn rotate_route_ca(&self, request: Request<RotateRouteCaRequest>) -> Reply {
        let mut next_ca = internal::new_ca(&*self.driver.env.clock)?;
        next_ca.account_url = format!("/{}", fingerprint(&next_ca.cert_pem));
        self.commit(|view| {
            let current_ca = view.route_authorities().get(RouteAuthority::INTERNAL);
            let current_ca = current_ca.filter(|ca| ca.cert_pem == request.get_ref().current_cert_pem);
            Vec::from_iter(current_ca.map(|ca| update(RouteAuthority { meta: ca.meta, ..next_ca.clone() })))
        })
        .await
    }

    async fn deactivate_acme_account(&self, request: Request<DeactivateAcmeAccountRequest>) -> Reply {
        let url = request.into_inner().account_url;
        let _registration_guard = self.driver.registration.lock().await;
        let view = self.linearizable_view().await?;
        let replace_result = match current_account(&view).filter(|account| account.url == url) {
            Some(account) => self.replace_account(&view, &account).await,
            None => Ok(()),
        };
        replace_result.and(self.deactivate_retired_accounts().await)?;
        Ok(Response::new(RouteKeyResponse {}))
    }

    async fn import_certificate(&self, request: Request<ImportCertificateRequest>) -> Reply<ImportCertificateResponse> {
        let (request, mut response) = (request.into_inner(), Ok(ImportCertificateResponse::default()));
        self.commit(|view| {
            let (directory, now_ns) = (configured_server(view).directory, self.driver.env.clock.now_ns());
            let store_actions;
            (response, store_actions) = match import::decide(view, &self.resolve(view), &directory, &request, now_ns) {
                Ok((response, store_actions)) => (Ok(response), store_actions),
                Err(error) => (Err(error), Vec::new()),
            };
            store_actions
        })
        .await?;
        Ok(Response::new(response?))
    }

    async fn wait_for_proxies(&self, _: Request<WaitForProxiesRequest>) -> Reply {
        let view = self.linearizable_view().await?;
        let versions = view.route_certificates().values().filter_map(|record| Some(record.meta?.version));
        let proxies_applied = self.driver.proxies.wait_applied(versions.max().unwrap_or_default());
        self.driver.env.clock.timeout(PROXY_TIMEOUT, proxies_applied).await.map_err(|_| {
            Error::conflict("the new certificates are stored, but no proxy has confirmed them: see `skep route ls`")
        })?;
        Ok(Response::new(RouteKeyResponse {}))
    }
}

fn select_hosts<'a>(known_hosts: BTreeSet<&'a str>, requested_hosts: &[String]) -> Result<BTreeSet<&'a str>, Error> {
    if requested_hosts.is_empty() {
        return Ok(known_hosts);
    }
    let find_host = |text: &String| {
        let name = skep_routes::route_name(text).map_err(|error| Error::bad_argument(error.to_string()))?;
        let host = name.split('/').next().unwrap_or_default();
        known_hosts
            .get(host)
            .copied()
            .ok_or_else(|| Error::not_found(format!("the swarm has no certificate for {host}: see `skep route ls`")))
    };
    requested_hosts.iter().map(find_host).collect()
}

/// Extends `hosts` with every hostname that shares a TLS private key with one of them. Hostnames share a key if they use the same wildcard
/// certificate or the same imported multi-domain certificate.
fn with_shared_keys<'a>(view: &'a View, mut hosts: BTreeSet<&'a str>) -> BTreeSet<&'a str> {
    let keys_of = |host: &str| {
        let served_certificate = view.route_certificates().get(host).map(AsRef::as_ref);
        spares::of(view, host)
            .iter()
            .chain(served_certificate)
            .map(|it| it.key_pem.as_str())
            .filter(|private_key_pem| !private_key_pem.is_empty())
    };
    let keys: BTreeSet<&str> = hosts.iter().flat_map(|host| keys_of(host)).collect();
    let all_hosts = view.route_certificates().keys().map(String::as_str);
    hosts.extend(all_hosts.filter(|host| keys_of(host).any(|private_key_pem| keys.contains(private_key_pem))));
    hosts
}

/// The host's spare certificates that clients would still accept.
fn revocable_spares<'a>(view: &'a View, host: &str, now_ns: i64) -> Vec<&'a RouteCertificate> {
    let host_spares = spares::of(view, host).iter();
    host_spares
        .filter(|spare_certificate| {
            spare_certificate.expires_at_ns > now_ns && !is_staging_directory(&spare_certificate.issuer)
        })
        .collect()
}

fn describe_key(view: &View, resolved_routes: &Resolved, host: &str, now_ns: i64) -> RouteKey {
    let (record, tls_mode) = (record_of(view, host), resolved_routes.certificates.get(host));
    let is_internal = record.issuer.starts_with(RouteAuthority::INTERNAL);
    RouteKey {
        host: host.to_owned(),
        fingerprint: fingerprint(&record.chain_pem),
        is_served: is_served(view, resolved_routes, host),
        secret: if let Some(Tls::Secret(name)) = tls_mode { name.clone() } else { String::new() },
        is_internal,
        is_revocable: spares::is_valid_acme(&record, now_ns) || !revocable_spares(view, host, now_ns).is_empty(),
        has_backoff: record.backoff.is_some(),
        has_former_root: is_internal && record.issuer != internal::current_issuer_id(view),
        error: renewal_obstacle(view, &resolved_routes.certificates, host, now_ns).unwrap_or_default(),
    }
}

/// The list entry for the key of `--proxy-fallback-cert`, if that is set. Every proxy holds this key.
fn fallback_key(view: &View) -> Option<RouteKey> {
    let secret = view.proxy_options().fallback_cert_secret.clone();
    (!secret.is_empty()).then(|| RouteKey { host: FALLBACK_NAME.to_owned(), secret, ..RouteKey::default() })
}

fn is_served(view: &View, resolved_routes: &Resolved, host: &str) -> bool {
    view.enabled_proxy().is_some() && matches!(resolved_routes.certificates.get(host), Some(Tls::Acme | Tls::Internal))
}

fn fingerprint(pem: &str) -> String {
    if pem.is_empty() { String::new() } else { sha256_base64url(pem) }
}

/// The certificate record with the request's host and fingerprint; `None` if the certificate has been replaced or removed.
fn find_record(view: &View, request: &RouteKeyRequest) -> Option<RouteCertificate> {
    let record = view.route_certificates().get(&request.host)?;
    (fingerprint(&record.chain_pem) == request.fingerprint).then(|| RouteCertificate::clone(record))
}

/// Returns the configured ACME server, even while the proxy or ACME is off.
fn configured_server(view: &View) -> AcmeServer {
    acme_server(&view.cluster().and_then(|cluster| cluster.spec.proxy.clone()).unwrap_or_default())
}

fn current_account(view: &View) -> Option<AcmeAccount> {
    find_account(view, &configured_server(view).directory)
}

fn find_account(view: &View, directory: &str) -> Option<AcmeAccount> {
    let account_record = view.route_authorities().get(directory)?;
    if account_record.id == RouteAuthority::INTERNAL || account_record.account_url.is_empty() {
        return None;
    }
    let mut server = configured_server(view);
    if server.directory != directory {
        server = AcmeServer { directory: directory.to_owned(), ca_pem: String::new() };
    }
    Some(AcmeAccount { server, url: account_record.account_url.clone(), key_der: account_record.key_der.clone() })
}

fn acme_error(error: AcmeError) -> Error {
    Error::conflict(Failure::from(error).message)
}
