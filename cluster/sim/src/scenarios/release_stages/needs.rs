//! Tests of the networks and configs that only a stored spec uses.

use skep_cluster_api::control_server::Control;
use skep_cluster_api::{RemoveBlobRequest, RemoveNetworkRequest};
use skep_cluster_manager::releases::verdict::check_service;
use skep_cluster_model::NetworkAttachmentSpec;

use super::*;

fn site_with_resources(file: &[(&str, ServiceSpec)]) -> Site {
    let mut site = Site::new();
    site.world.add_network("extra", false);
    site.put_blob(BlobKind::Config, "conf", "1");
    assert_eq!(site.deploy(file), ReleaseState::Succeeded);
    site
}

fn with_resources(mut spec: ServiceSpec) -> ServiceSpec {
    spec.task.networks.push(NetworkAttachmentSpec { target: "extra".into(), ..Default::default() });
    with_config(spec)
}

/// The removals are refused with `reason`, and succeed in the order of `docker stack rm`.
fn assert_protected(mut site: Site, reason: &str) {
    let remove = |world: &mut World| {
        let config = RemoveBlobRequest { kind: BlobKind::Config.into(), r#ref: "conf".into() };
        let network = RemoveNetworkRequest { r#ref: "extra".into() };
        [
            world.call_control(|control| Control::remove_blob(control, Request::new(config)).now_or_never()),
            world.call_control(|control| Control::remove_network(control, Request::new(network)).now_or_never()),
        ]
    };
    for error in remove(&mut site.world).map(Result::unwrap_err) {
        assert!(error.message().contains(reason), "{error}");
    }
    for name in ["migrate", "app"] {
        site.world.remove_service(&site.id(name)).unwrap();
    }
    remove(&mut site.world).into_iter().for_each(Result::unwrap);
}

#[test]
fn network_and_config_needed_by_pending_stack_deploy_cannot_be_removed() {
    let mut site = site_with_resources(&shop("m1", one("v1")));
    site.start(&shop("endless", with_resources(one("v2")))).unwrap();
    assert_protected(site, "release 2 of stack shop, for service app");
}

#[test]
fn network_and_config_needed_for_stack_rollback_cannot_be_removed() {
    let mut site = site_with_resources(&[("app", with_resources(one("v1")))]);
    site.options.atomic = true;
    site.start(&[("migrate", job("endless")), ("app", one("v2"))]).unwrap();
    site.ticks(40);
    assert_protected(site, "release 2 of stack shop, for service app");
}

#[test]
fn network_and_config_of_cron_service_cannot_be_removed_while_its_update_is_pending() {
    let mut site = site_with_resources(&shop("m1", with_resources(cron("m2"))));
    site.world.update_service(&site.id("migrate"), |spec| spec.task.container.image = "endless".into()).unwrap();
    site.world.update_service(&site.id("app"), |spec| spec.task = cron("m1").task).unwrap();
    assert!(check_service(&site.world.view, site.service("app").unwrap(), 0, 0).check.is_spec_withheld);
    assert_protected(site, "service app, whose update waits");
}
