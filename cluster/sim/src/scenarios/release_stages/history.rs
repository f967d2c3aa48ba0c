//! Tests of what a stack's history keeps, and of its end.

use base64::Engine;
use skep_cluster_api::ReleaseData;
use skep_cluster_manager::releases::history::{abort_saved_releases, read_data};
use skep_cluster_model::testing::{image, replicated, scale};

use super::*;

#[test]
fn failed_and_repeated_releases_do_not_evict_good_releases_from_history() {
    let mut site = Site::new();
    let idle = |number| ("web", replicated(0, &format!("v{number}")));
    for number in 1..=7 {
        site.put_blob(BlobKind::Secret, "password", format!("{number}"));
        assert_eq!(site.deploy(&[idle(number)]), ReleaseState::Succeeded);
    }
    (0..6).for_each(|_| assert_eq!(site.deploy(&[idle(7)]), ReleaseState::Succeeded));
    for number in 0..20 {
        site.put_blob(BlobKind::Secret, "password", format!("other {number}"));
        assert_eq!(site.deploy(&[idle(7), ("migrate", job("bad"))]), ReleaseState::Failed);
    }
    let view = &site.world.view;
    assert_eq!(view.releases_of(STACK).len(), 20);
    assert_eq!(Vec::from_iter(view.release_images()), ["v3", "v4", "v5", "v6", "v7"]);
    let versions = view.blobs_named("password").flat_map(|secret| &secret.versions).map(|version| version.number);
    assert_eq!(Vec::from_iter(versions), [3, 4, 5, 6, 7, 23, 24, 25, 26, 27]);
}

#[test]
fn release_history_size_is_bounded() {
    let mut site = Site::new();
    let document = Vec::from_iter((0..1_500_000 / 4).flat_map(|_| (site.world.below(1 << 32) as u32).to_le_bytes()));
    for _ in 0..7 {
        let plan = site.plan(&[("web", replicated(0, "v1"))]);
        site.submit(Request::new(StartReleaseRequest { document: document.clone(), ..plan })).unwrap();
    }
    assert_eq!(site.world.view.releases_of(STACK).len(), 5);
}

#[test]
fn stack_deploy_history_references_registry_credentials_without_storing_the_password() {
    let mut site = Site::with(&shop("m1", one("v1")));
    let header = base64::engine::general_purpose::URL_SAFE.encode(r#"{"username":"u","password":"p"}"#);
    let mut app = one("v2");
    app.task.container.registry_auth.clone_from(&header);
    let plan = site.plan(&shop("m2", app));
    site.submit(Request::new(StartReleaseRequest { document: Vec::new(), ..plan })).unwrap();
    for (key, _) in site.world.view.records::<ReleaseData>() {
        assert!(!String::from_utf8_lossy(&read_data(&site.world.view, key).unwrap()).contains(&header), "{key}");
    }
    // Every update removes unused logins.
    site.world.update_service(&site.id("app"), scale(2)).unwrap();
    assert_eq!(site.finish(), ReleaseState::Succeeded);
    let login = &site.service("app").unwrap().spec.task.container.registry_login;
    assert!(site.world.view.blobs().contains_key(login.as_str()));
    assert_eq!(site.world.view.records::<ReleaseData>().count(), 2, "only the documents are left");
}

#[test]
fn stack_without_history_gets_baseline_release_for_rollback() {
    let mut site = Site::new();
    site.world.add_service("web", ServiceSpec { annotations: annotations("web"), ..one("v1") }).unwrap();
    site.ticks(10);
    site.options.atomic = true;
    let plan = StartReleaseRequest { baseline_document: b"old".into(), ..site.plan(&[("web", one("bad"))]) };
    let release = site.submit(Request::new(plan)).unwrap();
    assert_eq!((release.number, release.previous_good), (2, 1));
    assert_eq!((site.finish(), site.running("web")), (ReleaseState::RolledBack, vec!["v1"]));
}

#[test]
fn removing_stack_during_atomic_deploy_deletes_history_and_restores_no_service() {
    let mut site = Site::with(&[shop("m1", one("v1")), vec![("pruned", one("v1"))]].concat());
    site.options.atomic = true;
    site.start(&shop("endless", one("v2"))).unwrap();
    for name in ["migrate", "app", "pruned"] {
        site.world.remove_service(&site.id(name)).unwrap();
    }
    assert_eq!(site.finish(), ReleaseState::Failed);
    site.ticks(40);
    let view = &site.world.view;
    assert_eq!([view.services().len(), view.releases_of(STACK).len(), view.records::<ReleaseData>().count()], [0; 3]);
}

#[test]
fn swarm_snapshot_restore_marks_in_progress_stack_deploy_as_failed() {
    let mut site = Site::with(&shop("m1", one("v1")));
    site.start(&shop("m2", one("v2"))).unwrap();
    site.world.apply(abort_saved_releases(&site.world.view, site.world.now_ns()));
    site.ticks(20);
    assert_eq!((site.release().state(), site.running("app")), (ReleaseState::Failed, vec!["v1"]));
}

#[test]
fn existing_stack_with_failed_update_is_not_recorded_as_rollback_target() {
    for (migration, app) in [("bad", "v2"), ("m2", "bad")] {
        let mut site = Site::new();
        for (name, spec) in shop("m1", one("v1")) {
            site.world.add_service(name, ServiceSpec { annotations: annotations(name), ..spec }).unwrap();
        }
        site.ticks(20);
        site.world.update_service("migrate", image(migration)).unwrap();
        site.world.update_service("app", image(app)).unwrap();
        site.ticks(20);
        let plan = StartReleaseRequest { baseline_document: b"old".into(), ..site.plan(&shop("m1", one("v3"))) };
        let release = site.submit(Request::new(plan)).unwrap();
        assert_eq!((release.number, release.previous_good), (2, 0), "{migration} {app}");
        assert_eq!(site.finish(), ReleaseState::Succeeded);
    }
}
