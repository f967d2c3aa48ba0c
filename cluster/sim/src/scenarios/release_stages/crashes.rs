//! When a crash fails a release.

use skep_cluster_model::testing::Fate;

use super::*;

fn atomic_site(file: &[(&str, ServiceSpec)]) -> Site {
    let mut site = Site::with(file);
    (site.options.atomic, site.options.progress_timeout_ns) = (true, 200 * SECOND);
    site
}

/// Starts a release whose client crashes until its database, which needs 100 seconds, is ready.
fn deploy_with_slow_database(site: &mut Site) -> ReleaseState {
    site.world.set_fate("db2", Fate::NeverReady);
    site.world.set_fate("app2", Fate::Fails);
    site.start(&[("db", one("db2")), ("app", one("app2"))]).unwrap();
    site.ticks(100);
    assert_eq!(site.release().failure, None);
    site.world.set_fate("db2", Fate::Runs);
    site.world.set_fate("app2", Fate::Runs);
    site.finish()
}

#[test]
fn new_client_may_crash_until_its_database_is_ready() {
    let mut site = Site::new();
    assert_eq!(deploy_with_slow_database(&mut site), ReleaseState::Succeeded);
}

#[test]
fn paused_update_of_a_client_tries_again_once_its_database_is_ready() {
    let mut site = atomic_site(&[("db", one("db1")), ("app", one("app1"))]);
    assert_eq!(deploy_with_slow_database(&mut site), ReleaseState::Succeeded);
    assert_eq!(site.running("app"), ["app2"]);
}

#[test]
fn client_that_still_crashes_after_its_database_is_ready_undoes_the_release() {
    let mut site = atomic_site(&[("db", one("db1")), ("app", one("app1"))]);
    assert_eq!(site.deploy(&[("db", one("db2")), ("app", one("bad"))]), ReleaseState::RolledBack);
    assert_eq!([site.running("db"), site.running("app")], [["db1"], ["app1"]]);
}

#[test]
fn crash_loop_of_a_new_service_fails_the_release_long_before_its_progress_timeout() {
    let mut site = atomic_site(&[("db", one("db1"))]);
    site.start(&[("db", one("db1")), ("app", one("bad"))]).unwrap();
    site.ticks(60);
    assert_eq!(site.release().state(), ReleaseState::RolledBack);
}

#[test]
fn client_may_crash_for_a_while_after_a_database_without_a_health_check_has_started() {
    let mut site = atomic_site(&[("db", one("db1")), ("app", one("app1"))]);
    site.world.set_fate("app2", Fate::Fails);
    site.start(&[("db", one("db2")), ("app", one("app2"))]).unwrap();
    site.ticks(30);
    site.world.set_fate("app2", Fate::Runs);
    assert_eq!((site.finish(), site.running("app")), (ReleaseState::Succeeded, vec!["app2"]));
}
