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

/// A mock of systemd's scope API: moves the given process into a scope, and records each call.
struct Systemd {
    directory: tempfile::TempDir,
    slice: String,
    calls: Arc<Mutex<Vec<String>>>,
}

impl Systemd {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(directory.path().join("private")).unwrap();
        let slice = format!("skep{}.slice", std::process::id());
        let calls = Arc::new(Mutex::new(Vec::new()));
        let (memory, scope) = (Arc::clone(&calls), Path::new(&slice).join("cri-one.scope"));
        // The thread runs until the test process exits.
        std::thread::spawn(move || {
            let on_call = |call: &[u8]| -> io::Result<()> {
                let text = String::from_utf8_lossy(call).into_owned();
                if text.contains("StartTransientUnit") {
                    make_scope(&scope, process_of(call))?;
                }
                memory.lock().unwrap().push(text);
                Ok(())
            };
            for client in listener.incoming() {
                serve(client.unwrap(), 0, on_call).unwrap();
            }
        });
        Self { directory, slice, calls }
    }

    /// Whether any recorded call contains all of `fragments`.
    fn received_call(&self, fragments: &[&str]) -> bool {
        self.calls.lock().unwrap().iter().any(|call| fragments.iter().all(|fragment| call.contains(fragment)))
    }
}

impl Drop for Systemd {
    fn drop(&mut self) {
        remove_cgroup(&self.slice);
    }
}

/// Serves one client, which authenticates as `user`, until it disconnects. Passes each call to `on_call`.
pub(crate) fn serve(client: UnixStream, user: u32, on_call: impl Fn(&[u8]) -> io::Result<()>) -> io::Result<()> {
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
        on_call(&call)?;
        // A D-Bus method return without header fields.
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

/// Runs a command with `directory` mounted as /run/systemd.
fn run_with_mock_systemd(bench: &Bench, directory: &Path, oci_args: &[&str]) -> Finished {
    let setup = "mount -t tmpfs tmpfs /run && mkdir /run/systemd && mount -o bind \"$0\" /run/systemd && exec \"$@\"";
    let inner = bench.command(oci_args);
    let mut command = Command::new("unshare");
    command.args(["-m", "sh", "-c", setup]).arg(directory).arg(inner.get_program()).args(inner.get_args());
    bench.finish(command.current_dir(bench.path("")))
}

#[test]
fn oci_systemd_cgroup_flag_puts_container_in_systemd_scope() {
    let (bench, systemd) = (Bench::new(), Systemd::new());
    let run = |args: &[&str]| run_with_mock_systemd(&bench, systemd.directory.path(), args);
    bench.configure(|config| {
        config["process"]["args"] = json!(["sleep", "1000"]);
        config["linux"]["cgroupsPath"] = json!(format!("{}:cri:one", systemd.slice));
        config["linux"]["resources"]["pids"] = json!({ "limit": 20 });
        config["linux"]["resources"]["memory"] = json!({ "limit": 64 << 20 });
    });
    run(&["--systemd-cgroup", "create", "one"]).ok();
    assert!(systemd.received_call(&[
        "StartTransientUnit",
        "cri-one.scope",
        &systemd.slice,
        "Delegate",
        "TasksMax",
        "Memory"
    ]));
    let state: serde_json::Value = serde_json::from_str(&bench.oci(&["state", "one"]).ok()).unwrap();
    let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", state["pid"])).unwrap();
    let scope_path = format!("/{}/cri-one.scope", systemd.slice);
    assert!(cgroups.lines().any(|line| line.ends_with(&scope_path)), "{cgroups}");
    // Only the container remains in the scope, and the limits sent to systemd apply.
    assert_eq!(bench.oci(&["ps", "-f", "json", "one"]).ok(), format!("[{}]", state["pid"]));
    let stats = bench.oci(&["events", "--stats", "one"]).ok();
    assert!(stats.contains(&format!("\"limit\":{}", 64 << 20)) && stats.contains("\"limit\":20"), "{stats}");
    run(&["update", "--pids-limit", "30", "one"]).ok();
    assert!(systemd.received_call(&["SetUnitProperties", "cri-one.scope", "TasksMax"]));
    assert!(!systemd.received_call(&["StopUnit"]));
    run(&["delete", "--force", "one"]).ok();
    assert!(systemd.received_call(&["StopUnit", "cri-one.scope"]));
}

#[test]
fn oci_systemd_cgroup_flag_fails_on_bad_path_or_missing_systemd() {
    let bench = Bench::new();
    let empty_dir = tempfile::tempdir().unwrap();
    let create = ["--systemd-cgroup", "create", "one"];
    bench.configure(|config| config["linux"]["cgroupsPath"] = json!("/a/b"));
    let expected = "expected cgroupsPath to be of format \\\"slice:prefix:name\\\" for systemd cgroups";
    run_with_mock_systemd(&bench, empty_dir.path(), &create).fails_saying(1, &[expected]);
    bench.configure(|config| config["linux"]["cgroupsPath"] = json!("system.slice:skep-test:one"));
    run_with_mock_systemd(&bench, empty_dir.path(), &create)
        .fails_saying(1, &["--systemd-cgroup needs systemd", "cgroupfs"]);
    bench.oci(&["state", "one"]).fails_saying(1, &["container does not exist"]);
}
