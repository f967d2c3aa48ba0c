//! The driver on the in-memory store, with a fake ACME server, in virtual time.

mod acme;
mod bundles;
mod clocks;
mod directories;
mod dns;
mod fake;
mod import;
mod internal;
mod lag;
mod rotation;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use rustls::RootCertStore;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use skep_cluster_api::{ProxyOptions, ProxySpec, RouteAuthority, RouteCertificate};
use skep_cluster_model::env::{AgentEnv, Clock, SeededRng};
use skep_cluster_model::testing::clock::VirtualClock;
use skep_cluster_model::{Blob, BlobKind, BlobVersion, Cluster, Service};
use skep_cluster_store::testing::MemoryStore;
use skep_cluster_store::{Store, create, update};
use skep_routes::Tls;
use tokio_util::sync::CancellationToken;

use self::fake::Server;
use super::{driver, parse_bundle, run, status, warnings, x509};

const HOST: &str = "shop.example.com";
const DIRECTORY: &str = "https://acme.invalid/directory";
const STAGING: &str = "https://acme-staging.invalid/directory";
const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;

/// Everything around a leader: the store, the proxies and the ACME server.
struct Fixture {
    store: MemoryStore,
    clock: Arc<dyn Clock>,
    server_ca: RouteAuthority,
    server: Mutex<Server>,
}

impl Fixture {
    /// The proxy and ACME are on, and one service has routes for these hosts.
    async fn new(hosts: &[&str], tls: &str) -> Arc<Self> {
        Self::with_clock(Arc::new(VirtualClock::new()), hosts, tls).await
    }

    async fn with_clock(clock: Arc<dyn Clock>, hosts: &[&str], tls: &str) -> Arc<Self> {
        let store = MemoryStore::new().with_clock(clock.clone());
        let mut cluster = Cluster { id: "cluster".into(), ..Cluster::default() };
        cluster.spec.proxy = Some(ProxySpec {
            enabled: true,
            acme_email: "ops@example.com".into(),
            acme_directory: DIRECTORY.into(),
            ..ProxySpec::default()
        });
        store.propose(vec![create(cluster), create(Service { id: "web".into(), ..Service::default() })]).await.unwrap();
        let server_ca = x509::new_root(clock.now_ns()).unwrap();
        let server = Mutex::new(Server { lifetime_seconds: 90 * DAY, ..Server::default() });
        let fixture = Arc::new(Self { store, clock, server_ca, server });
        fixture.set_routes(hosts, tls).await;
        fixture
    }

    async fn set_routes(&self, hosts: &[&str], tls: &str) {
        let mut service = Service::clone(self.store.view().services().get("web").unwrap());
        service.spec.routes = hosts.iter().map(|host| format!("host={host},target=80,tls={tls}")).collect();
        self.store.propose(vec![update(service)]).await.unwrap();
    }

    async fn configure(&self, change: impl FnOnce(&mut ProxySpec)) {
        let mut cluster = Cluster::clone(self.store.view().cluster().unwrap());
        change(cluster.spec.proxy.as_mut().unwrap());
        self.store.propose(vec![update(cluster)]).await.unwrap();
    }

    async fn set_options(&self, change: impl FnOnce(&mut ProxyOptions)) {
        let view = self.store.view();
        let mut options = view.proxy_options().clone();
        change(&mut options);
        self.store.propose(vec![view.put_record("", options)]).await.unwrap();
    }

    async fn set_secret(&self, name: &str, text: &'static str) {
        let stored = self.store.view().blobs_named(name).next().map(|blob| Blob::clone(blob));
        let mut secret = stored.unwrap_or_else(|| Blob { id: name.into(), kind: BlobKind::Secret, ..Blob::default() });
        secret.annotations.name = name.into();
        secret.version += 1;
        secret.versions.push(BlobVersion { number: secret.version, data: text.into(), ..BlobVersion::default() });
        self.store.propose(vec![if secret.version == 1 { create(secret) } else { update(secret) }]).await.unwrap();
    }

    /// Changes the directory, then runs a leader briefly.
    async fn lead_with(self: &Arc<Self>, directory: &str) {
        self.configure(|spec| spec.acme_directory = directory.into()).await;
        self.lead(10).await;
    }

    fn warnings(&self) -> String {
        warnings(&self.store.view(), &[(HOST.to_owned(), Tls::Acme)].into(), self.clock.now_ns()).join("\n")
    }

    /// Runs a new leader for this long.
    async fn lead(self: &Arc<Self>, seconds: u64) {
        let stop = CancellationToken::new();
        self.server().term = stop.clone();
        let env = AgentEnv::simulated(self.clock.clone(), Arc::new(SeededRng::new(1)));
        tokio::join!(
            run(self.clone(), Some(self.clone()), Some(self.clone()), self.clone(), env, stop.clone()),
            async {
                self.clock.sleep(Duration::from_secs(seconds)).await;
                stop.cancel();
            }
        );
    }

    /// Lets time pass without a leader, then runs one briefly.
    async fn lead_after(self: &Arc<Self>, seconds: u64) {
        self.clock.sleep(Duration::from_secs(seconds)).await;
        self.lead(10).await;
    }

    fn server(&self) -> MutexGuard<'_, Server> {
        self.server.lock().unwrap()
    }

    fn record(&self, host: &str) -> RouteCertificate {
        driver::record_of(&self.store.view(), host)
    }

    fn error(&self) -> String {
        status(&self.store.view(), HOST, &Tls::Acme, self.clock.now_ns()).error
    }

    /// The host's stored key fits its certificate, which a TLS client accepts for `name`.
    #[track_caller]
    fn assert_trusted(&self, host: &str, name: &str, root_pem: &str) {
        let record = self.record(host);
        parse_bundle(format!("{}{}", record.chain_pem, record.key_pem).as_bytes(), host).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(root_pem.as_bytes()).unwrap()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build().unwrap();
        let leaf = CertificateDer::from_pem_slice(record.chain_pem.as_bytes()).unwrap();
        let now = UnixTime::since_unix_epoch(Duration::from_nanos(self.clock.now_ns().unsigned_abs()));
        verifier.verify_server_cert(&leaf, &[], &ServerName::try_from(name).unwrap(), &[], now).unwrap();
    }

    /// The ACME server has issued this many certificates, and one of them is served.
    #[track_caller]
    fn assert_issued(&self, count: usize) {
        assert_eq!(self.error(), "");
        assert_eq!(self.server().issued, count);
        self.assert_trusted(HOST, HOST, &self.server_ca.cert_pem);
    }
}
