//! The stack releases, alerts, kept logs, task reasons, data IDs and backup checks that a release stores for the upgrade tests.

use std::fs;

use anyhow::Result;

use super::listings::{self, wait_for_output};
use super::routes_and_backups::{external_directory, mountpoint, skep, store};
use super::{IMAGE, STACK};
use crate::receiver::Receiver;
use crate::{Lab, Node, swarm};

/// Commands, each with a part of the rows of its output that an upgrade must not change.
const LISTINGS: [(&str, &str); 10] = [
    ("stack history shop --format {{.Number}},{{.ID}},{{.Result}},{{.Message}}", "succeeded,second"),
    ("alert target ls --format {{.Name}},{{.Format}},{{.Secret}}", "ops,json,webhook"),
    ("alert kinds --format {{.Kind}},{{.Delay}}", "node-down,7m"),
    ("alert settings", "stored-swarm"),
    ("service logs --raw removed", "last-words"),
    ("service ps exits --format {{.ID}},{{.Reason}}", ",exited"),
    ("service ps unstartable --format {{.ID}},{{.Reason}}", ",start-failed"),
    ("service ps guarded --filter desired-state=running --format {{.Reason}}", "data-unavailable"),
    ("volume ls --all-nodes --filter name=saved --format {{.DataID}},{{.Name}}", ",saved"),
    ("volume ps --format {{.ID}},{{.Kind}},{{.State}}", "check,complete"),
];

/// `busybox` is the mount that gives the image its program.
pub(super) fn populate(lab: &Lab, node: &Node, busybox: &str) -> Result<()> {
    let stack = node.home.join("stack.yaml");
    fs::write(&stack, STACK.replace("100000", "200000"))?;
    skep(node, &format!("stack deploy --detach=false -m second -c {} shop", stack.display()));

    let receiver = Receiver::start(lab)?;
    store(node, "secret create webhook", &receiver.url("/ops"))?;
    skep(node, "alert target create ops --url-secret webhook");
    skep(node, "alert settings --swarm-name stored-swarm --group-interval 1s --resolve-after 1s --repeat-interval 0");
    skep(node, "alert set node-down --delay 7m");
    // A fixture must not expire.
    skep(node, "system log-archive limits --max-age 876000h");

    let create =
        format!("service create -d --constraint node.hostname==node1 --stop-grace-period 0s --mount {busybox}");
    for (name, command) in
        [("removed", "/busybox echo last-words"), ("exits", "/busybox false"), ("unstartable", "/missing")]
    {
        skep(node, &format!("{create} --mode replicated-job --restart-condition none --name {name} {IMAGE} {command}"));
    }
    receiver.wait_for_alert("/ops", "opened job-failed exits");
    wait_for_output(node, "service ps removed", |tasks| tasks.contains("Complete"));
    skep(node, "service rm removed");
    wait_for_output(node, "ps -aq --filter name=removed", str::is_empty);

    // A task that waits, because its volume has other data than the swarm expects.
    skep(
        node,
        &format!(
            "{create} --name guarded --volume-affinity --mount src=guarded,dst=/data {IMAGE} /busybox sleep 100000"
        ),
    );
    swarm::wait_running(node, "guarded", 1);
    wait_for_output(node, "volume ls --all-nodes --filter name=guarded --format {{.DataID}}", |id| {
        !id.trim().is_empty()
    });
    skep(node, "service scale -d guarded=0");
    wait_for_output(node, "ps -aq --filter name=guarded", str::is_empty);
    fs::rename(
        mountpoint(node, "guarded").trim_end_matches("/_data"),
        format!("{}/guarded", external_directory(node)),
    )?;
    skep(node, "volume create guarded");
    skep(node, "service scale -d guarded=1");

    skep(node, "backup check offsite");
    // In another lab, the receiver's address means something else.
    store(node, "secret update webhook", "http://127.0.0.1:9/ops")?;
    listings::save(node, "listings", &LISTINGS)
}

/// Compares the listings with those that the release printed, and then uses the stored alert, data ID and stack release.
pub(super) fn verify(lab: &Lab, node: &Node) -> Result<()> {
    listings::compare(node, "listings")?;

    let receiver = Receiver::start(lab)?;
    store(node, "secret update webhook", &receiver.url("/ops"))?;
    skep(node, "service rm exits");
    receiver.wait_for_alert("/ops", "resolved job-failed exits");
    assert!(!receiver.alerts("/ops").contains(&"opened job-failed exits".to_owned()), "the alert was opened again");

    let volume = node.root.join("volumes/guarded");
    fs::remove_dir_all(&volume)?;
    fs::rename(format!("{}/guarded", external_directory(node)), volume)?;
    swarm::wait_running(node, "guarded", 1);

    skep(node, "stack rollback --to 1 shop");
    assert!(skep(node, "service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Args}} shop_app").contains("100000"));
    Ok(())
}
