//! Fixtures for moves and backups of volumes: files of every kind, operations, disks and slow links.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use rustix::fs::{XattrFlags, lgetxattr, llistxattr, lsetxattr};

use crate::images::digest;
use crate::namespace::Namespace;
use crate::program::{run, tool};
use crate::{Node, wait_until};

/// The port that moves use.
pub const TRANSFER_PORT: u16 = 7946;

const SAMPLE: &str = r#"set -e
mkdir -p empty shared/deep "$(printf %0200d 0)"
echo long >"$(printf %0200d 0)/$(printf %0200d 1)"
echo owned >owned; chown 3000000:1001 owned; chmod 4750 owned
chown 70:70 shared; chmod 3775 shared
echo linked >first; ln first shared/deep/second
ln -s ../first shared/relative; ln -s /nonexistent dangling; chown -h 5:6 dangling
mkfifo fifo
: >nothing; chmod 0 nothing
echo odd >"$(printf 'caf\351 "a\\b"\nc')"
echo whiteout >.wh.first
echo acl >acl
truncate -s 4M sparse; echo middle >>sparse; truncate -s 8M sparse
touch -h -d @1500000000.123456789 owned dangling shared"#;

/// The directory with the files of a volume.
#[must_use]
pub fn path(node: &Node, volume: &str) -> PathBuf {
    node.root.join("volumes").join(volume).join("_data")
}

/// The names of the volumes on `node`.
#[must_use]
#[track_caller]
pub fn names(node: &Node) -> Vec<String> {
    node.skep(&["volume", "ls", "-q"]).ok().lines().map(str::to_owned).collect()
}

/// Waits until `node` has exactly these volumes.
#[track_caller]
pub fn wait_names(node: &Node, expected: &[&str]) {
    wait_until(Duration::from_secs(90), &format!("{} to have the volumes {expected:?}", node.name), || {
        let names = names(node);
        (names == expected).then_some(()).ok_or(format!("{names:?}"))
    });
}

/// The name of the one volume on `node` that begins with `prefix`, once it exists.
#[must_use]
#[track_caller]
pub fn find(node: &Node, prefix: &str) -> String {
    wait_until(Duration::from_secs(60), &format!("one volume {prefix}* on {}", node.name), || {
        let names = names(node);
        match names.iter().filter(|name| name.starts_with(prefix)).collect::<Vec<_>>()[..] {
            [name] => Ok(name.clone()),
            _ => Err(format!("{names:?}")),
        }
    })
}

/// Waits until the operation `id` is in one of `states`, and returns that state and its message.
///
/// # Panics
/// When it ends in another state.
#[track_caller]
pub fn wait_state(manager: &Node, id: &str, states: &[&str]) -> (String, String) {
    let found = wait_until(Duration::from_secs(120), &format!("operation {id} to be {states:?}"), || {
        let listed = manager.skep(&["volume", "ps", "--format", "{{.ID}}|{{.State}}|{{.Message}}"]);
        let mut rows = listed.stdout.lines().filter_map(|line| line.split_once('|'));
        let row = rows.find(|(short, _)| !short.is_empty() && id.starts_with(short));
        row.and_then(|(_, rest)| rest.split_once('|'))
            .filter(|(state, _)| states.contains(state) || ["complete", "failed"].contains(state))
            .map(|(state, message)| (state.to_owned(), message.to_owned()))
            .ok_or(listed.to_string())
    });
    assert!(states.contains(&found.0.as_str()), "operation {id} is {found:?}, not {states:?}");
    found
}

/// Writes a file of `mib` MiB that neither compresses nor deduplicates.
///
/// # Errors
/// When it cannot be written.
pub fn write_random(path: &Path, mib: u64) -> Result<()> {
    io::copy(&mut File::open("/dev/urandom")?.take(mib << 20), &mut File::create(path)?)?;
    Ok(())
}

/// The directory `sample` in a volume, with every kind of file and metadata that must survive a copy.
pub struct Sample(BTreeMap<PathBuf, String>);

impl Sample {
    /// Creates it below `volume`.
    ///
    /// # Errors
    /// When the file system lacks extended attributes or ACLs.
    pub fn create(volume: &Path) -> Result<Self> {
        let root = volume.join("sample");
        fs::create_dir(&root)?;
        run(Command::new("sh").args(["-c", SAMPLE]).current_dir(&root))?.success()?;
        // Version 2, then the tag, permissions and ID of the owner, user 1234, the group, the mask and others.
        let acl =
            [2, 0x6_0001, !0, 0x4_0002, 1234, 0x4_0004, !0, 0x4_0010, !0, 0x20, !0].map(u32::to_le_bytes).concat();
        // CAP_NET_BIND_SERVICE, which a late chown would clear.
        let capability = [0x0200_0001, 1 << 10, 0, 0, 0].map(u32::to_le_bytes).concat();
        for (file, name, value) in [
            ("first", "user.binary", &b"a\0\n\xff"[..]),
            ("shared", "user.note", b"directory"),
            ("shared", "system.posix_acl_default", &acl),
            ("acl", "system.posix_acl_access", &acl),
            ("owned", "security.capability", &capability),
        ] {
            lsetxattr(root.join(file), name, value, XattrFlags::empty())?;
        }
        describe(volume).map(Self)
    }

    /// Compares the copy below `volume` with the original.
    ///
    /// # Panics
    /// When they differ, or the copy has no holes.
    #[track_caller]
    pub fn assert_in(&self, volume: &Path) {
        let copy = describe(volume).unwrap_or_else(|error| panic!("{}: {error:#}", volume.display()));
        for path in self.0.keys().chain(copy.keys()) {
            assert_eq!(copy.get(path), self.0.get(path), "{}", volume.join(path).display());
        }
        let allocated = fs::metadata(volume.join("sample/sparse")).map_or(u64::MAX, |data| data.blocks() * 512);
        assert!(allocated < 2 << 20, "the sparse file takes {allocated} bytes in {}", volume.display());
    }
}

fn describe(volume: &Path) -> Result<BTreeMap<PathBuf, String>> {
    let (mut files, mut pending) = (BTreeMap::new(), vec![volume.join("sample")]);
    while let Some(path) = pending.pop() {
        let data = path.symlink_metadata()?;
        let mut text =
            format!("{:o} {}:{} {}.{}", data.mode(), data.uid(), data.gid(), data.mtime(), data.mtime_nsec());
        if data.is_dir() {
            pending.extend(fs::read_dir(&path)?.flatten().map(|entry| entry.path()));
        } else if data.is_symlink() {
            text += &format!(" -> {}", fs::read_link(&path)?.display());
        } else if data.is_file() {
            text += &format!(" {} links {}", data.nlink(), digest(&fs::read(&path)?));
        }
        let (mut list, mut value) = ([0_u8; 1024], [0_u8; 1024]);
        let length = llistxattr(&path, &mut list[..])?;
        let mut names: Vec<&[u8]> = list[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()).collect();
        // XFS lists each ACL a second time, in its own format.
        names.retain(|name| !name.starts_with(b"trusted.SGI_ACL_"));
        names.sort_unstable();
        for name in names {
            let length = lgetxattr(&path, OsStr::from_bytes(name), &mut value[..])?;
            text += &format!(" {}={}", name.escape_ascii(), value[..length].escape_ascii());
        }
        files.insert(path.strip_prefix(volume)?.to_owned(), text);
    }
    Ok(files)
}

/// Puts the root of `node` on a new file system of this type, on a loop device that goes with the lab.
///
/// # Errors
/// When the kernel or `mkfs` does not know the type.
pub fn format_root(node: &Node, file_system: &str) -> Result<()> {
    let image = node.home.join("disk");
    File::create(&image)?.set_len(1 << 30)?;
    fs::create_dir_all(&node.root)?;
    tool(&[&format!("mkfs.{file_system}"), "-q", &image.to_string_lossy()])?;
    tool(&["mount", "-o", "loop", &image.to_string_lossy(), &node.root.to_string_lossy()]).map(drop)
}

/// Stalls a transfer in the middle: after 1 MiB, drops the large TCP packets of a port that arrive in a namespace. Ends when dropped.
pub struct Stall<'a>(&'a Namespace);

impl<'a> Stall<'a> {
    /// Starts to count the packets to or from `port`.
    ///
    /// # Errors
    /// When nft fails.
    pub fn new(namespace: &'a Namespace, port: u16) -> Result<Self> {
        let [from, to] = ["sport", "dport"]
            .map(|side| format!("tcp {side} {port} meta length > 1400 quota over 1 mbytes counter drop;"));
        let table = format!("table ip stall {{ chain input {{ type filter hook input priority 0; {from} {to} }}; }}");
        namespace.tool(&["nft", &table])?;
        Ok(Self(namespace))
    }

    /// Waits until a transfer has stalled.
    #[track_caller]
    pub fn wait(&self) {
        wait_until(Duration::from_secs(60), "a transfer to stall", || {
            let table = self.0.tool(&["nft", "list table ip stall"]).map_err(|error| error.to_string())?;
            (table.matches("packets 0 ").count() < 2).then_some(()).ok_or(table)
        });
    }
}

impl Drop for Stall<'_> {
    fn drop(&mut self) {
        self.0.tool(&["nft", "delete table ip stall"]).ok();
    }
}
