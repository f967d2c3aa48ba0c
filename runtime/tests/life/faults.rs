//! Crash recovery tests: kill -9 at the worst moments, after which the next command repairs everything.

use std::fs;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::ptrace;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::Pid;
use skep_common::files::FileLock;
use skep_net::{SandboxId, SandboxIntent};
use skep_runtime::config::{ContainerConfig, NetworkMode, RestartPolicy};
use skep_runtime::kernel::{CgroupPath, cgroup};
use skep_runtime::state::Status;
use skep_runtime::{RemoveOptions, Runtime, StopOptions, Update};

use crate::fixture::{Case, Node, bind, process_exists, roots, volume};

pub(crate) const ALL: &[Case] = &[
    ("container_of_killed_shim_is_killed_and_marked_exited", container_of_killed_shim_is_killed_and_marked_exited),
    ("stop_does_not_kill_shim_waiting_for_network_lock", stop_does_not_kill_shim_waiting_for_network_lock),
    ("requests_to_sigstopped_shim_still_succeed", requests_to_sigstopped_shim_still_succeed),
    ("containers_can_be_stopped_and_removed_on_full_disk", containers_can_be_stopped_and_removed_on_full_disk),
    ("restart_policy_applies_after_shim_is_killed", restart_policy_applies_after_shim_is_killed),
    ("container_exit_is_detected_on_read_only_disk", container_exit_is_detected_on_read_only_disk),
    ("container_exit_code_is_preserved_on_read_only_disk", container_exit_code_is_preserved_on_read_only_disk),
    (
        "container_can_be_stopped_despite_sigstop_freezer_or_ptrace",
        container_can_be_stopped_despite_sigstop_freezer_or_ptrace,
    ),
    ("wait_returns_137_when_shim_is_killed", wait_returns_137_when_shim_is_killed),
    ("attached_client_exits_when_shim_is_killed", attached_client_exits_when_shim_is_killed),
    ("slow_attached_client_is_disconnected_with_an_error", slow_attached_client_is_disconnected_with_an_error),
    ("shim_survives_malformed_control_frames", shim_survives_malformed_control_frames),
    (
        "corrupt_container_state_does_not_block_other_operations",
        corrupt_container_state_does_not_block_other_operations,
    ),
    ("partially_created_containers_are_cleaned_up", partially_created_containers_are_cleaned_up),
    (
        "stale_sandbox_cleanup_does_not_disconnect_a_starting_container",
        stale_sandbox_cleanup_does_not_disconnect_a_starting_container,
    ),
    ("container_being_created_is_not_cleaned_up", container_being_created_is_not_cleaned_up),
    ("failed_create_leaves_no_container_or_anonymous_volume", failed_create_leaves_no_container_or_anonymous_volume),
    ("interrupted_volume_population_is_discarded_and_redone", interrupted_volume_population_is_discarded_and_redone),
    ("interrupted_removal_is_resumed_with_its_volume_option", interrupted_removal_is_resumed_with_its_volume_option),
    ("container_stays_usable_when_start_command_is_killed", container_stays_usable_when_start_command_is_killed),
    ("interrupted_boot_recovery_is_resumed", interrupted_boot_recovery_is_resumed),
    ("name_reserved_by_killed_rename_can_be_reused", name_reserved_by_killed_rename_can_be_reused),
    ("exited_auto_remove_container_is_removed_by_next_list", exited_auto_remove_container_is_removed_by_next_list),
    (
        "container_state_stays_consistent_when_commands_are_killed_at_random",
        container_state_stays_consistent_when_commands_are_killed_at_random,
    ),
    ("reboot_restarts_containers_according_to_restart_policy", reboot_restarts_containers_according_to_restart_policy),
];

fn container_of_killed_shim_is_killed_and_marked_exited(node: &Node) {
    let mut config = node.config(&["sleep", "1000"]);
    config.name = Some("victim".to_owned());
    let id = node.run(&config);
    let state = node.state(&id);
    let (shim, init) = (state.shim.unwrap(), state.init.unwrap());
    kill(Pid::from_raw(shim.pid), Signal::SIGKILL).unwrap();
    while shim.is_alive() {
        std::thread::yield_now();
    }
    let listed = node.runtime.list(true).unwrap();
    assert_eq!((listed[0].state.status, listed[0].state.exit_code), (Status::Exited, 137));
    assert!(!init.is_alive());
    // The container can be started again.
    node.runtime.start(&id).unwrap();
    assert_eq!(node.state(&id).status, Status::Running);
    node.runtime.remove(&id, &RemoveOptions { force: true, volumes: false }).unwrap();
    assert!(!process_exists(init.pid) || !init.is_alive());
}

fn container_can_be_stopped_despite_sigstop_freezer_or_ptrace(node: &Node) {
    let [suspended, frozen, traced] = [(); 3].map(|()| node.run(&node.config(&["sleep", "1000"])));
    let shim = |id: &str| Pid::from_raw(node.state(id).shim.unwrap().pid);
    let now = StopOptions { signal: None, timeout: Some(0) };

    kill(shim(&suspended), Signal::SIGSTOP).unwrap();
    node.runtime.stop(&suspended, &now).unwrap();
    assert_eq!(node.state(&suspended).exit_code, 137);

    let parent = node.runtime.roots().cgroup_parent.clone();
    cgroup::Paths::find(&CgroupPath { parent, name: frozen.clone() }).unwrap().freeze().unwrap();
    node.runtime.stop(&frozen, &now).unwrap();

    // Stop the shim as a debugger does, so that it handles nothing sent to it.
    let traced_shim = shim(&traced);
    ptrace::seize(traced_shim, ptrace::Options::empty()).unwrap();
    ptrace::interrupt(traced_shim).unwrap();
    assert!(matches!(waitpid(traced_shim, None).unwrap(), WaitStatus::PtraceEvent(..)));
    node.runtime.stop(&traced, &now).unwrap();
    assert_eq!((node.state(&traced).status, node.state(&traced).exit_code), (Status::Exited, 137));
    waitpid(traced_shim, None).unwrap();
}

fn stop_does_not_kill_shim_waiting_for_network_lock(node: &Node) {
    let id = node.run(&node.config(&["sleep", "1000"]));
    let shim = node.state(&id).shim.unwrap();
    let others = fs::File::open(node.runtime.roots().run_root.join("net/.lock")).unwrap();
    others.lock().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| node.runtime.stop(&id, &StopOptions { signal: None, timeout: Some(0) }).unwrap());
        // Longer than the time that a container gets to exit after SIGKILL.
        std::thread::sleep(Duration::from_secs(11));
        let has_lived = shim.is_alive();
        others.unlock().unwrap();
        assert!(has_lived);
    });
    assert_eq!(node.state(&id).shim, None);
}

fn requests_to_sigstopped_shim_still_succeed(node: &Node) {
    let id = node.run(&node.config(&["sleep", "1000"]));
    let shim = Pid::from_raw(node.state(&id).shim.unwrap().pid);
    let requests: [fn(&Runtime, &str) -> skep_runtime::Result<()>; 4] = [
        |runtime, id| runtime.pause(id),
        |runtime, id| runtime.unpause(id),
        |runtime, id| runtime.update(id, &Update { restart: Some(RestartPolicy::Always), ..Update::default() }),
        |runtime, id| runtime.kill(id, "KILL"),
    ];
    for request in requests {
        kill(shim, Signal::SIGSTOP).unwrap();
        request(&node.runtime, &id).unwrap();
    }
    assert_eq!(node.state(&id).status, Status::Exited);
}

/// A small dedicated file system for the containers, mounted until dropped.
struct SmallDisk {
    path: PathBuf,
    rest: fs::File,
}

impl SmallDisk {
    fn of_containers(node: &Node) -> Self {
        let path = node.runtime.roots().root.join("containers");
        mount(Some("tmpfs"), &path, Some("tmpfs"), MsFlags::empty(), Some("size=4m")).unwrap();
        fs::create_dir(path.join("names")).unwrap();
        Self { rest: fs::File::create(path.join("rest")).unwrap(), path }
    }

    /// Fills the disk completely.
    fn fill(&mut self) {
        while self.rest.write_all(&[1; 4096]).is_ok() {}
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        umount2(&self.path, MntFlags::MNT_DETACH).ok();
    }
}

fn containers_can_be_stopped_and_removed_on_full_disk(node: &Node) {
    let mut disk = SmallDisk::of_containers(node);
    let mut config = node.shell("trap 'exit 7' TERM; echo ready; while :; do sleep 0.1; done");
    config.restart = RestartPolicy::Always;
    let [stopped, removed, old] = [(); 3].map(|()| node.run(&config));
    [&stopped, &removed, &old].into_iter().for_each(|id| node.until_printed(id, "ready"));
    disk.fill();
    node.runtime.pause(&stopped).unwrap();
    assert_eq!(node.state(&stopped).status, Status::Paused);
    disk.fill();
    node.runtime.stop(&stopped, &StopOptions::default()).unwrap();
    let state = node.state(&stopped);
    assert_eq!((state.status, state.exit_code, state.stopped_by_user), (Status::Exited, 7, true));
    // Simulate a container of an earlier release, which has no reserved space to record its exit.
    fs::remove_file(disk.path.join(&old).join(".state.json.tmp")).unwrap();
    for id in [&removed, &old, &stopped] {
        disk.fill();
        node.runtime.remove(id, &RemoveOptions { force: true, volumes: true }).unwrap();
        assert!(!disk.path.join(id).exists());
    }
}

fn container_exit_is_detected_on_read_only_disk(node: &Node) {
    let id = node.run(&node.config(&["sleep", "1000"]));
    let (state, directory) = (node.state(&id), node.runtime.roots().root.join("containers").join(&id));
    let running = fs::read(directory.join("state.json")).unwrap();
    kill(Pid::from_raw(state.init.unwrap().pid), Signal::SIGKILL).unwrap();
    while state.shim.unwrap().is_alive() {
        std::thread::yield_now();
    }
    // Simulate a failed state write by hand, since the shim has its own mount namespace.
    fs::write(directory.join("state.json"), running).unwrap();
    for extra_flags in [MsFlags::empty(), MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY] {
        mount(Some(&directory), &directory, None::<&str>, MsFlags::MS_BIND | extra_flags, None::<&str>).unwrap();
    }
    let (listed, found) = (node.runtime.list(true), node.runtime.record(&id));
    umount2(&directory, MntFlags::MNT_DETACH).unwrap();
    assert_eq!([listed.unwrap()[0].state.status, found.unwrap().1.status], [Status::Exited; 2]);
    assert_eq!(node.state(&id).status, Status::Exited);
}

fn container_exit_code_is_preserved_on_read_only_disk(node: &Node) {
    let id = node.run(&node.shell("trap 'exit 7' TERM; echo ready; while :; do sleep 0.1; done"));
    node.until_printed(&id, "ready");
    let (state, directory) = (node.state(&id), node.runtime.roots().root.join("containers").join(&id));
    let running = fs::read(directory.join("state.json")).unwrap();
    let writable = fs::File::open(&directory).unwrap();
    for extra_flags in [MsFlags::empty(), MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY] {
        mount(Some(&directory), &directory, None::<&str>, MsFlags::MS_BIND | extra_flags, None::<&str>).unwrap();
    }
    kill(Pid::from_raw(state.init.unwrap().pid), Signal::SIGTERM).unwrap();
    while state.shim.unwrap().is_alive() {
        std::thread::yield_now();
    }
    // The shim uses its own mount namespace, except for its last write.
    fs::write(format!("/proc/self/fd/{}/state.json", writable.as_raw_fd()), running).unwrap();
    let (listed, found) = (node.runtime.list(true), node.runtime.record(&id));
    umount2(&directory, MntFlags::MNT_DETACH).unwrap();
    assert_eq!([listed.unwrap()[0].state.exit_code, found.unwrap().1.exit_code, node.state(&id).exit_code], [7; 3]);
    assert!(!node.runtime.roots().run_root.join("ended").join(&id).exists());
}

fn restart_policy_applies_after_shim_is_killed(node: &Node) {
    let mut config = node.config(&["sleep", "1000"]);
    config.restart = RestartPolicy::OnFailure(1);
    let id = node.run(&config);
    let kill_shim = || {
        let shim = node.state(&id).shim.unwrap();
        kill(Pid::from_raw(shim.pid), Signal::SIGKILL).unwrap();
        while shim.is_alive() {
            std::thread::yield_now();
        }
    };
    kill_shim();
    let (_, state) = node.runtime.record(&id).unwrap();
    assert_eq!((state.status, state.restart_count), (Status::Running, 1));
    // The restart policy allows only one restart.
    kill_shim();
    let (_, state) = node.runtime.record(&id).unwrap();
    assert_eq!((state.status, state.exit_code, state.restart_count), (Status::Exited, 137, 1));
}

fn wait_returns_137_when_shim_is_killed(node: &Node) {
    let id = node.run(&node.config(&["sleep", "1000"]));
    let shim = node.state(&id).shim.unwrap();
    let (runtime, waited) = (node.runtime.clone(), id.clone());
    let waiter = std::thread::spawn(move || runtime.wait(&waited));
    kill(Pid::from_raw(shim.pid), Signal::SIGKILL).unwrap();
    assert_eq!(waiter.join().unwrap().unwrap(), 137);
}

fn attached_client_exits_when_shim_is_killed(node: &Node) {
    let plain = node.shell("echo here; exec sleep 1000");
    let transient = ContainerConfig { auto_remove: true, ..plain.clone() };
    let restarting = ContainerConfig { restart: RestartPolicy::Always, ..plain.clone() };
    for config in [plain, transient, restarting] {
        let id = node.create(&config);
        let mut command = node.helper("__start", &id, &[]);
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0; 4]).unwrap();
        let shim = node.state(&id).shim.unwrap();
        kill(Pid::from_raw(shim.pid), Signal::SIGKILL).unwrap();
        // This races with the client, which also repairs the container.
        node.runtime.list(true).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(137), "{config:?}");
        assert_eq!(node.runtime.record(&id).is_err(), config.auto_remove);
        node.runtime.list(true).unwrap();
        if config.restart == RestartPolicy::Always {
            assert_eq!(node.state(&id).status, Status::Running);
        }
    }
}

fn slow_attached_client_is_disconnected_with_an_error(node: &Node) {
    let script = "until [ -e /go ]; do echo here; sleep 0.1; done; yes | head -c 8000000; touch /done; sleep 1000";
    let mut config = node.shell(script);
    config.log.driver = "none".to_owned();
    let id = node.run(&config);
    let mut command = node.helper("__attach", &id, &[]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The client is connected; its output is now left unread for a while.
    child.stdout.as_mut().unwrap().read_exact(&mut [0; 4]).unwrap();
    while !node.exec(&id, &["touch", "/go"]).status.success() {}
    while !node.exec(&id, &["test", "-e", "/done"]).status.success() {}
    let mut text = Vec::new();
    child.stdout.take().unwrap().read_to_end(&mut text).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(text.len() < 8_000_000);
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("cut"));
    assert_eq!(node.state(&id).status, Status::Running);
}

fn shim_survives_malformed_control_frames(node: &Node) {
    let id = node.run(&node.config(&["sleep", "1000"]));
    let shim = node.state(&id).shim;
    let directory = fs::File::open(node.runtime.roots().run_root.join("containers").join(&id)).unwrap();
    // The socket's full path is too long for a socket address.
    let socket = format!("/proc/self/fd/{}/shim.sock", directory.as_raw_fd());
    let frame = |kind: u8, payload: &[u8]| {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&[kind][..], &length, payload].concat()
    };
    let attach = frame(b'R', br#"{"attach":{"stdin":true,"stdout":true,"stderr":true}}"#);
    for garbage in [
        b"GET / HTTP/1.1\r\n\r\n".to_vec(),
        b"R\xff\xff\xff\xff".to_vec(),
        b"R\0".to_vec(),
        frame(b'R', b"{}"),
        frame(b'R', br#"{"stop":{"signal":"TERM"}}"#),
        frame(b'0', b"text"),
        [&attach[..], &frame(b'w', b"odd"), b"w\xff\xff\xff\xff"].concat(),
        [attach, frame(b'R', b"null")].concat(),
    ] {
        UnixStream::connect(&socket).unwrap().write_all(&garbage).unwrap();
        // The shim still responds to other clients.
        node.runtime.pause(&id).unwrap();
        node.runtime.unpause(&id).unwrap();
    }
    assert_eq!((node.state(&id).status, node.state(&id).shim), (Status::Running, shim));
}

fn corrupt_container_state_does_not_block_other_operations(node: &Node) {
    let containers = node.runtime.roots().root.join("containers");
    let config = node.config(&["sleep", "1000"]);
    let intact = node.run(&config);
    let force = RemoveOptions { force: true, volumes: false };
    // An empty state file, as a power cut leaves it.
    let [stopped, restarting] = [RestartPolicy::No, RestartPolicy::Always].map(|restart| {
        let id = node.create(&ContainerConfig { restart, ..config.clone() });
        fs::write(containers.join(&id).join("state.json"), "").unwrap();
        id
    });
    assert_eq!(node.runtime.list(true).unwrap().len(), 3);
    assert_eq!((node.state(&stopped).status, node.state(&stopped).exit_code), (Status::Exited, 255));
    assert_eq!(node.state(&restarting).status, Status::Running);
    // For a running container, the shim still knows the real state.
    let init = node.state(&intact).init.unwrap();
    fs::write(containers.join(&intact).join("state.json"), "{").unwrap();
    assert!(node.runtime.list(false).unwrap().iter().any(|summary| summary.id == intact));
    assert!(init.is_alive());
    node.runtime.remove(&intact, &force).unwrap();
    assert!(!init.is_alive());
    // With an empty `config.json`, nothing is known about these containers.
    for id in [&stopped, &restarting] {
        let init = node.state(id).init;
        fs::write(containers.join(id).join("config.json"), "").unwrap();
        assert!(node.runtime.remove(id, &RemoveOptions::default()).is_err());
        node.runtime.remove(id, &force).unwrap();
        assert!(!containers.join(id).exists());
        assert!(!init.is_some_and(|init| init.is_alive()));
    }
    assert!(node.runtime.list(true).unwrap().is_empty());
}

fn partially_created_containers_are_cleaned_up(node: &Node) {
    let id = "ab".repeat(32);
    let containers = node.runtime.roots().root.join("containers");
    fs::create_dir_all(containers.join(&id).join("upper")).unwrap();
    fs::write(containers.join(&id).join("lock"), "").unwrap();
    std::os::unix::fs::symlink(&id, containers.join("names/half")).unwrap();
    assert!(node.runtime.list(true).unwrap().is_empty());
    assert!(!containers.join(&id).exists());
    let mut config = node.config(&["true"]);
    config.name = Some("half".to_owned());
    let complete = node.create(&config);
    // A removal that was interrupted after its first step.
    let directory = containers.join(&complete);
    fs::rename(directory.join("config.json"), directory.join("removing.json")).unwrap();
    assert!(node.runtime.list(true).unwrap().is_empty());
    assert!(!directory.exists());
    // Creating a container with the same name works without a prior `list`.
    let directory = containers.join(node.create(&config));
    fs::remove_file(directory.join("config.json")).unwrap();
    node.create(&config);
    assert!(!directory.exists());
}

fn container_being_created_is_not_cleaned_up(node: &Node) {
    // A create that has made the directory but not yet taken the lock.
    let directory = node.runtime.roots().root.join("containers").join("ab".repeat(32));
    fs::create_dir(&directory).unwrap();
    node.runtime.repair_crashed_state().unwrap();
    assert!(directory.exists());
    // A directory created long ago is considered abandoned.
    let hour_ago = std::time::SystemTime::now() - Duration::from_secs(3600);
    fs::File::open(&directory).unwrap().set_modified(hour_ago).unwrap();
    node.runtime.repair_crashed_state().unwrap();
    assert!(!directory.exists());
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                node.runtime.repair_crashed_state().unwrap();
            }
        });
        for _ in 0..50 {
            let created =
                node.runtime.create(&node.config(&["true"])).and_then(|container| node.runtime.record(&container.id));
            done.store(created.is_err(), Ordering::Relaxed);
            created.unwrap();
        }
        done.store(true, Ordering::Relaxed);
    });
}

fn stale_sandbox_cleanup_does_not_disconnect_a_starting_container(node: &Node) {
    let id = node.create(&node.config(&["sleep", "100"]));
    let sandbox_id = SandboxId::new(&id).unwrap();
    node.runtime.net().connect(&SandboxIntent::new(sandbox_id.clone(), "stale"), &[]).unwrap();
    // Disconnects queue on this lock, but connects do not.
    let queue_file = node.runtime.roots().run_root.join("net/.leaving");
    let queue_lock = FileLock::exclusive(&queue_file).unwrap();
    let inode = format!(":{} ", fs::metadata(&queue_file).unwrap().ino());
    let has_waiter =
        || fs::read_to_string("/proc/locks").unwrap().lines().any(|line| line.contains("->") && line.contains(&inode));
    std::thread::scope(|scope| {
        let cleanup = scope.spawn(|| node.runtime.repair_crashed_state().unwrap());
        while !has_waiter() {
            assert!(!cleanup.is_finished(), "the cleanup did not queue for a disconnect");
            std::thread::sleep(Duration::from_millis(10));
        }
        let start = scope.spawn(|| node.runtime.start(&id).unwrap());
        // Give the start time to overtake the cleanup.
        let deadline = Instant::now() + Duration::from_secs(1);
        while !start.is_finished() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
        drop(queue_lock);
    });
    assert_eq!(node.state(&id).status, Status::Running);
    assert!(node.runtime.net().sandbox(&sandbox_id).unwrap().is_some());
}

fn failed_create_leaves_no_container_or_anonymous_volume(node: &Node) {
    let mut config = node.config(&["true"]);
    let missing = bind(Path::new("/no/such/directory"), "/x", false);
    config.mounts = vec![volume("", "/data"), volume("kept", "/scratch"), missing];
    node.runtime.create(&config).unwrap_err();
    let names: Vec<String> = node.runtime.volumes().list().unwrap().into_iter().map(|volume| volume.name).collect();
    assert_eq!(names, ["kept"]);
    assert!(node.runtime.list(true).unwrap().is_empty());
}

fn interrupted_volume_population_is_discarded_and_redone(node: &Node) {
    let data =
        node.runtime.volumes().create(Some("honey"), &Default::default(), &Default::default()).unwrap().mountpoint;
    // The leftovers of a kill while the volume was being populated.
    let staged = data.with_file_name("_data.new");
    fs::create_dir(&staged).unwrap();
    fs::write(staged.join("other"), "").unwrap();
    let mut config = node.config(&["true"]);
    config.mounts = vec![volume("honey", "/data")];
    node.create(&config);
    assert!(!staged.exists());
    assert_eq!(fs::read_to_string(data.join("file")).unwrap(), "from the image");
    assert!(!data.join("other").exists());
}

fn interrupted_removal_is_resumed_with_its_volume_option(node: &Node) {
    let containers = node.runtime.roots().root.join("containers");
    for (marker, volumes) in [("removing.json", 1), ("removing-volumes.json", 0)] {
        let mut config = node.config(&["true"]);
        config.mounts = vec![volume("", "/scratch")];
        let directory = containers.join(node.create(&config));
        fs::rename(directory.join("config.json"), directory.join(marker)).unwrap();
        node.runtime.repair_crashed_state().unwrap();
        assert!(!directory.exists());
        assert_eq!(node.runtime.volumes().list().unwrap().len(), volumes, "{marker}");
        node.runtime.volumes().prune(|_| true).unwrap();
    }
}

fn name_reserved_by_killed_rename_can_be_reused(node: &Node) {
    let with_name = |name: &str| ContainerConfig { name: Some(name.to_owned()), ..node.config(&["true"]) };
    let id = node.create(&with_name("old"));
    let names = node.runtime.roots().root.join("containers/names");
    std::os::unix::fs::symlink(&id, names.join("new")).unwrap();
    assert!(node.runtime.record("new").is_err());
    assert_eq!(node.runtime.record("old").unwrap().0.id, id);
    let other = node.create(&with_name("new"));
    assert_eq!(node.runtime.record("new").unwrap().0.id, other);
    assert!(node.runtime.rename(&id, "new").is_err());
    // Retry the same rename, then simulate one that was killed at a later step.
    std::os::unix::fs::symlink(&id, names.join("newer")).unwrap();
    node.runtime.rename(&id, "newer").unwrap();
    std::os::unix::fs::symlink(&id, names.join("old")).unwrap();
    node.create(&with_name("old"));
    assert_eq!(node.runtime.record("newer").unwrap().0.id, id);
}

fn exited_auto_remove_container_is_removed_by_next_list(node: &Node) {
    let id = node.run(&node.config(&["true"]));
    node.runtime.wait(&id).unwrap();
    node.until(&id, |state| state.shim.is_none());
    let record = node.runtime.roots().root.join("containers").join(&id).join("config.json");
    let mut value: serde_json::Value = serde_json::from_str(&fs::read_to_string(&record).unwrap()).unwrap();
    value["config"]["auto_remove"] = true.into();
    fs::write(&record, value.to_string()).unwrap();
    assert!(node.runtime.list(true).unwrap().is_empty());
}

fn container_stays_usable_when_start_command_is_killed(node: &Node) {
    let id = node.create(&node.config(&["sleep", "1000"]));
    let mut child = node.helper("__start", &id, &[]).spawn().unwrap();
    // Kill the command at a random point in its run.
    std::thread::sleep(Duration::from_millis(u64::from(rand::random::<u8>())));
    child.kill().unwrap();
    child.wait().unwrap();
    let state = node.until(&id, |state| state.shim.is_some() || state.status == Status::Created);
    if state.status == Status::Created {
        node.runtime.start(&id).unwrap();
    }
    node.until(&id, |state| state.status == Status::Running);
    node.runtime.remove(&id, &RemoveOptions { force: true, volumes: true }).unwrap();
}

fn interrupted_boot_recovery_is_resumed(node: &Node) {
    let config = ContainerConfig { restart: RestartPolicy::OnFailure(0), ..node.config(&["sleep", "1000"]) };
    let [healed, stopped] = [(); 2].map(|()| {
        let id = node.run(&config);
        node.runtime.stop(&id, &StopOptions { signal: None, timeout: Some(0) }).unwrap();
        id
    });
    let state = node.runtime.roots().root.join("containers").join(&healed).join("state.json");
    let mut value: serde_json::Value = serde_json::from_str(&fs::read_to_string(&state).unwrap()).unwrap();
    let boot = std::mem::replace(&mut value["boot_id"], "another".into());
    fs::write(&state, value.to_string()).unwrap();
    // The recovery list has one container that was only repaired, and one that was started and then stopped by the user.
    let run_root = &node.runtime.roots().run_root;
    fs::write(run_root.join("recover.json"), serde_json::json!([boot, [healed, stopped]]).to_string()).unwrap();
    fs::remove_file(run_root.join("boot_id")).unwrap();
    let runtime = Runtime::open(roots(node.directory.path())).unwrap();
    assert_eq!(runtime.record(&healed).unwrap().1.status, Status::Running);
    assert_eq!(runtime.record(&stopped).unwrap().1.status, Status::Exited);
    assert!(!run_root.join("recover.json").exists() && run_root.join("boot_id").exists());
}

fn container_state_stays_consistent_when_commands_are_killed_at_random(node: &Node) {
    let with_name = |name: &str| {
        let mut config = ContainerConfig { name: Some(name.to_owned()), ..node.config(&["sleep", "1000"]) };
        config.mounts = vec![volume("", "/scratch")];
        config
    };
    for _ in 0..8 {
        let id = node.run(&with_name("first"));
        let kill_at_random = |verb: &str, rest: &[&str]| {
            let mut child = node.helper(verb, &id, rest).stderr(Stdio::null()).spawn().unwrap();
            std::thread::sleep(Duration::from_millis(u64::from(rand::random::<u8>() / 8)));
            child.kill().unwrap();
            child.wait().unwrap();
        };
        kill_at_random("__execute", &["-", "sleep", "0.01"]);
        kill_at_random("__rename", &["second"]);
        let name = node.runtime.record(&id).unwrap().0.name;
        let other = if name == "first" { "second" } else { "first" };
        assert_eq!(node.runtime.record(&name).unwrap().0.id, id);
        let another = node.create(&with_name(other));
        node.runtime.remove(&another, &RemoveOptions { force: false, volumes: true }).unwrap();
        kill_at_random("__stop", &[]);
        // The shim completes a request that it has already received.
        assert!(matches!(node.state(&id).status, Status::Running | Status::Exited));
        kill_at_random("__remove", &[]);
        node.runtime.list(true).unwrap();
        // The volume must remain, whatever happened to the container.
        assert_eq!(node.runtime.volumes().list().unwrap().len(), 1);
        match node.runtime.remove(&id, &RemoveOptions { force: true, volumes: true }) {
            Ok(()) => {}
            Err(error) => assert!(error.is_not_found(), "{error}"),
        }
        node.runtime.volumes().prune(|_| true).unwrap();
        assert!(node.runtime.list(true).unwrap().is_empty());
    }
}

fn reboot_restarts_containers_according_to_restart_policy(node: &Node) {
    let mut config = node.config(&["sleep", "1000"]);
    let plain = node.run(&config);
    let mut of_task = config.clone();
    of_task.labels.insert(skep_runtime::config::TASK_LABEL.to_owned(), "t".to_owned());
    let task = node.run(&of_task);
    config.restart = RestartPolicy::Always;
    let owner = node.run(&config);
    // IDs are random, so some dependent is likely scanned before the container whose network it joins.
    config.network = NetworkMode::Container(owner.clone());
    let dependents = [(); 4].map(|()| node.run(&config));
    let all: Vec<&String> = [&plain, &task, &owner].into_iter().chain(&dependents).collect();
    let shims: Vec<_> = all.iter().map(|id| node.state(id).shim.unwrap()).collect();
    let inits: Vec<_> = all.iter().map(|id| node.state(id).init.unwrap()).collect();
    for process in shims.iter().chain(&inits) {
        kill(Pid::from_raw(process.pid), Signal::SIGKILL).ok();
    }
    for process in shims.iter().chain(&inits) {
        while process.is_alive() {
            std::thread::yield_now();
        }
    }
    // Simulate a reboot: a different boot ID in the state, and no marker file.
    for id in &all {
        let path = node.runtime.roots().root.join("containers").join(id).join("state.json");
        let text = fs::read_to_string(&path).unwrap();
        let mut value: serde_json::Value = serde_json::from_str(&text).unwrap();
        value["boot_id"] = "another".into();
        fs::write(&path, value.to_string()).unwrap();
    }
    fs::remove_file(node.runtime.roots().run_root.join("boot_id")).unwrap();
    let runtime = Runtime::open(roots(node.directory.path())).unwrap();
    for id in dependents.iter().chain([&owner]) {
        assert_eq!(runtime.record(id).unwrap().1.status, Status::Running);
    }
    assert_eq!(runtime.record(&task).unwrap().1.error, skep_common::error::MACHINE_WENT_DOWN);
    let state = runtime.record(&plain).unwrap().1;
    assert_eq!((state.status, state.exit_code), (Status::Exited, 255));
}
