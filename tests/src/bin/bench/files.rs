//! Images and files of realistic size, built from this host's own files so that they compress and read like real ones.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use serde_json::json;
use skep_tests::images::layer::{Layer, LayerBuilder, Packing};
use skep_tests::images::tutorial::busybox_program;
use skep_tests::images::{Format, Image};

/// A file takes at most `1 / PART` of a layer; most are much smaller.
const PART: usize = 8;

/// The files below /usr/lib in the order of their paths.
fn files() -> impl Iterator<Item = PathBuf> {
    let mut pending = vec![PathBuf::from("/usr/lib")];
    std::iter::from_fn(move || {
        loop {
            let path = pending.pop()?;
            let Ok(data) = path.symlink_metadata() else { continue };
            if data.is_file() {
                return Some(path);
            }
            if data.is_dir() {
                let mut inside: Vec<PathBuf> =
                    fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
                inside.sort();
                inside.reverse();
                pending.extend(inside);
            }
        }
    })
}

/// `library/NAME:latest`, which sleeps, with `mib` MiB of files in `layers` layers.
pub(crate) fn image(name: &str, mib: usize, layers: usize) -> Result<Image> {
    let (mut files, size) = (files(), (mib << 20) / layers);
    let layers = (0..layers).map(|number| layer(&mut files, number, size)).collect::<Result<Vec<Layer>>>()?;
    let config = json!({"Cmd": ["/bin/busybox", "sleep", "100000"]});
    Image::build(&format!("library/{name}"), "latest", Format::Docker, &layers, &config)
}

fn layer(files: &mut impl Iterator<Item = PathBuf>, number: usize, size: usize) -> Result<Layer> {
    let mut layer = LayerBuilder::default();
    if number == 0 {
        layer.directory("bin/", 0o755)?.copy("bin/busybox", 0o755, &busybox_program()?)?;
    }
    layer.directory("files/", 0o755)?;
    let (mut count, mut remaining) = (0, size);
    while remaining > 0 {
        let path = files.next().context("this machine has too few files for so large an image")?;
        if path.metadata()?.len() > (size / PART) as u64 {
            continue;
        }
        let data = fs::read(&path)?;
        layer.file(&format!("files/{number}-{count}"), 0o644, &data)?;
        count += 1;
        remaining = remaining.saturating_sub(data.len());
    }
    layer.finish(Packing::Gzip)
}

/// Creates a file of `mib` MiB.
pub(crate) fn file(path: &Path, mib: usize) -> Result<()> {
    let (mut file, mut remaining) = (File::create(path)?, (mib << 20) as u64);
    for source in files() {
        remaining -= io::copy(&mut File::open(source)?.take(remaining), &mut file)?;
        if remaining == 0 {
            return Ok(());
        }
    }
    bail!("this machine has too few files for one of {mib} MiB")
}
