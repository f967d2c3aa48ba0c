//! The routes, certificates and backups that a release stores for the upgrade tests.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;

use super::IMAGE;
use crate::program::tool;
use crate::{Finished, Lab, Node, swarm, wait_until};

/// The directory of the repository and the clients' files. It is below the node's root, so that a fixture contains it.
pub(super) fn external_directory(node: &Node) -> String {
    node.root.join("external").display().to_string()
}

pub(super) fn root_link(node: &Node) -> PathBuf {
    node.home.join(format!("root-{}", std::process::id()))
}

fn split(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Runs skep with the words of `line`, in which `~` stands for a space.
#[track_caller]
pub(super) fn run(node: &Node, line: &str) -> Finished {
    let words = Vec::from_iter(line.split_whitespace().map(|word| word.replace('~', " ")));
    node.skep(&Vec::from_iter(words.iter().map(String::as_str)))
}

#[track_caller]
pub(super) fn skep(node: &Node, line: &str) -> String {
    run(node, line).ok()
}

/// Runs a command whose last argument is a file with `content`.
#[track_caller]
pub(super) fn store(node: &Node, line: &str, content: &str) -> Result<()> {
    let path = node.home.join("content");
    fs::write(&path, content)?;
    skep(node, &format!("{line} {}", path.display()));
    Ok(())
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
        store(node, &format!("secret create {name}"), &(content + "\n"))?;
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

pub(super) fn verify_routes(lab: &Lab, node: &Node) {
    wait_for_response(lab, node, "shop.internal", "https://shop.internal/from-image", "image data:200");
    wait_for_response(lab, node, "shop.test", "--user alice:sesame https://shop.test/from-image", "image data:200");
    wait_for_response(lab, node, "shop.test", "--user alice:wrong -o /dev/null https://shop.test/from-image", ":401");
}

/// Repeats curl's `request` until it yields `expected`, which is BODY:STATUS. The client trusts only the certificate that it saved as
/// `trusted` before the upgrade.
#[track_caller]
pub(super) fn wait_for_response(lab: &Lab, node: &Node, trusted: &str, request: &str, expected: &str) {
    let (directory, address) = (external_directory(node), node.address);
    let curl = format!(
        "curl -q -sS --noproxy * --max-time 10 --cacert {directory}/{trusted}.pem --connect-to ::{address}: \
         --write-out :%{{http_code}} {request}"
    );
    wait_until(Duration::from_secs(90), &format!("{expected} from {request}"), || {
        let response = lab.switch.tool(&split(&curl)).map_err(|error| error.to_string())?;
        (response == expected).then_some(()).ok_or(response)
    });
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
