//! Tests of the control API's rules for routes and the proxy's settings.

use std::fmt::Debug;

use skep_cluster_api::routes_server::Routes;
use skep_cluster_api::{self as api, ListRoutesResponse};
use skep_cluster_model::error::Error;
use skep_cluster_model::{
    Annotations, BlobKind, ClusterSpec, Mode, NetworkAttachmentSpec, PortConfig, ProxySpec, ServiceSpec,
};
use tonic::Request;

use crate::control::ControlService;
use crate::control::tests::control;

const USERS: &str = "ada:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=\n";

pub(crate) fn spec(name: &str, routes: &[&str]) -> ServiceSpec {
    let mut spec = ServiceSpec { routes: routes.iter().map(ToString::to_string).collect(), ..ServiceSpec::default() };
    spec.annotations.name = name.into();
    spec.task.container.image = "busybox".into();
    spec
}

fn creation(spec: ServiceSpec) -> api::CreateServiceRequest {
    api::CreateServiceRequest { spec: Some(spec.into()) }
}

pub(crate) async fn create(control: &ControlService, spec: ServiceSpec) -> Result<api::Endpoint, Error> {
    Ok(control.create_service(Request::new(creation(spec))).await?.service.unwrap().endpoint.unwrap())
}

async fn update(control: &ControlService, spec: ServiceSpec, rollback: bool) -> Result<(), Error> {
    let name = spec.annotations.name.clone();
    let version = control.store.view().services_named(&name).next().unwrap().meta.version;
    let request =
        api::UpdateServiceRequest { r#ref: name, version, spec: Some(spec.into()), rollback, ..Default::default() };
    control.update_service(Request::new(request)).await.map(drop)
}

pub(super) async fn set_proxy(control: &ControlService, proxy: ProxySpec) -> Result<(), Error> {
    let version = control.store.view().cluster().unwrap().meta.version;
    let spec = Some(ClusterSpec { proxy: Some(proxy), ..ClusterSpec::default() });
    control
        .update_cluster(Request::new(api::UpdateClusterRequest { version, spec, ..Default::default() }))
        .await
        .map(drop)
}

pub(super) async fn list(control: &ControlService) -> ListRoutesResponse {
    control.list_routes(Request::new(api::ListRoutesRequest {})).await.unwrap().into_inner()
}

#[track_caller]
pub(super) fn assert_refused(result: Result<impl Debug, Error>, expected: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(expected), "{error}");
}

#[tokio::test]
async fn route_owned_by_another_service_is_rejected() {
    let (control, _) = control().await;
    let route = ["a.example.com:80"];
    let (first, second) =
        tokio::join!(create(&control, spec("first", &route)), create(&control, spec("second", &route)));
    assert_eq!(first.unwrap().route_ports[0].port, 80);
    assert_refused(second, "first");
    // Not even an older service can take over the route.
    assert_refused(update(&control, spec("old", &route), false).await, "first");
    update(&control, spec("first", &[]), false).await.unwrap();
    create(&control, spec("second", &route)).await.unwrap();
    assert_refused(update(&control, spec("first", &[]), true).await, "second");
    control.remove_service(Request::new(api::RemoveServiceRequest { r#ref: "second".into() })).await.unwrap();
    update(&control, spec("first", &[]), true).await.unwrap();
}

#[tokio::test]
async fn dry_run_detects_route_conflicts_between_the_services_it_creates() {
    let (control, _) = control().await;
    let trial = |name| api::Trial {
        change: Some(api::trial::Change::CreateService(creation(spec(name, &["a.example.com:80"])))),
    };
    let request = api::TryChangesRequest { trials: vec![trial("first"), trial("second")] };
    let refusals = control.try_changes(Request::new(request)).await.unwrap().refusals;
    assert!(refusals[0].is_empty() && refusals[1].contains("first"), "{refusals:?}");
    assert_eq!(list(&control).await.routes, []);
}

#[tokio::test]
async fn invalid_routes_and_unreachable_targets_are_refused() {
    let (control, _) = control().await;
    assert_refused(create(&control, spec("shop", &["a.example.com:80,bogus=1"])).await, "bogus");
    let mut routed = spec("shop", &["a.example.com:80"]);
    assert_refused(create(&control, ServiceSpec { mode: Mode::GlobalJob, ..routed.clone() }).await, "a job");
    routed.task.networks.push(NetworkAttachmentSpec { target: "host".into(), ..Default::default() });
    assert_refused(create(&control, routed).await, "networks host and none");
}

#[tokio::test]
async fn secret_used_by_route_must_exist_and_stay_valid() {
    let (control, _) = control().await;
    let routed = spec("shop", &["a.example.com:80,basic-auth=users"]);
    assert_refused(create(&control, routed.clone()).await, "secret not found: users");
    let (kind, name) = (i32::from(BlobKind::Secret), || "users".to_owned());
    let annotations = Some(Annotations { name: name(), ..Default::default() });
    let first = api::CreateBlobRequest { kind, annotations, data: "invalid".into(), ..Default::default() };
    control.create_blob(Request::new(first)).await.unwrap();
    assert_refused(create(&control, routed.clone()).await, "secret users");
    let set = |data: &'static str| {
        control.update_blob(Request::new(api::UpdateBlobRequest {
            kind,
            r#ref: name(),
            data: data.into(),
            ..Default::default()
        }))
    };
    set(USERS).await.unwrap();
    create(&control, routed).await.unwrap();

    assert_refused(create(&control, spec("other", &["b.example.com:80,tls=secret:users"])).await, "secret users");
    assert_refused(set("invalid").await, "service shop");
    let rollback = api::RollBackBlobRequest { kind, r#ref: name(), ..Default::default() };
    assert_refused(control.roll_back_blob(Request::new(rollback)).await, "service shop");
    let remove = || control.remove_blob(Request::new(api::RemoveBlobRequest { kind, r#ref: name() }));
    assert_refused(remove().await, "routes of shop");
    update(&control, spec("shop", &[]), false).await.unwrap();
    remove().await.unwrap();
}

#[tokio::test]
async fn the_proxy_and_services_never_share_a_port() {
    let (control, _) = control().await;
    let on = ProxySpec { enabled: true, ..ProxySpec::default() };
    assert_refused(set_proxy(&control, on.clone()).await, "service 'published'");
    set_proxy(&control, ProxySpec { http_port: 30000, ..on }).await.unwrap();
    let publishing = |published_port| {
        let mut spec = spec("shop", &[]);
        spec.endpoint.ports.push(PortConfig { target_port: 80, published_port, ..PortConfig::default() });
        spec
    };
    assert_refused(create(&control, publishing(443)).await, "in use by the proxy");
    assert_eq!(create(&control, publishing(0)).await.unwrap().ports[0].published_port, 30001);
}

#[tokio::test]
async fn service_with_invalid_traefik_labels_can_be_scaled() {
    let (control, _) = control().await;
    let labelled = |name, rule| {
        let mut spec = spec(name, &[]);
        let labels = [
            ("traefik.enable".to_owned(), "true"),
            (format!("traefik.http.routers.{name}.rule"), rule),
            (format!("traefik.http.services.{name}.loadbalancer.server.port"), "80"),
        ];
        spec.annotations.labels = labels.map(|(key, value)| (key, value.to_owned())).into();
        spec
    };
    create(&control, labelled("shop", "Host(`a.localhost`)")).await.unwrap();
    create(&control, labelled("broken", "Host(")).await.unwrap();
    let ListRoutesResponse { routes, warnings } = list(&control).await;
    assert!(routes.is_empty() && warnings[0].contains("--proxy on") && warnings[1].contains("shop"), "{warnings:?}");

    set_proxy(&control, ProxySpec { traefik_labels: true, ..ProxySpec::default() }).await.unwrap();
    let routes = list(&control).await.routes;
    let error = |name: &str| &routes.iter().find(|route| route.service_name == name).unwrap().error;
    assert!(error("shop").contains("no running task") && !error("broken").is_empty(), "{routes:?}");
    update(&control, ServiceSpec { mode: Mode::Replicated(3), ..labelled("broken", "Host(") }, false).await.unwrap();
    create(&control, labelled("another", "Host(")).await.unwrap();
    assert!(list(&control).await.routes.iter().any(|route| route.service_name == "another" && !route.error.is_empty()));
}
