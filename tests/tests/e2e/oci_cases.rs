//! What the OCI runtime specification asks of a runtime, case by case. Most are data, in `oci_cases/`:
//!
//! | key | |
//! |---|---|
//! | `case`, `section` | what it is about, and where the specification, or runc's manual, says so |
//! | `where` | what the case needs of the kernel, as a script on the host; without it the case fails, unless it has `otherwise` |
//! | `otherwise` | words of the refusal on a kernel that lacks that |
//! | `vm` | the kind of virtual machine that has it; the case runs only there |
//! | `prepare` | a script on the host, before the container is made |
//! | `flags` | of `create` |
//! | `config` | what a place in config.json holds; in a list it is one more, and null takes away |
//! | `refused` | words of the error; otherwise the container is made, started, waited for and deleted |
//! | `outside` | scripts on the host, and what they say while the container waits to be started |
//! | `v1`, `v2` | files of the container's cgroups then, and what is in them, if the kernel has them |
//! | `inside` | scripts in the container, and what they say; `failed` after that, if they fail |
//! | `after` | scripts on the host once the container is deleted |
//!
//! In `config`, BUNDLE and CGROUP stand for the bundle's directory and the cgroup around the container's, which scripts on the host
//! know as `$bundle` and `$cgroup`, beside `$pid` and `$runtime`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use skep_tests::program::exit_code;
use skep_tests::{Finished, wait_until};

use crate::oci::{Bench, PATIENCE};

/// One case, as it goes.
struct Trial<'a> {
    case: &'a Value,
    bench: Bench,
    /// The container's first process, once it is there.
    pid: String,
    wrong: Vec<String>,
}

/// Runs the cases of a file that need no virtual machine.
fn all_hold(cases: &str) {
    hold(&[cases], |case| case["vm"].is_null());
}

fn hold(files: &[&str], is_chosen: impl Fn(&Value) -> bool) {
    let cases = files.iter().flat_map(|file| serde_json::from_str::<Vec<Value>>(file).unwrap());
    let known = |case: &Value| assert!(matches!(case["vm"].as_str(), None | Some("cgroup-v1" | "cgroup-v2")), "{case}");
    let cases: Vec<Value> = cases.inspect(known).filter(is_chosen).collect();
    assert!(!cases.is_empty());
    let mut wrong = Vec::new();
    for case in &cases {
        // For whoever reads why the test has ended in the middle.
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

/// Changes one place in a bundle's config.json.
fn put(config: &mut Value, path: &str, value: &Value) {
    let (parents, name) = path.rsplit_once('/').unwrap_or(("", path));
    let parents = parents.split('/').filter(|name| !name.is_empty());
    match parents.fold(config, |place, name| &mut place[name]) {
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
            return self.wrong.push(format!("this machine does not meet `{condition}`"));
        }
        if let Some(script) = self.case["prepare"].as_str() {
            let prepared = self.host(script);
            self.check("prepare", &prepared.code.to_string(), "0", &prepared.stderr);
        }
        self.configure();
        let flags = self.case["flags"].as_array().into_iter().flatten().map(|flag| flag.as_str().unwrap());
        let words = |operation| [operation].into_iter().chain(flags).chain(["one"]).collect::<Vec<&str>>();
        match otherwise.or(self.case["refused"].as_str()) {
            Some(reason) => {
                let finished = self.bench.oci(&words("run"));
                if finished.code != 1 || !finished.stderr.contains(reason) {
                    self.wrong.push(format!("not refused for {reason:?}: {finished}"));
                }
            }
            None => match self.bench.make(&words("create")) {
                Ok(output) => self.live(&output),
                Err(said) => self.wrong.push(said),
            },
        }
        self.check_host("after");
        let left = self.bench.leftovers();
        if !left.is_empty() {
            self.wrong.push(format!("left: {left:?}"));
        }
    }

    /// From a container that was made to one that is gone.
    fn live(&mut self, output: &Path) {
        self.pid = self.bench.state("one")["pid"].to_string();
        self.check_host("outside");
        self.check_limits();
        let started = self.bench.oci(&["start", "one"]);
        self.check("start", &started.code.to_string(), "0", &started.stderr);
        self.bench.wait_for("one", "stopped");
        let output = fs::read_to_string(output).unwrap();
        let mut said = output.split("---\n");
        for (script, expected) in expected(self.case, "inside") {
            self.check(script, said.next().unwrap_or("nothing").trim(), expected, "");
        }
        let deleted = self.bench.oci(&["delete", "one"]);
        self.check("delete", &deleted.code.to_string(), "0", &deleted.stderr);
    }

    fn check(&mut self, what: &str, found: &str, expected: &str, more: &str) {
        if found != expected {
            self.wrong.push(format!("{what}: {found:?} instead of {expected:?} {more}"));
        }
    }

    fn cgroup(&self) -> &str {
        self.bench.cgroup.trim_start_matches('/')
    }

    fn configure(&self) {
        let inside = expected(self.case, "inside").into_iter();
        let inside = inside.map(|(script, _)| format!("({script}) 2>/dev/null || echo failed; echo ---\n"));
        self.bench.script(&inside.collect::<String>());
        self.bench.place("one");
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
        let runtime = [runtime.get_program()].into_iter().chain(runtime.get_args()).map(|word| word.to_str().unwrap());
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", script]).current_dir(directory).env("bundle", directory).env("cgroup", self.cgroup());
        shell.env("pid", &self.pid).env("runtime", runtime.collect::<Vec<&str>>().join(" "));
        let output = shell.output().unwrap();
        let said = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        Finished {
            command: script.to_owned(),
            code: exit_code(output.status),
            stdout: said(&output.stdout),
            stderr: said(&output.stderr),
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
            let own = hierarchy.join(self.cgroup()).join("one");
            if let Ok(value) = fs::read_to_string(own.join(file)) {
                self.check(file, value.trim(), expected, "");
            } else if hierarchy.exists() && !own.exists() {
                self.wrong.push(format!("no cgroup {}", own.display()));
            }
        }
    }
}

#[test]
fn a_program_has_the_surroundings_that_its_bundle_names() {
    all_hold(include_str!("oci_cases/process.json"));
}

#[test]
fn a_container_has_the_files_that_its_bundle_names() {
    all_hold(include_str!("oci_cases/files.json"));
}

#[test]
fn the_kernel_shows_a_container_what_its_bundle_says() {
    all_hold(include_str!("oci_cases/kernel.json"));
}

#[test]
fn a_container_may_use_what_its_bundle_allows() {
    all_hold(include_str!("oci_cases/cgroups.json"));
}

#[test]
fn hooks_are_run_as_the_specification_has_it() {
    all_hold(include_str!("oci_cases/hooks.json"));
}

#[test]
fn whoever_drives_runc_is_understood() {
    all_hold(include_str!("oci_cases/exec.json"));
}

/// config-linux.md: Namespaces, path.
#[test]
fn namespaces_may_be_those_of_others() {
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
    wait_until(PATIENCE, "the first process of another namespace", || {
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
    for (kind, own, file) in KINDS {
        let namespace = |path: String| fs::read_link(path).unwrap();
        assert_eq!(namespace(format!("/proc/{pid}/ns/{own}")), namespace(format!("{of_other}/ns/{file}")), "{kind}");
    }
    bench.oci(&["delete", "--force", "one"]).ok();
    assert_eq!(bench.leftovers(), Vec::<PathBuf>::new());
    other.kill().unwrap();
    other.wait().unwrap();
}

/// runtime.md: Operations.
#[test]
fn what_cannot_be_done_changes_nothing() {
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
        bench.oci(&operation.split(' ').map(|word| if word == "ID" { id } else { word }).collect::<Vec<_>>())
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

/// runtime.md: Kill.
#[test]
fn signals_reach_the_program() {
    let bench = Bench::new();
    bench.script(
        "for name in TERM USR1 USR2; do trap \"echo $name\" $name; done; echo ready; \
         while :; do sleep 1000 & wait $!; done",
    );
    let output = bench.create("one");
    let heard = |words: &str| {
        wait_until(PATIENCE, words, || {
            let said = fs::read_to_string(&output).unwrap();
            if said.ends_with(&format!("{words}\n")) { Ok(()) } else { Err(said) }
        });
    };
    bench.oci(&["start", "one"]).ok();
    heard("ready");
    for name in ["TERM", "USR1", "USR2"] {
        bench.oci(&["kill", "one", name]).ok();
        heard(name);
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
