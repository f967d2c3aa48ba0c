//! Writes tests/fixtures/COMMIT.tar.gz for each earlier release that has none: a node's root as that release leaves it.
//! Run it as root after `.ci/releases`.

use anyhow::Result;
use skep_tests::Lab;
use skep_tests::program::tool;
use skep_tests::releases::{ALL, FIXTURE_ADDRESS};

fn main() -> Result<()> {
    for release in ALL.into_iter().filter(|release| !release.fixture().exists()) {
        let lab = Lab::without_images(1)?;
        let node = lab.node(1).clone().with_binary(release.binary()?);
        node.namespace.tool(&["ip", "address", "add", FIXTURE_ADDRESS, "dev", "eth0"])?;
        // Ten years, so that the node's certificate is valid whenever the tests run.
        node.skep(&["swarm", "init", "--advertise-addr", FIXTURE_ADDRESS, "--cert-expiry", "87600h"]).success()?;
        release.populate(&lab, &node)?;
        node.skep(&["stop", "-t", "0", "box"]).success()?;
        node.reboot()?;
        let (archive, root) = (release.fixture().display().to_string(), node.root.display().to_string());
        tool(&["tar", "--xattrs", "--xattrs-include=*", "--sparse", "-czf", &archive, "-C", &root, "."])?;
    }
    Ok(())
}
