//! The time from the Debian package of `make dist` to a first container, on a new server with systemd.

use anyhow::Result;
use skep_tests::server::Server;
use skep_tests::{Lab, skep};

use crate::measure::{Table, Target, timed};

const TOTAL: &str = "package to first container";

/// Prints medians of `rounds`.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    let package = skep::target().join(concat!("packages/skep_", env!("CARGO_PKG_VERSION"), "-1_amd64.deb"));
    if !package.exists() {
        println!("\nthe installation is left out: run `make dist` for {}", package.display());
        return Ok(());
    }
    let mut table = Table::with_columns(vec!["skep"]);
    for _ in 0..rounds {
        let lab = Lab::new(1)?;
        let server = Server::boot(&lab, 1, &[])?;
        server.upload(&package, "/srv/skep.deb")?;
        // As on a real server, dpkg syncs what it unpacks.
        server.sh("rm /etc/dpkg/dpkg.cfg.d/99mmdebstrap").success()?;
        let install = timed(&mut server.shell("apt-get install -y /srv/skep.deb"))?;
        let run = timed(&mut server.shell("skep run --rm busybox true"))?;
        table.add("apt-get install", "skep", install);
        table.add("pull and run", "skep", run);
        table.add(TOTAL, "skep", install + run);
    }
    table.print(&[(TOTAL, Target::Most(10_000.0))]);
    Ok(())
}
