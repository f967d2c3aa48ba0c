//! Test fixture: a directory for containers, and helpers to inspect them.

use std::cell::Cell;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use skep_runtime::kernel::{
    self, CgroupPath, KernelConfig, Namespaces, Process, Resources, Rootfs, Seccomp, Shm, User,
};

use crate::roles::{ExecRequest, Outcome, Request, Started};

/// Layers, states and containers in a temporary directory of their own.
pub(crate) struct Lab {
    pub directory: tempfile::TempDir,
    next: Cell<u32>,
}

const APPLETS: [&str; 35] = [
    "sh", "cat", "echo", "true", "false", "sleep", "id", "ls", "mount", "umount", "grep", "hostname", "tty", "stty",
    "kill", "dd", "touch", "mkdir", "rm", "mknod", "unshare", "wc", "head", "pwd", "env", "test", "readlink", "stat",
    "seq", "ip", "cut", "sort", "ps", "setsid", "ionice",
];

impl Lab {
    pub(crate) fn new() -> Self {
        let directory = tempfile::Builder::new().prefix("rtk-kernel-").tempdir().unwrap();
        let lab = Self { directory, next: Cell::new(0) };
        let root = lab.path("layers/base");
        for name in ["bin", "etc", "tmp", "root", "run", "var", "home/web", "opt"] {
            fs::create_dir_all(root.join(name)).unwrap();
        }
        fs::copy("/bin/busybox", root.join("bin/busybox")).unwrap();
        for applet in APPLETS {
            symlink("busybox", root.join("bin").join(applet)).unwrap();
        }
        symlink("/run", root.join("var/run")).unwrap();
        fs::write(root.join("etc/passwd"), "root:x:0:0:root:/root:/bin/sh\nweb:x:1000:1000::/home/web:/bin/sh\n")
            .unwrap();
        fs::write(root.join("etc/group"), "root:x:0:\nweb:x:1000:\nlog:x:44:web\n").unwrap();
        fs::write(root.join("opt/broken"), "#!/no/such/interpreter\n").unwrap();
        let mode = |path: &str, mode: u32| {
            use std::os::unix::fs::PermissionsExt;
            fs::set_permissions(root.join(path), fs::Permissions::from_mode(mode)).unwrap();
        };
        mode("opt/broken", 0o755);
        mode("tmp", 0o1777);
        lab
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The configuration of a container with Docker's defaults.
    pub(crate) fn config(&self, arguments: &[&str]) -> KernelConfig {
        let number = self.next.get();
        self.next.set(number + 1);
        let id = format!("rtk-{}-{number}", std::process::id());
        let container_dir = self.path("containers").join(&id);
        fs::create_dir_all(container_dir.join("bundle")).unwrap();
        KernelConfig {
            state_dir: self.path("run/state"),
            filter_dir: self.path("run/filters"),
            rootfs: Rootfs {
                lower_base: self.path("layers"),
                lower: vec!["base".to_owned()],
                upper: container_dir.join("upper"),
                work: container_dir.join("work"),
                merged: container_dir.join("merged"),
                read_only: false,
                volatile: false,
                label: String::new(),
            },
            process: process(arguments),
            init: false,
            hostname: Some("box".to_owned()),
            domainname: None,
            namespaces: Namespaces::default(),
            mounts: Vec::new(),
            files: Vec::new(),
            memory_files: Vec::new(),
            contents: Default::default(),
            shm: Shm::default(),
            masked_paths: kernel::default_masked_paths(),
            read_only_paths: kernel::default_read_only_paths(),
            seccomp: Seccomp::Default,
            apparmor: kernel::AppArmor::default(),
            label: String::new(),
            devices: Vec::new(),
            device_nodes: Vec::new(),
            hooks: Vec::new(),
            privileged: false,
            writable_cgroups: false,
            resources: Resources::default(),
            cgroup: CgroupPath { parent: format!("/{}", parent_cgroup()), name: id.clone() },
            sysctls: Default::default(),
            id,
        }
    }

    fn container_directory(&self, config: &KernelConfig) -> PathBuf {
        self.path("containers").join(&config.id)
    }

    /// Runs a container until it exits.
    pub(crate) fn run(&self, config: &KernelConfig) -> Outcome {
        self.start(config).finish()
    }

    /// Runs the shell script in a container with Docker's defaults.
    pub(crate) fn script(&self, script: &str) -> Outcome {
        self.run(&self.config(&["sh", "-c", script]))
    }

    /// Starts a container; the start may fail.
    pub(crate) fn start(&self, config: &KernelConfig) -> Running {
        self.start_by(config, &[], "")
    }

    /// Starts a container through a wrapper role, and types `input` if it has a terminal.
    pub(crate) fn start_by(&self, config: &KernelConfig, role: &[&str], input: &str) -> Running {
        self.start_with(config, role, Request { input: input.to_owned(), ..self.request(config) })
    }

    /// The default request to a shim.
    pub(crate) fn request(&self, config: &KernelConfig) -> Request {
        let bundle = self.container_directory(config).join("bundle");
        Request { container: config.clone(), bundle, input: String::new(), starts: 1, probe: None }
    }

    pub(crate) fn start_with(&self, config: &KernelConfig, role: &[&str], request: Request) -> Running {
        let container_dir = self.container_directory(config);
        let out = container_dir.join(format!("out-{}", self.bump()));
        let shim = spawn(role, "__container", &request, &out);
        Running {
            config: config.clone(),
            shim: Some(shim),
            role: role.iter().map(|arg| (*arg).to_owned()).collect(),
            out,
            next: Cell::new(0),
        }
    }

    fn bump(&self) -> u32 {
        self.next.set(self.next.get() + 1);
        self.next.get()
    }

    /// The mounts, cgroups and processes that this fixture has left on the host.
    pub(crate) fn leaks(&self) -> Vec<String> {
        let base = self.directory.path().display().to_string();
        let mut found: Vec<String> = fs::read_to_string("/proc/self/mountinfo")
            .unwrap()
            .lines()
            .filter(|line| line.contains(&base))
            .map(str::to_owned)
            .collect();
        let prefix = format!("rtk-{}-", std::process::id());
        for hierarchy in fs::read_dir("/sys/fs/cgroup").unwrap() {
            let parent = hierarchy.unwrap().path().join(parent_cgroup());
            for entry in fs::read_dir(&parent).into_iter().flatten() {
                let entry = entry.unwrap();
                if entry.file_name().to_string_lossy().starts_with(&prefix) {
                    found.push(entry.path().display().to_string());
                }
            }
        }
        for entry in fs::read_dir(self.path("run/state")).into_iter().flatten() {
            found.push(entry.unwrap().path().display().to_string());
        }
        found
    }
}

/// Each test process has its own, because it removes the cgroup at its end.
fn parent_cgroup() -> String {
    format!("rtk-kernel-test-{}", std::process::id())
}

impl Drop for Lab {
    fn drop(&mut self) {
        for hierarchy in fs::read_dir("/sys/fs/cgroup").unwrap() {
            drop(fs::remove_dir(hierarchy.unwrap().path().join(parent_cgroup())));
        }
    }
}

pub(crate) fn process(arguments: &[&str]) -> Process {
    Process {
        args: arguments.iter().map(|arg| (*arg).to_owned()).collect(),
        env: vec!["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".to_owned()],
        cwd: "/".to_owned(),
        user: User::default(),
        capabilities: kernel::default_capabilities(),
        no_new_privileges: false,
        terminal: false,
        terminal_size: None,
        rlimits: Vec::new(),
        oom_score_adj: None,
        umask: None,
    }
}

/// Starts this binary in a role, with its request in a file and its results in the directory `out`.
fn spawn(wrapper: &[impl AsRef<str>], role: &str, request: &impl serde::Serialize, out: &Path) -> Child {
    fs::create_dir_all(out).unwrap();
    fs::write(out.join("request.json"), serde_json::to_vec(request).unwrap()).unwrap();
    Command::new(std::env::current_exe().unwrap())
        .args(wrapper.iter().map(AsRef::as_ref))
        .arg(role)
        .arg(out)
        .stdin(Stdio::null())
        .spawn()
        .unwrap()
}

/// Polls until `probe` returns a value; panics after 30 seconds.
pub(crate) fn wait_for<T>(description: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let end = Instant::now() + skep_test_support::slow(Duration::from_secs(30));
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(Instant::now() < end, "waited too long for {description}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// A container with its shim.
pub(crate) struct Running {
    pub config: KernelConfig,
    shim: Option<Child>,
    role: Vec<String>,
    out: PathBuf,
    next: Cell<u32>,
}

impl Running {
    /// Waits until the container's process is running.
    pub(crate) fn up(self) -> Self {
        self.started();
        self
    }

    pub(crate) fn started(&self) -> Started {
        wait_for("the start", || {
            let ended = kernel::start_ticks(self.shim_pid()).is_none();
            if ended && !self.out.join("started.json").exists() {
                panic!("the container did not start: {:?}", read_outcome(&self.out));
            }
            let text = fs::read(self.out.join("started.json")).ok()?;
            serde_json::from_slice(&text).ok()
        })
    }

    pub(crate) fn shim_pid(&self) -> i32 {
        self.shim.as_ref().unwrap().id() as i32
    }

    /// Executes a program inside.
    pub(crate) fn exec(&self, process: Process) -> Outcome {
        self.exec_with(process, false, "")
    }

    pub(crate) fn exec_script(&self, script: &str) -> Outcome {
        self.exec(process(&["sh", "-c", script]))
    }

    pub(crate) fn exec_with(&self, process: Process, privileged: bool, input: &str) -> Outcome {
        let started = self.started();
        let request =
            ExecRequest { container: self.config.clone(), started, process, privileged, input: input.to_owned() };
        self.exec_request(&request)
    }

    pub(crate) fn exec_request(&self, request: &ExecRequest) -> Outcome {
        self.next.set(self.next.get() + 1);
        let out = self.out.join(format!("exec-{}", self.next.get()));
        let mut child = spawn(&self.role, "__exec", request, &out);
        child.wait().unwrap();
        read_outcome(&out)
    }

    /// Waits for the container to exit.
    pub(crate) fn finish(mut self) -> Outcome {
        self.shim.take().unwrap().wait().unwrap();
        read_outcome(&self.out)
    }

    /// Kills all processes in the container and waits for it to exit.
    pub(crate) fn stop(self) -> Outcome {
        self.started();
        kernel::kill_all(&self.config, 9).unwrap();
        self.finish()
    }

    /// `kill -9` of the shim, which leaves everything behind.
    pub(crate) fn kill_shim(&mut self) {
        let mut shim = self.shim.take().unwrap();
        shim.kill().unwrap();
        shim.wait().unwrap();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(mut shim) = self.shim.take() {
            drop(shim.kill());
            drop(shim.wait());
            drop(kernel::delete(&self.config));
        }
    }
}

fn read_outcome(out: &Path) -> Outcome {
    let text = fs::read(out.join("outcome.json")).expect("the helper exited without writing outcome.json");
    serde_json::from_slice(&text).unwrap()
}

/// Executes a command in a container without going through [`Running`].
pub(crate) fn execute(request: &ExecRequest, out: &Path) -> Outcome {
    spawn(&[""; 0], "__exec", request, out).wait().unwrap();
    read_outcome(out)
}
