//! The configs, jobs, silences and kept route protection that a release stores for the upgrade tests, and the updates and the stack release
//! that it leaves unfinished.

use std::fs;
use std::time::{Duration, SystemTime};

use anyhow::Result;

use super::listings::{self, wait_for_output};
use super::routes_and_backups::{external_directory, mountpoint, root_link, skep, store, wait_for_response};
use super::{IMAGE, wait_in_task};
use crate::{Lab, Node, swarm, wait_until};

const SLEEP: &str = "/busybox sleep 100000";
const MONITOR: &str = "--update-monitor 500ms --rollback-monitor 500ms";
const UPDATE_STATUS: &str = "service inspect -f {{.UpdateStatus.State}},{{.UpdateStatus.Message}}";
const HISTORY: &str = "stack history gated --format {{.Number}},{{.Result}},{{.Message}},{{.ID}}";
const OFFICE: &str = "https://office.internal/from-image";
/// The longest that a silence can be.
const SILENCE: Duration = Duration::from_hours(365 * 24);

/// The job ends when its volume has a file called VERSION, and the other service's update waits for that.
const GATED_STACK: &str = "
x-common: &common
  image: stored:1
  stop_grace_period: 0s
  volumes: [/usr/bin/busybox:/busybox:ro]
services:
  migrate:
    <<: *common
    command: [/busybox, sh, -c, 'until [ -e /gate/VERSION ]; do /busybox sleep 0.5; done']
    volumes: [/usr/bin/busybox:/busybox:ro, gate:/gate]
    deploy:
      mode: replicated-job
      restart_policy: {condition: on-failure, delay: 100ms}
      placement: {constraints: [node.hostname == node1]}
  app:
    <<: *common
    command: [/busybox, sleep, '100000']
    environment: [RELEASE=VERSION]
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy:
      update_config: {monitor: 500ms}
      restart_policy: {delay: 100ms}
      placement: {constraints: [node.hostname == node1]}
volumes:
  gate: {external: true}
";

/// Commands, each with a part of the rows of its output that an upgrade must not change.
const LISTINGS: [(&str, &str); 14] = [
    ("config inspect -f {{.ID}},{{json~.Spec}} settings", "settings"),
    ("service inspect -f {{json~.Spec}} configured", "schedule"),
    ("service inspect -f {{json~.Spec}} nightly", "Europe/Berlin"),
    ("service ps nightly --format {{.ID}},{{.DesiredState}}", ",Complete"),
    ("service logs --raw nightly", "report-sent"),
    ("service inspect -f {{.UpdateStatus.State}},{{.UpdateStatus.Message}} paused", "paused,"),
    ("service inspect -f {{.UpdateStatus.State}},{{.UpdateStatus.Message}} reverted", "rollback_completed,"),
    ("service ps unplaced --format {{.ID}},{{.Reason}}", ",no-suitable-node"),
    ("service ps dependent --format {{.ID}},{{.Reason}}", ",dependency-pending"),
    ("node inspect -f {{json~.Spec.Labels}} node1", "rack"),
    ("route ls --format {{.Route}},{{.Protection}}", "office.internal,allow="),
    ("volume ls --all-nodes --filter name=scheduled --format {{.DataID}},{{.Name}}", ",scheduled"),
    (HISTORY, "1,succeeded,one"),
    (HISTORY, "2,running,two"),
];

/// `busybox` is the mount that gives the image its program.
pub(super) fn populate(lab: &Lab, node: &Node, busybox: &str) -> Result<()> {
    let create = |flags: &str, command: &str| {
        let line = format!(
            "service create -d --constraint node.hostname==node1 --stop-grace-period 0s --stop-drain 0s --restart-delay 100ms \
             --mount {busybox} {flags} {IMAGE} {command}"
        );
        skep(node, &line);
    };
    skep(node, "node update --label-add rack=a node1");

    // Nothing checks this repository's snapshots, so it does not matter on which date the schedule is due.
    fs::create_dir(format!("{}/second", external_directory(node)))?;
    let url = format!("{}/external/second", root_link(node).display());
    skep(node, &format!("backup target create second --url {url} --password password"));
    store(node, "config create --label kind=text settings", "colour=blue")?;
    store(node, "secret create token", "first")?;
    create(
        "--name configured --config settings --secret token --limit-pids 50 --volume-affinity --mount src=scheduled,dst=/data \
         --volume-backup volume=scheduled,target=second,schedule=0~3~29~2~*,keep-last=3",
        SLEEP,
    );
    swarm::wait_running(node, "configured", 1);
    // Both change the running task.
    store(node, "secret update token", "second")?;
    skep(node, &format!("service update {MONITOR} --limit-pids 60 configured"));
    wait_for_files(node);

    create("--name nightly --mode cron --schedule 0~3~29~2~* --time-zone Europe/Berlin", "/busybox echo report-sent");
    skep(node, "service update -d --force nightly");
    create("--name unplaced --constraint node.labels.zone==b", SLEEP);
    create("--name dependent --after unplaced=started", SLEEP);
    for (name, flags) in [("paused", "--restart-max-attempts 1"), ("reverted", "--update-failure-action rollback")] {
        create(&format!("--name {name} {flags}"), SLEEP);
        swarm::wait_running(node, name, 1);
        skep(node, &format!("service update -d --entrypoint /missing {name}"));
    }

    // A rollback keeps the protection that its spec lacks.
    create(&format!("--name office {MONITOR} --route office.internal:8000"), "/busybox httpd -f -p 8000 -h /");
    wait_for_response(lab, node, "shop.internal", OFFICE, "image data:200");
    skep(node, "service update --route-add office.internal:8000,allow=203.0.113.0/24 office");
    skep(node, "service rollback office");

    skep(node, "network create -d overlay --attachable attachable");
    skep(node, &format!("run -d --name attached --network attachable --mount {busybox} {IMAGE} {SLEEP}"));

    skep(node, "volume create gate");
    fs::write(format!("{}/one", mountpoint(node, "gate")), "")?;
    for (version, flags) in [("one", "--detach=false"), ("two", "--detach")] {
        let path = node.home.join("gated.yaml");
        fs::write(&path, GATED_STACK.replace("VERSION", version))?;
        skep(node, &format!("stack deploy {flags} -m {version} -c {} gated", path.display()));
    }
    wait_for_output(node, "ps -q --filter name=gated_migrate", |ids| !ids.is_empty());

    let id = skep(node, &format!("alert silence --service paused --comment known --for {}s", SILENCE.as_secs()));
    let end = SystemTime::UNIX_EPOCH.elapsed()? + SILENCE;
    fs::write(silence_path(node), serde_json::to_vec(&(id, end.as_secs()))?)?;
    listings::save(node, "states", &LISTINGS)
}

fn silence_path(node: &Node) -> String {
    format!("{}/silence.json", external_directory(node))
}

fn wait_for_files(node: &Node) {
    wait_in_task(node, "configured", "/busybox cat /settings /run/secrets/token", "colour=bluesecond");
}

/// Compares the listings with those that the release printed, and then lets everything that waits continue.
pub(super) fn verify(lab: &Lab, node: &Node) -> Result<()> {
    listings::compare(node, "states")?;
    wait_for_files(node);
    // A fixture outlives its silence.
    let (id, end): (String, u64) = serde_json::from_slice(&fs::read(silence_path(node))?)?;
    wait_until(Duration::from_secs(30), "the silence to be listed until its end", || {
        let is_active = SystemTime::UNIX_EPOCH.elapsed().is_ok_and(|now| now.as_secs() < end);
        let expected = if is_active { format!("{id},service=paused,known") } else { String::new() };
        let listed = skep(node, "alert silences --format {{.ID}},{{.Matches}},{{.Comment}}");
        (listed == expected).then_some(()).ok_or(listed)
    });

    wait_for_response(lab, node, "shop.internal", &format!("-o /dev/null {OFFICE}"), ":403");
    skep(node, "route accept office.internal");
    wait_for_response(lab, node, "shop.internal", OFFICE, "image data:200");

    skep(node, "start attached");
    assert!(skep(node, "inspect -f {{.NetworkSettings.Networks.attachable.IPAddress}} attached").starts_with("10."));

    wait_in_task(node, "gated_app", "echo -n $RELEASE", "one");
    fs::write(format!("{}/two", mountpoint(node, "gate")), "")?;
    skep(node, "service rollback -d paused");
    skep(node, "node update --label-add zone=b node1");
    skep(node, "service update -d --force nightly");
    wait_for_output(node, HISTORY, |releases| releases.contains("2,succeeded,two"));
    wait_in_task(node, "gated_app", "echo -n $RELEASE", "two");
    wait_for_output(node, &format!("{UPDATE_STATUS} paused"), |status| status.starts_with("rollback_completed,"));
    for service in ["paused", "reverted", "unplaced", "dependent"] {
        wait_in_task(node, service, "/busybox cat /from-image", "image data");
    }
    wait_for_output(node, "service logs --raw nightly", |lines| lines.matches("report-sent").count() >= 2);
    Ok(())
}
