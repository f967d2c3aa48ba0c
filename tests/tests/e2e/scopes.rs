//! Bundles of engines that leave cgroups to systemd: `skep oci --systemd-cgroup`.

use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use serde_json::json;
use skep_tests::Finished;

use crate::oci::{Bench, remove_cgroup};

/// Stands in for systemd, as far as it is asked for scopes: puts who it is told of into one, and remembers what it was asked.
struct Systemd {
    directory: tempfile::TempDir,
    slice: String,
    asked: Arc<Mutex<Vec<String>>>,
}

impl Systemd {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(directory.path().join("private")).unwrap();
        let slice = format!("skep{}.slice", std::process::id());
        let asked = Arc::new(Mutex::new(Vec::new()));
        let (memory, scope) = (Arc::clone(&asked), Path::new(&slice).join("cri-one.scope"));
        // It ends with the tests.
        std::thread::spawn(move || {
            let hear = |call: &[u8]| -> io::Result<()> {
                let text = String::from_utf8_lossy(call).into_owned();
                if text.contains("StartTransientUnit") {
                    make_scope(&scope, process_of(call))?;
                }
                memory.lock().unwrap().push(text);
                Ok(())
            };
            for client in listener.incoming() {
                serve(client.unwrap(), 0, hear).unwrap();
            }
        });
        Self { directory, slice, asked }
    }

    /// Whether a call has all these words in it.
    fn was_asked(&self, words: &[&str]) -> bool {
        self.asked.lock().unwrap().iter().any(|call| words.iter().all(|word| call.contains(word)))
    }
}

impl Drop for Systemd {
    fn drop(&mut self) {
        remove_cgroup(&self.slice);
    }
}

/// Answers one client, who says that he is this user, until he leaves. `hear` is told each call.
pub(crate) fn serve(client: UnixStream, user: u32, hear: impl Fn(&[u8]) -> io::Result<()>) -> io::Result<()> {
    let mut client = BufReader::new(client);
    let mut line = String::new();
    client.read_line(&mut line)?;
    let digits: String = user.to_string().bytes().map(|digit| format!("{digit:x}")).collect();
    assert_eq!(line, format!("\0AUTH EXTERNAL {digits}\r\n"));
    assert_eq!(client.buffer(), b"BEGIN\r\n", "later, it may come with a call, which systemd overlooks then");
    client.get_mut().write_all(b"OK 0\r\n")?;
    client.read_line(&mut line)?;
    let mut head = [0; 16];
    while client.read_exact(&mut head).is_ok() {
        let number = |at: usize| u32::from_le_bytes(head[at..at + 4].try_into().unwrap()) as usize;
        let mut call = vec![0; number(12).next_multiple_of(8) + number(4)];
        client.read_exact(&mut call)?;
        hear(&call)?;
        // A return without fields.
        client.get_mut().write_all(&[b'l', 2, 0, 1, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0])?;
    }
    Ok(())
}

/// The first number of the property `PIDs`, whose type is `au`.
pub(crate) fn process_of(call: &[u8]) -> u32 {
    let name = b"PIDs\0\x02au\0";
    let end = call.windows(name.len()).position(|window| window == name).unwrap() + name.len();
    let first = end.next_multiple_of(4) + 4;
    u32::from_le_bytes(call[first..first + 4].try_into().unwrap())
}

fn make_scope(scope: &Path, process: u32) -> io::Result<()> {
    let legacy = PathBuf::from("/sys/fs/cgroup/systemd");
    let root = if legacy.exists() { legacy } else { PathBuf::from("/sys/fs/cgroup") };
    fs::create_dir_all(root.join(scope))?;
    fs::write(root.join(scope).join("cgroup.procs"), process.to_string())
}

/// A command on a machine on which systemd would listen in this directory.
fn beside(bench: &Bench, directory: &Path, words: &[&str]) -> Finished {
    let place = "mount -t tmpfs tmpfs /run && mkdir /run/systemd && mount -o bind \"$0\" /run/systemd && exec \"$@\"";
    let inner = bench.command(words);
    let mut command = Command::new("unshare");
    command.args(["-m", "sh", "-c", place]).arg(directory).arg(inner.get_program()).args(inner.get_args());
    bench.finish(command.current_dir(bench.path("")))
}

#[test]
fn systemd_has_a_scope_for_the_container() {
    let (bench, systemd) = (Bench::new(), Systemd::new());
    let ask = |words: &[&str]| beside(&bench, systemd.directory.path(), words);
    bench.configure(|config| {
        config["process"]["args"] = json!(["sleep", "1000"]);
        config["linux"]["cgroupsPath"] = json!(format!("{}:cri:one", systemd.slice));
        config["linux"]["resources"]["pids"] = json!({ "limit": 20 });
        config["linux"]["resources"]["memory"] = json!({ "limit": 64 << 20 });
    });
    ask(&["--systemd-cgroup", "create", "one"]).ok();
    assert!(systemd.was_asked(&[
        "StartTransientUnit",
        "cri-one.scope",
        &systemd.slice,
        "Delegate",
        "TasksMax",
        "Memory"
    ]));
    let state: serde_json::Value = serde_json::from_str(&bench.oci(&["state", "one"]).ok()).unwrap();
    let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", state["pid"])).unwrap();
    let place = format!("/{}/cri-one.scope", systemd.slice);
    assert!(cgroups.lines().any(|line| line.ends_with(&place)), "{cgroups}");
    // Nobody has stayed there but the container, and what systemd was told holds.
    assert_eq!(bench.oci(&["ps", "-f", "json", "one"]).ok(), format!("[{}]", state["pid"]));
    let stats = bench.oci(&["events", "--stats", "one"]).ok();
    assert!(stats.contains(&format!("\"limit\":{}", 64 << 20)) && stats.contains("\"limit\":20"), "{stats}");
    ask(&["update", "--pids-limit", "30", "one"]).ok();
    assert!(systemd.was_asked(&["SetUnitProperties", "cri-one.scope", "TasksMax"]));
    assert!(!systemd.was_asked(&["StopUnit"]));
    ask(&["delete", "--force", "one"]).ok();
    assert!(systemd.was_asked(&["StopUnit", "cri-one.scope"]));
}

#[test]
fn without_systemd_the_flag_is_named() {
    let bench = Bench::new();
    let nobody = tempfile::tempdir().unwrap();
    let create = ["--systemd-cgroup", "create", "one"];
    bench.configure(|config| config["linux"]["cgroupsPath"] = json!("/a/b"));
    let words = "expected cgroupsPath to be of format \\\"slice:prefix:name\\\" for systemd cgroups";
    beside(&bench, nobody.path(), &create).fails_saying(1, &[words]);
    bench.configure(|config| config["linux"]["cgroupsPath"] = json!("system.slice:skep-test:one"));
    beside(&bench, nobody.path(), &create).fails_saying(1, &["--systemd-cgroup needs systemd", "cgroupfs"]);
    bench.oci(&["state", "one"]).fails_saying(1, &["container does not exist"]);
}
