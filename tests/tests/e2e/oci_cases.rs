//! The requirements of the OCI runtime specification, case by case. Most cases are data, in `oci_cases/`:
//!
//! | key | |
//! |---|---|
//! | `case`, `section` | what the case checks, and the section of the specification or of runc's manual that requires it |
//! | `where` | a script on the host that checks for a required kernel feature; without the feature the case fails, unless it has `otherwise` |
//! | `otherwise` | expected error text on a kernel that lacks the feature |
//! | `vm` | the kind of virtual machine that has the feature; the case runs only there |
//! | `prepare` | a script on the host, before the container is created |
//! | `flags` | extra flags for `create` |
//! | `config` | values to set at paths in config.json; a value is appended to a list, and null removes the key |
//! | `refused` | expected error text; otherwise the container is created, started, waited for and deleted |
//! | `outside` | scripts on the host, and their expected output while the container waits to be started |
//! | `v1`, `v2` | the container's cgroup files at that point, and their expected contents, if the kernel has them |
//! | `inside` | scripts in the container, and their expected output, followed by `failed` if they fail |
//! | `after` | scripts on the host once the container is deleted |
//!
//! In `config`, BUNDLE and CGROUP stand for the bundle's directory and the container's parent cgroup. Scripts on the host get them as
//! `$bundle` and `$cgroup`, along with `$pid` and `$runtime`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use skep_tests::program::exit_code;
use skep_tests::{Finished, wait_until};

use crate::oci::{Bench, TIMEOUT};

/// The state of one running case.
struct Trial<'a> {
    case: &'a Value,
    bench: Bench,
    /// The PID of the container's first process, once it exists.
    pid: String,
    wrong: Vec<String>,
}

/// Runs the cases of a file that need no virtual machine.
fn all_hold(cases: &str) {
    hold(&[cases], |case| case["vm"].is_null());
}

fn hold(files: &[&str], is_chosen: impl Fn(&Value) -> bool) {
    let cases = files.iter().flat_map(|file| serde_json::from_str::<Vec<Value>>(file).unwrap());
    let check_vm =
        |case: &Value| assert!(matches!(case["vm"].as_str(), None | Some("cgroup-v1" | "cgroup-v2")), "{case}");
    let cases: Vec<Value> = cases.inspect(check_vm).filter(is_chosen).collect();
    assert!(!cases.is_empty());
    let mut wrong = Vec::new();
    for case in &cases {
        // Print the case, to identify it if the test aborts.
        eprintln!("{}", case["case"]);
        let mut trial = Trial { case, bench: Bench::new(), pid: String::new(), wrong: Vec::new() };
        trial.go();
        wrong.extend(trial.wrong.iter().map(|wrong| format!("{} ({}): {wrong}", case["case"], case["section"])));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The scripts, or files, that a case names, and what is expected of each.
fn expected<'a>(case: &'a Value, key: &str) -> Vec<(&'a str, &'a str)> {
    let pairs = case[key].as_object().into_iter().flatten();
    pairs.map(|(name, expected)| (name.as_str(), expected.as_str().unwrap())).collect()
}

/// Sets the value at one path in a bundle's config.json.
fn put(config: &mut Value, path: &str, value: &Value) {
    let (parents, name) = path.rsplit_once('/').unwrap_or(("", path));
    let parents = parents.split('/').filter(|name| !name.is_empty());
    match parents.fold(config, |node, name| &mut node[name]) {
        Value::Array(list) => list.push(value.clone()),
        Value::Object(members) if value.is_null() => _ = members.remove(name),
        parent => parent[name] = value.clone(),
    }
}

impl Trial<'_> {
    fn go(&mut self) {
        let unmet = self.case["where"].as_str().filter(|condition| self.host(condition).code != 0);
        let otherwise = unmet.and(self.case["otherwise"].as_str());
        if let (Some(condition), None) = (unmet, otherwise) {
            return self.wrong.push(format!("this host does not meet `{condition}`"));
        }
        if let Some(script) = self.case["prepare"].as_str() {
            let prepared = self.host(script);
            self.check("prepare", &prepared.code.to_string(), "0", &prepared.stderr);
        }
        self.configure();
        let flags = self.case["flags"].as_array().into_iter().flatten().map(|flag| flag.as_str().unwrap());
        let args_for = |operation| [operation].into_iter().chain(flags).chain(["one"]).collect::<Vec<&str>>();
        match otherwise.or(self.case["refused"].as_str()) {
            Some(reason) => {
                let finished = self.bench.oci(&args_for("run"));
                if finished.code != 1 || !finished.stderr.contains(reason) {
                    self.wrong.push(format!("expected an error containing {reason:?}: {finished}"));
                }
            }
            None => match self.bench.make(&args_for("create")) {
                Ok(output) => self.live(&output),
                Err(stderr) => self.wrong.push(stderr),
            },
        }
        self.check_host("after");
        let leaked = self.bench.leftovers();
        if !leaked.is_empty() {
            self.wrong.push(format!("leaked resources: {leaked:?}"));
        }
    }

    /// Takes a created container through to its deletion.
    fn live(&mut self, output: &Path) {
        self.pid = self.bench.state("one")["pid"].to_string();
        self.check_host("outside");
        self.check_limits();
        let started = self.bench.oci(&["start", "one"]);
        self.check("start", &started.code.to_string(), "0", &started.stderr);
        self.bench.wait_for("one", "stopped");
        let output = fs::read_to_string(output).unwrap();
        let mut sections = output.split("---\n");
        for (script, expected) in expected(self.case, "inside") {
            self.check(script, sections.next().unwrap_or("nothing").trim(), expected, "");
        }
        let deleted = self.bench.oci(&["delete", "one"]);
        self.check("delete", &deleted.code.to_string(), "0", &deleted.stderr);
    }

    fn check(&mut self, label: &str, found: &str, expected: &str, details: &str) {
        if found != expected {
            self.wrong.push(format!("{label}: {found:?} instead of {expected:?} {details}"));
        }
    }

    fn cgroup(&self) -> &str {
        self.bench.cgroup.trim_start_matches('/')
    }

    fn configure(&self) {
        let inside = expected(self.case, "inside").into_iter();
        let inside = inside.map(|(script, _)| format!("({script}) 2>/dev/null || echo failed; echo ---\n"));
        self.bench.script(&inside.collect::<String>());
        self.bench.set_cgroup_path("one");
        let changes = self.case["config"]
            .to_string()
            .replace("BUNDLE", self.bench.path("").to_str().unwrap().trim_end_matches('/'));
        let changes: Value = serde_json::from_str(&changes.replace("CGROUP", self.cgroup())).unwrap();
        self.bench.configure(|config| {
            changes.as_object().into_iter().flatten().for_each(|(path, value)| put(config, path, value));
        });
    }

    /// Runs a script on the host, in the bundle's directory.
    fn host(&self, script: &str) -> Finished {
        let directory = self.bench.directory.path();
        let runtime = self.bench.command(&[]);
        let runtime = [runtime.get_program()].into_iter().chain(runtime.get_args()).map(|arg| arg.to_str().unwrap());
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", script]).current_dir(directory).env("bundle", directory).env("cgroup", self.cgroup());
        shell.env("pid", &self.pid).env("runtime", runtime.collect::<Vec<&str>>().join(" "));
        let output = shell.output().unwrap();
        let to_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        Finished {
            command: script.to_owned(),
            code: exit_code(output.status),
            stdout: to_text(&output.stdout),
            stderr: to_text(&output.stderr),
        }
    }

    fn check_host(&mut self, key: &str) {
        for (script, expected) in expected(self.case, key) {
            let finished = self.host(script);
            self.check(script, &finished.stdout, expected, &finished.stderr);
        }
    }

    fn check_limits(&mut self) {
        let root = Path::new("/sys/fs/cgroup");
        let is_unified = root.join("cgroup.controllers").exists();
        for (file, expected) in expected(self.case, if is_unified { "v2" } else { "v1" }) {
            let controller = file.split('.').next().filter(|_| !is_unified).unwrap_or_default();
            let hierarchy = root.join(controller);
            let container_cgroup = hierarchy.join(self.cgroup()).join("one");
            if let Ok(value) = fs::read_to_string(container_cgroup.join(file)) {
                self.check(file, value.trim(), expected, "");
            } else if hierarchy.exists() && !container_cgroup.exists() {
                self.wrong.push(format!("no cgroup {}", container_cgroup.display()));
            }
        }
    }
}

#[test]
fn oci_spec_process_cases_pass() {
    all_hold(include_str!("oci_cases/process.json"));
}

#[test]
fn oci_spec_file_system_cases_pass() {
    all_hold(include_str!("oci_cases/files.json"));
}

#[test]
fn oci_runtime_applies_kernel_settings_as_the_spec_requires() {
    all_hold(include_str!("oci_cases/kernel.json"));
}

#[test]
fn oci_spec_cgroup_cases_pass() {
    all_hold(include_str!("oci_cases/cgroups.json"));
}

#[test]
fn oci_spec_hook_cases_pass() {
    all_hold(include_str!("oci_cases/hooks.json"));
}

#[test]
fn oci_runc_exec_compatibility_cases_pass() {
    all_hold(include_str!("oci_cases/exec.json"));
}

/// Covers the OCI runtime spec's config-linux.md, section Namespaces, field `path`.
#[test]
fn oci_container_joins_existing_namespaces_by_path() {
    const KINDS: [(&str, &str, &str); 6] = [
        ("cgroup", "cgroup", "cgroup"),
        ("ipc", "ipc", "ipc"),
        ("network", "net", "net"),
        ("pid", "pid", "pid_for_children"),
        ("time", "time", "time_for_children"),
        ("uts", "uts", "uts"),
    ];
    let bench = Bench::new();
    let mut other = Command::new("unshare")
        .args(["--cgroup", "--ipc", "--net", "--pid", "--time", "--uts", "--fork", "--kill-child", "sleep", "1000"])
        .spawn()
        .unwrap();
    let of_other = format!("/proc/{}", other.id());
    wait_until(TIMEOUT, "the first process of another namespace", || {
        let children = fs::read_to_string(format!("{of_other}/task/{}/children", other.id())).unwrap();
        if children.is_empty() { Err("there is none".to_owned()) } else { Ok(()) }
    });
    bench.script("exec sleep 1000");
    bench.configure(|config| {
        let others =
            KINDS.iter().map(|(kind, _, file)| json!({ "type": kind, "path": format!("{of_other}/ns/{file}") }));
        config["linux"]["namespaces"] = others.chain([json!({ "type": "mount" })]).collect();
    });
    bench.create("one");
    bench.oci(&["start", "one"]).ok();
    let pid = bench.state("one")["pid"].to_string();
    for (kind, ns_name, file) in KINDS {
        let namespace = |path: String| fs::read_link(path).unwrap();
        assert_eq!(
            namespace(format!("/proc/{pid}/ns/{ns_name}")),
            namespace(format!("{of_other}/ns/{file}")),
            "{kind}"
        );
    }
    bench.oci(&["delete", "--force", "one"]).ok();
    assert_eq!(bench.leftovers(), Vec::<PathBuf>::new());
    other.kill().unwrap();
    other.wait().unwrap();
}

/// Covers the OCI runtime spec's runtime.md, section Operations.
#[test]
fn invalid_oci_operations_fail_without_changing_state() {
    const ALL: [&str; 9] = [
        "delete ID",
        "exec ID busybox true",
        "kill ID",
        "pause ID",
        "ps ID",
        "resume ID",
        "start ID",
        "state ID",
        "update --pids-limit 9 ID",
    ];
    let bench = Bench::new();
    let oci = |operation: &str, id: &str| {
        bench.oci(&operation.split(' ').map(|arg| if arg == "ID" { id } else { arg }).collect::<Vec<_>>())
    };
    bench.script("exec sleep 1000");
    bench.create("one");
    let states: [(&str, &[&str], &[&str]); 4] = [
        ("created", &[], &["create ID", "resume ID"]),
        ("running", &["start ID"], &["create ID", "start ID", "resume ID", "delete ID"]),
        ("paused", &["pause ID"], &["create ID", "start ID", "pause ID", "delete ID", "exec ID busybox true"]),
        (
            "stopped",
            &["resume ID", "kill ID KILL"],
            &["create ID", "start ID", "kill ID", "pause ID", "resume ID", "exec ID busybox true"],
        ),
    ];
    for (status, steps, refused) in states {
        for step in steps {
            oci(step, "one").ok();
        }
        bench.wait_for("one", status);
        let before = bench.state("one");
        for operation in refused {
            let finished = oci(operation, "one");
            assert_ne!(finished.code, 0, "{status}: {finished}");
            assert_eq!(bench.state("one"), before, "{operation}");
        }
    }
    oci("delete ID", "one").ok();
    for operation in ALL {
        for id in ["one", ""] {
            let finished = oci(operation, id);
            assert_ne!(finished.code, 0, "{finished}");
        }
    }
}

/// Covers the OCI runtime spec's runtime.md, section Kill.
#[test]
fn oci_kill_delivers_signals_to_container_process() {
    let bench = Bench::new();
    bench.script(
        "for name in TERM USR1 USR2; do trap \"echo $name\" $name; done; echo ready; \
         while :; do sleep 1000 & wait $!; done",
    );
    let output = bench.create("one");
    let wait_for_line = |line: &str| {
        wait_until(TIMEOUT, line, || {
            let printed = fs::read_to_string(&output).unwrap();
            if printed.ends_with(&format!("{line}\n")) { Ok(()) } else { Err(printed) }
        });
    };
    bench.oci(&["start", "one"]).ok();
    wait_for_line("ready");
    for name in ["TERM", "USR1", "USR2"] {
        bench.oci(&["kill", "one", name]).ok();
        wait_for_line(name);
    }
}

/// Only in a virtual machine, whose kernel is known to have what they need.
mod in_vm {
    use super::*;

    const FILES: [&str; 6] = [
        include_str!("oci_cases/cgroups.json"),
        include_str!("oci_cases/exec.json"),
        include_str!("oci_cases/files.json"),
        include_str!("oci_cases/hooks.json"),
        include_str!("oci_cases/kernel.json"),
        include_str!("oci_cases/process.json"),
    ];

    #[test]
    fn cases_for_cgroup_v1() {
        hold(&FILES, |case| case["vm"] == "cgroup-v1");
    }

    #[test]
    fn cases_for_cgroup_v2() {
        hold(&FILES, |case| case["vm"] == "cgroup-v2" || case["vm"].is_null() && case["v2"].is_object());
    }
}
