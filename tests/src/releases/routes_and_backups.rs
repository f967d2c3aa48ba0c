//! The routes, certificates and backups that a release stores for the upgrade tests.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;

use super::IMAGE;
use crate::program::tool;
use crate::{Lab, Node, swarm, wait_until};

/// The directory of the repository and the clients' files. It is below the node's root, so that a fixture contains it.
pub(super) fn external_directory(node: &Node) -> String {
    node.root.join("external").display().to_string()
}

fn root_link(node: &Node) -> PathBuf {
    node.home.join(format!("root-{}", std::process::id()))
}

pub(super) fn split(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

#[track_caller]
pub(super) fn skep(node: &Node, line: &str) -> String {
    node.skep(&split(line)).ok()
}

/// `busybox` is the mount that gives the image its program.
pub(super) fn populate(lab: &Lab, node: &Node, busybox: &str) -> Result<()> {
    let directory = external_directory(node);
    fs::create_dir_all(format!("{directory}/repository"))?;
    let key = tool(&split(&format!(
        "openssl req -x509 -days 3650 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=shop.test \
         -addext subjectAltName=DNS:shop.test -addext basicConstraints=critical,CA:FALSE \
         -keyout - -out {directory}/shop.test.pem"
    )))?;
    let certificate = fs::read_to_string(format!("{directory}/shop.test.pem"))? + &key;
    let users = format!("alice:{}", tool(&["openssl", "passwd", "-apr1", "sesame"])?);
    for (name, content) in [("certificate", certificate), ("users", users)] {
        let path = node.home.join(name);
        fs::write(&path, content + "\n")?;
        skep(node, &format!("secret create {name} {}", path.display()));
    }
    skep(node, "swarm update --proxy on");
    fs::write(format!("{directory}/shop.internal.pem"), skep(node, "route ca") + "\n")?;
    let create = format!(
        "service create -d --name routed --constraint node.hostname==node1 --stop-grace-period 0s --mount {busybox} \
         --mount src=saved,dst=/saved --route shop.internal:8000 \
         --route shop.test:8000,tls=secret:certificate,basic-auth=users {IMAGE} /busybox httpd -f -p 8000 -h /"
    );
    skep(node, &create);
    swarm::wait_running(node, "routed", 1);
    verify_routes(lab, node);

    let file = format!("{}/file", mountpoint(node, "saved"));
    fs::write(&file, "before the backup")?;
    // No later lab has this path, so a fixture's daily check, which is overdue there, cannot replace the stored result.
    let link = root_link(node);
    std::os::unix::fs::symlink(&node.root, &link)?;
    skep(
        node,
        &format!("backup target create offsite --url {}/external/repository --password password", link.display()),
    );
    skep(node, "volume backup saved --target offsite");
    Ok(fs::write(&file, "after the backup")?)
}

pub(super) fn mountpoint(node: &Node, volume: &str) -> String {
    node.skep(&["volume", "inspect", "-f", "{{.Mountpoint}}", volume]).ok()
}

/// The client trusts only the certificates that it saved before the upgrade.
pub(super) fn verify_routes(lab: &Lab, node: &Node) {
    let (directory, address) = (external_directory(node), node.address);
    for (host, flags, expected) in [
        ("shop.internal", "", "image data:200"),
        ("shop.test", "--user alice:sesame", "image data:200"),
        ("shop.test", "--user alice:wrong --output /dev/null", ":401"),
    ] {
        let curl = format!(
            "curl -q -sS --noproxy * --max-time 10 --cacert {directory}/{host}.pem --connect-to ::{address}: \
             --write-out :%{{http_code}} {flags} https://{host}/from-image"
        );
        wait_until(Duration::from_secs(90), &format!("{expected} from {host}"), || {
            let response = lab.switch.tool(&split(&curl)).map_err(|error| error.to_string())?;
            (response == expected).then_some(()).ok_or(response)
        });
    }
}

/// The stored data gets an ID, and the stored snapshot stays listed and restorable beside new ones. Retention counts it only if it has
/// a data ID.
pub(super) fn verify_backups(node: &Node, has_data_ids: bool) {
    let (targets, url) = (skep(node, "backup target ls"), format!("{}/repository", external_directory(node)));
    assert!(targets.contains("offsite") && targets.contains("/external/repository"), "{targets}");
    // A fixture is unpacked at another path than it was written at.
    if !targets.contains(&url) && !root_link(node).exists() {
        skep(node, &format!("backup target update offsite --url {url}"));
    }
    let restore = |volume: &str, at: &str| {
        skep(node, &format!("volume restore saved --target offsite --node node1 --as {volume} --at {at}"));
        fs::read_to_string(format!("{}/file", mountpoint(node, volume))).map_err(|error| error.to_string())
    };
    let stored = skep(node, "backup ls -q offsite");
    assert_eq!(restore("old", "latest").as_deref(), Ok("before the backup"));
    let data_id = wait_until(Duration::from_secs(90), "the stored data to get an ID", || {
        let id = skep(node, "volume ls --all-nodes --filter name=saved --format {{.DataID}}");
        if id.is_empty() { Err(skep(node, "volume ls --all-nodes")) } else { Ok(id) }
    });
    let back_up = |keep: u8| skep(node, &format!("volume backup saved --target offsite --keep-last {keep}"));
    let (stored_id, newest) = if has_data_ids {
        (data_id.as_str(), back_up(2))
    } else {
        back_up(1);
        ("", back_up(1))
    };
    assert_eq!(
        skep(node, "backup ls offsite --format {{.ID}}:{{.DataID}}"),
        format!("{stored}:{stored_id}\n{newest}:{data_id}")
    );
    skep(node, "backup prune offsite");
    skep(node, "backup check offsite --read-data");
    assert_eq!(restore("new", "latest").as_deref(), Ok("after the backup"));
    assert_eq!(restore("saved", &stored).as_deref(), Ok("before the backup"));
    swarm::wait_running(node, "routed", 1);
}
