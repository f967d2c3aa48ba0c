//! Measures `migrate docker` with a volume of 1 GiB, of which 1 % changes between the preparation and the switch.

use std::fs::File;
use std::os::unix::fs::FileExt;

use anyhow::Result;
use skep_tests::Lab;
use skep_tests::dockerd::Dockerd;
use skep_tests::volumes::write_random;

use crate::measure::{Table, Target, timed};

const MIB: u64 = 1024;
const PAGE_BYTES: usize = 8192;
const SWITCH: &str = "migrate docker --switch";

/// Prints medians of `rounds`. The changed pages are spread over one file, which is the worst case.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    let mut table = Table::with_columns(vec!["skep"]);
    for _ in 0..rounds {
        let lab = Lab::new(1)?;
        let (node, mut dockerd) = (lab.node(1), Dockerd::start(&lab, lab.node(1), &[])?);
        dockerd
            .docker(&["run", "-d", "--stop-signal=KILL", "--volume=data:/data", "busybox", "sleep", "9999"])
            .success()?;
        let (path, from) = (dockerd.root.join("volumes/data/_data/table"), dockerd.address());
        write_random(&path, MIB)?;
        let migrate = |flag| timed(&mut node.command(&["migrate", "docker", "--from", &from, flag]));
        table.add("migrate docker", "skep", migrate("--force")?);
        let file = File::options().write(true).open(&path)?;
        (0..MIB << 20).step_by(100 * PAGE_BYTES).try_for_each(|offset| file.write_all_at(&[1; PAGE_BYTES], offset))?;
        dockerd.stop()?;
        table.add(SWITCH, "skep", migrate("--switch")?);
        node.skep(&["run", "--rm", "--volume=data:/data", "busybox", "touch", "/data/row"]).success()?;
        table.add("migrate docker --back", "skep", migrate("--back")?);
    }
    println!("\na move from Docker with a volume of {MIB} MiB");
    table.print(&[(SWITCH, Target::Most(5000.0))]);
    Ok(())
}
