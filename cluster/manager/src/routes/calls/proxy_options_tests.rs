//! Tests of the control API's rules for the proxy's options and their secrets.

use std::fmt::Debug;

use skep_cluster_api::{self as api, ProxyOptionList, ProxySpec};
use skep_cluster_model::{Annotations, BlobReference, ClusterSpec, Node, NodeDescription, NodeState};
use skep_cluster_store::create;

use super::*;
use crate::control::tests::control;

const BINDING: &str = "kid=k1\nhmac=c2VjcmV0c2VjcmV0c2VjcmV0\n";

fn list(values: &[&str]) -> Option<ProxyOptionList> {
    Some(ProxyOptionList { values: values.iter().map(ToString::to_string).collect() })
}

fn binding(secret: &str) -> ProxyOptionsChange {
    ProxyOptionsChange { eab_secret: Some(secret.into()), ..Default::default() }
}

fn trust(network: &str) -> ProxyOptionsChange {
    ProxyOptionsChange { trusted_from: list(&[network]), ..Default::default() }
}

async fn set(control: &ControlService, change: ProxyOptionsChange, proxy: Option<ProxySpec>) -> Result<(), Error> {
    let version = control.store.view().cluster().unwrap().meta.version;
    let spec = Some(ClusterSpec { proxy, ..ClusterSpec::default() });
    let cluster = Some(api::UpdateClusterRequest { version, spec, ..Default::default() });
    control.update_proxy_options(UpdateProxyOptionsRequest { change: Some(change), cluster }).await.map(drop)
}

async fn create_secret(control: &ControlService, name: &str, data: &'static str) {
    let annotations = Some(Annotations { name: name.into(), ..Default::default() });
    let request =
        api::CreateBlobRequest { kind: BlobKind::Secret.into(), annotations, data: data.into(), ..Default::default() };
    control.create_blob(Request::new(request)).await.unwrap();
}

#[track_caller]
fn assert_refused(result: Result<impl Debug, Error>, expected: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(expected), "{error}");
}

#[tokio::test]
async fn proxy_options_and_swarm_settings_update_atomically() {
    let (control, _) = control().await;
    let email = |address: &str| Some(ProxySpec { acme_email: address.into(), ..ProxySpec::default() });
    let version = control.store.view().version();
    assert_refused(set(&control, trust("10.0.0.0/8"), email("invalid")).await, "--acme-email");
    assert_refused(set(&control, trust("invalid"), email("a@example.com")).await, "--proxy-trusted-from");
    assert_refused(set(&control, binding("missing"), email("a@example.com")).await, "secret not found");
    assert_eq!(control.store.view().version(), version);

    set(&control, trust("10.0.0.0/8"), None).await.unwrap();
    let health = ProxyOptionsChange { health_path: Some("/ping".into()), ..Default::default() };
    set(&control, health, email("a@example.com")).await.unwrap();
    let view = control.store.view();
    assert_eq!(view.cluster().unwrap().spec.proxy, email("a@example.com"));
    assert_eq!((&*view.proxy_options().health_path, view.proxy_options().trusted_from.len()), ("/ping", 1));
}

#[tokio::test]
async fn secret_used_by_proxy_option_cannot_be_invalidated_or_removed() {
    let (control, _) = control().await;
    create_secret(&control, "eab", BINDING).await;
    let fallback = ProxyOptionsChange { fallback_cert_secret: Some("eab".into()), ..Default::default() };
    assert_refused(set(&control, fallback, None).await, "not PEM");
    set(&control, binding("eab"), None).await.unwrap();
    let kind = BlobKind::Secret.into();
    let update = api::UpdateBlobRequest { kind, r#ref: "eab".into(), data: "invalid".into(), ..Default::default() };
    assert_refused(control.update_blob(Request::new(update)).await, "--acme-eab");
    let remove = || control.remove_blob(Request::new(api::RemoveBlobRequest { kind, r#ref: "eab".into() }));
    assert_refused(remove().await, "--acme-eab");
    set(&control, binding(""), None).await.unwrap();
    remove().await.unwrap();
}

#[tokio::test]
async fn acme_credentials_are_never_shared_with_a_service_route_or_backup_target() {
    let (control, _) = control().await;
    create_secret(&control, "eab", BINDING).await;
    set(&control, binding("eab"), None).await.unwrap();
    let view = control.store.view();
    let create_service =
        |spec: ServiceSpec| control.create_service(Request::new(api::CreateServiceRequest { spec: Some(spec.into()) }));
    let mut spec = ServiceSpec::default();
    (spec.annotations.name, spec.task.container.image) = ("shop".into(), "busybox".into());
    let routed = ServiceSpec { routes: vec!["a.example.com:80,basic-auth=eab".into()], ..spec.clone() };
    assert_refused(create_service(routed).await, "only managers");
    let target = api::BackupTarget { password_secret: "eab".into(), ..Default::default() };
    assert_refused(crate::volumes::steps::repository_access(&view, &target), "only managers");
    spec.task.container.secrets.push(BlobReference {
        blob_id: find_any_secret(&view, "eab").unwrap().id.to_string(),
        name: "eab".into(),
        target: "eab".into(),
        ..Default::default()
    });
    assert_refused(create_service(spec.clone()).await, "only managers");

    set(&control, binding(""), None).await.unwrap();
    create_service(spec).await.unwrap();
    assert_refused(set(&control, binding("eab"), None).await, "service: shop");
}

#[tokio::test]
async fn the_route_list_warns_of_a_proxy_whose_node_is_down_but_has_not_left() {
    let (control, _) = control().await;
    for (name, condition) in
        [("lost", skep_cluster_model::NodeCondition::Normal), ("left", skep_cluster_model::NodeCondition::Left)]
    {
        let description = NodeDescription { hostname: name.into(), ..NodeDescription::default() };
        let mut node = Node { id: name.into(), description: Some(description), ..Node::default() };
        node.status.state = NodeState::Down;
        node.set_condition(condition, "");
        control.store.propose(vec![create(node)]).await.unwrap();
    }
    let proxy = ProxySpec { enabled: true, http_port: 8008, ..ProxySpec::default() };
    crate::routes::calls::tests::set_proxy(&control, proxy).await.unwrap();
    let warnings = crate::routes::calls::tests::list(&control).await.warnings;
    assert!(warnings.iter().any(|warning| warning.starts_with("nodes host-m1, lost: down")), "{warnings:?}");
}

#[test]
fn acme_dns_solver_is_selected_by_longest_domain() {
    let parse = |values: &[&str]| {
        ProxyOptionsChange { dns_solvers: list(values), ..Default::default() }.apply_to(&ProxyOptions::default())
    };
    let options = parse(&["*.B.Example.com.=b", "all", "example.com=a"]).unwrap();
    for (host, secret) in [("*.b.example.com", "b"), ("example.com", "a"), ("ab.example.com", "a"), ("x.org", "all")] {
        assert_eq!(options.dns_solver_for(host).unwrap().secret, secret);
    }
    for values in [&["a", "b"][..], &["a.com=a", "A.com=b"], &["a.com="], &["=a"], &["10.0.0.1=a"], &["a.com/b=a"]] {
        assert!(parse(values).unwrap_err().contains("--acme-dns"), "{values:?}");
    }
}
