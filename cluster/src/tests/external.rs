//! Tests of certificates signed by an external certificate authority (`--external-ca`).

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use skep_cluster_api::{
    ClusterSpec, ExternalCa, GetClusterRequest, NodeRole, RootCa, RotateRoot, UpdateClusterRequest,
};
use skep_cluster_transport::Caller;
use skep_cluster_transport::pki::{NODE_VALIDITY, RootKey, new_root, sign_node};
use skep_common::ErrorKind;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

use super::lab::{TestNode, eventually, is_ready};

/// A fake cfssl with the one endpoint that managers use: `POST /api/v1/cfssl/sign`.
struct Authority {
    root: Arc<RootKey>,
    url: String,
    requests: Arc<Mutex<Vec<Value>>>,
    serving: JoinHandle<()>,
}

impl Authority {
    async fn start() -> Self {
        let root = Arc::new(new_root(SystemTime::now()).unwrap());
        let received = Arc::new(Mutex::new(Vec::new()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}/api/v1/cfssl/sign", listener.local_addr().unwrap());
        let (signer, log, tls) = (root.clone(), received.clone(), tls(&root));
        let serving = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let Ok(stream) = tls.accept(stream).await else { continue };
                let reply = service_fn(|request: Request<Incoming>| {
                    let (signer, log) = (signer.clone(), log.clone());
                    async move {
                        let path = request.uri().path().to_owned();
                        let body = request.into_body().collect().await.unwrap().to_bytes();
                        let received: Value = serde_json::from_slice(&body).unwrap();
                        let certificate = sign(&signer, &received);
                        log.lock().unwrap().push(json!({ "path": path, "asked": received }));
                        let reply = json!({ "success": true, "result": { "certificate": certificate }, "errors": [] });
                        Ok::<_, Infallible>(Response::new(Full::new(Bytes::from(reply.to_string()))))
                    }
                });
                // Ignore errors: the client may close the connection in any way.
                let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), reply).await;
            }
        });
        Self { root, url, requests: received, serving }
    }

    fn named(&self) -> ExternalCa {
        ExternalCa { url: self.url.clone(), ca_cert: self.root.cert_pem.clone().into(), ..ExternalCa::default() }
    }

    /// Whether this CA holds the key of `root`.
    fn has(&self, root: &RootCa) -> bool {
        let certificate = |pem: &[u8]| CertificateDer::from_pem_slice(pem).unwrap();
        certificate(&root.cert_pem) == certificate(self.root.cert_pem.as_bytes())
    }

    fn asked_for(&self, field: &str) -> Vec<Value> {
        self.requests.lock().unwrap().iter().filter_map(|request| request.pointer(field).cloned()).collect()
    }
}

fn tls(root: &RootKey) -> TlsAcceptor {
    let issuer = Issuer::from_ca_cert_pem(&root.cert_pem, KeyPair::from_pem(&root.key_pem).unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap().signed_by(&key, &issuer).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let key = PrivateKeyDer::from_pem_slice(key.serialize_pem().as_bytes()).unwrap();
    let config = config.with_no_client_auth().with_single_cert(vec![certificate.der().clone()], key).unwrap();
    TlsAcceptor::from(Arc::new(config))
}

/// Signs as cfssl does, with a `CA` profile that may cross-sign other roots.
fn sign(root: &RootKey, body: &Value) -> String {
    let csr = body["certificate_request"].as_str().unwrap();
    if body["profile"] == "CA" {
        let issuer = Issuer::from_ca_cert_pem(&root.cert_pem, KeyPair::from_pem(&root.key_pem).unwrap()).unwrap();
        let mut request = CertificateSigningRequestParams::from_pem(csr).unwrap();
        request.params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        request.params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        return request.signed_by(&issuer).unwrap().pem();
    }
    let name = &body["subject"]["names"][0];
    let role = if name["OU"] == "swarm-manager" { NodeRole::Manager } else { NodeRole::Worker };
    let node = Caller {
        node_id: body["subject"]["CN"].as_str().unwrap().into(),
        role,
        cluster_id: name["O"].as_str().unwrap().into(),
        addr: None,
    };
    sign_node(root, csr, &node, NODE_VALIDITY, SystemTime::now()).unwrap()
}

async fn root(node: &TestNode) -> Option<RootCa> {
    node.client().await.get_cluster(GetClusterRequest {}).await.ok()?.cluster?.root_ca
}

async fn update(
    node: &TestNode,
    external_cas: Vec<ExternalCa>,
    rotate_root: Option<RotateRoot>,
) -> Result<ClusterSpec, skep_cluster_model::error::Error> {
    let client = node.client().await;
    let cluster = client.get_cluster(GetClusterRequest {}).await?.cluster.unwrap();
    let spec = Some(ClusterSpec { external_cas, ..cluster.spec.unwrap() });
    let version = cluster.meta.unwrap().version;
    let request = UpdateClusterRequest { version, spec, rotate_root, ..UpdateClusterRequest::default() };
    Ok(client.update_cluster(request).await?.cluster.unwrap().spec.unwrap())
}

/// Waits until the only root satisfies `is_expected` and has signed every node's certificate.
async fn gone_over(node: &TestNode, is_expected: impl Fn(&RootCa) -> bool) {
    eventually("every node has followed the new root", || async {
        let root = root(node).await.filter(|root| root.next().is_none() && is_expected(root))?;
        let nodes = node.nodes().await.ok()?;
        let follows = |node: &_| is_ready(node) && node.authority.as_ref() == Some(&root.desired_node_authority());
        nodes.iter().all(follows).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn external_ca_signs_node_certificates_until_managers_get_root_key() {
    let (manager, authority, idle) = (TestNode::start("m1"), Authority::start().await, Authority::start().await);
    manager.init().await;
    let external_root = || RotateRoot { cert_pem: authority.root.cert_pem.clone().into(), key_pem: Vec::new() };
    let refused = update(&manager, Vec::new(), Some(external_root())).await.unwrap_err();
    assert!(refused.message().contains("no external CA is named that has it"), "{refused}");
    // A CA with the wrong key is detected before anything changes.
    let impostor = ExternalCa { url: idle.url.clone(), ..authority.named() };
    let refused = update(&manager, vec![impostor], Some(external_root())).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Unavailable, "{refused}");

    // The first of the two CAs does not respond.
    let offline_ca = ExternalCa { url: "https://127.0.0.1:1/".into(), ..authority.named() };
    let configured = vec![offline_ca, authority.named()];
    assert_eq!(update(&manager, configured.clone(), Some(external_root())).await.unwrap().external_cas, configured);
    gone_over(&manager, |root| authority.has(root)).await;
    let (token, _) = manager.tokens().await;
    let worker = TestNode::start("w1");
    assert_eq!(worker.join(&token, &manager).await.unwrap(), NodeRole::Worker);
    assert!(authority.asked_for("/path").iter().all(|path| path == "/api/v1/cfssl/sign"));
    let ids = [manager.id().await, worker.id().await];
    let signed = authority.asked_for("/asked/subject/CN");
    assert!(ids.iter().all(|id| signed.iter().any(|name| name == id.as_str())), "{signed:?}");

    // Without the external CA no node can join, and a failed join leaves nothing behind.
    let refused = update(&manager, Vec::new(), None).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Conflict, "the key is nowhere else: {refused}");
    let newcomer = TestNode::start("w2");
    authority.serving.abort();
    let refused = newcomer.join(&token, &manager).await.unwrap_err();
    assert!(refused.message().contains("no external certificate authority has signed"), "{refused}");
    assert_eq!(manager.nodes().await.unwrap().len(), 2);

    // Once they have the root key, the managers sign certificates themselves.
    let key = RotateRoot { key_pem: authority.root.key_pem.clone().into(), ..external_root() };
    update(&manager, Vec::new(), Some(key)).await.unwrap();
    assert_eq!(newcomer.join(&token, &manager).await.unwrap(), NodeRole::Worker);
}

#[tokio::test(flavor = "multi_thread")]
async fn external_ca_cross_signs_its_replacement_root() {
    let (manager, authority) = (TestNode::start("m1"), Authority::start().await);
    manager.init().await;
    let external_root = RotateRoot { cert_pem: authority.root.cert_pem.clone().into(), key_pem: Vec::new() };
    update(&manager, vec![authority.named()], Some(external_root)).await.unwrap();
    gone_over(&manager, |root| authority.has(root)).await;
    update(&manager, vec![authority.named()], Some(RotateRoot::default())).await.unwrap();
    gone_over(&manager, |root| !authority.has(root)).await;
    assert_eq!(authority.asked_for("/asked/profile"), ["CA"]);
}
