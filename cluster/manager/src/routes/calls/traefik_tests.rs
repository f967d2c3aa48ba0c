//! Tests of importing Traefik's configuration.

use std::collections::BTreeMap;

use skep_cluster_api::{SetTraefikConfigRequest, TraefikConfig};
use skep_cluster_model::ProxySpec;

use super::tests::{assert_refused, create, list, set_proxy, spec};
use crate::control::ControlService;
use crate::control::tests::control;

const STATIC: &str = "providers.swarm.exposedbydefault=false entrypoints.web.address=:80 entrypoints.tls.address=:443 \
                      entrypoints.tls.http.tls=true entrypoints.tls.http.middlewares=guard@file \
                      entrypoints.web.http.redirections.entrypoint.to=tls";
const DYNAMIC: &str = "http.middlewares.guard.ipallowlist.sourcerange=10.0.0.0/16";

fn options(text: &str) -> BTreeMap<String, String> {
    text.split_whitespace()
        .map(|pair| pair.split_once('=').unwrap())
        .map(|(key, value)| (key.into(), value.into()))
        .collect()
}

async fn request(control: &ControlService, static_options: &str, dynamic_options: &str) -> SetTraefikConfigRequest {
    SetTraefikConfigRequest {
        config: Some(TraefikConfig {
            static_options: options(static_options),
            dynamic_options: options(dynamic_options),
        }),
        seen_version: control.get_route_context(Default::default()).await.unwrap().version,
        ..Default::default()
    }
}

#[tokio::test]
async fn traefik_import_requires_force_if_it_would_expose_or_disable_a_route() {
    let (control, _) = control().await;
    for (name, more) in [("shop", "traefik.enable=true"), ("hidden", "")] {
        let mut spec = spec(name, &[]);
        spec.annotations.labels = options(&format!(
            "{more} traefik.http.routers.{name}.rule=Host(`{name}`) traefik.http.services.{name}.loadbalancer.server.port=80"
        ));
        create(&control, spec).await.unwrap();
    }
    assert!(control.set_traefik_config(request(&control, STATIC, DYNAMIC).await).await.unwrap().is_stored);
    set_proxy(&control, ProxySpec { traefik_labels: true, ..ProxySpec::default() }).await.unwrap();
    let lists_hidden = async || list(&control).await.routes.iter().any(|route| route.service_name == "hidden");
    for (old, new, expected) in [
        ("/16", "/8", "allow list"),
        ("entrypoints.tls.http.middlewares=guard@file", "", "allow list"),
        ("entrypoints.web.http.redirections.entrypoint.to=tls", "", "plain HTTP"),
        ("=false", "=true", "route hidden"),
        (DYNAMIC, "", "no longer be served"),
    ] {
        let request = request(&control, &STATIC.replace(old, new), &DYNAMIC.replace(old, new)).await;
        let response = control.set_traefik_config(request).await.unwrap();
        assert!(!response.is_stored && format!("{response:?}").contains(expected), "{old}: {response:?}");
    }
    let stricter = request(&control, STATIC, &DYNAMIC.replace("/16", "/24")).await;
    assert!(control.set_traefik_config(stricter).await.unwrap().is_stored);
    let clear = request(&control, "", "").await;
    assert!(!control.set_traefik_config(clear.clone()).await.unwrap().is_stored && !lists_hidden().await);
    control.set_traefik_config(SetTraefikConfigRequest { force: true, ..clear }).await.unwrap();
    assert!(control.store.view().traefik_record().is_none() && lists_hidden().await);
}

#[tokio::test]
async fn traefik_import_rejects_oversized_config_and_concurrent_overwrite() {
    let (control, _) = control().await;
    let large = request(&control, "", &format!("a={}", "x".repeat(1 << 20))).await;
    assert_refused(control.set_traefik_config(large).await, "1 MiB");
    let (first, second) = (request(&control, STATIC, DYNAMIC).await, request(&control, STATIC, "").await);
    assert!(!format!("{first:?}").contains("10.0.0.0"));
    control.set_traefik_config(SetTraefikConfigRequest { dry_run: true, ..second.clone() }).await.unwrap();
    for _ in 0..2 {
        assert!(control.set_traefik_config(first.clone()).await.unwrap().is_stored);
    }
    assert_refused(control.set_traefik_config(second).await, "out of sequence");
}
