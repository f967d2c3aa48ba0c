//! Tests of the mount tree: default mounts, user mounts and hostile images.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use skep_runtime::kernel::{AppArmor, FileBind, Mount, MountKind, Propagation, Shm};

use crate::Case;
use crate::lab::Lab;

pub(crate) const CASES: &[Case] = &[
    ("mounts::default_mounts_and_dev_symlinks_are_present", default_mounts_and_dev_symlinks_are_present),
    ("mounts::host_directories_and_files_can_be_bind_mounted", host_directories_and_files_can_be_bind_mounted),
    ("mounts::read_only_bind_mount_covers_submounts_by_default", read_only_bind_mount_covers_submounts_by_default),
    (
        "mounts::host_mounts_propagate_into_rslave_but_not_rprivate_bind",
        host_mounts_propagate_into_rslave_but_not_rprivate_bind,
    ),
    (
        "mounts::rshared_bind_propagates_to_host_and_requires_shared_source",
        rshared_bind_propagates_to_host_and_requires_shared_source,
    ),
    ("mounts::tmpfs_options_and_dev_shm_settings_are_applied", tmpfs_options_and_dev_shm_settings_are_applied),
    (
        "mounts::user_mounts_can_replace_dev_mqueue_and_cgroup_mounts",
        user_mounts_can_replace_dev_mqueue_and_cgroup_mounts,
    ),
    ("mounts::read_only_rootfs_rejects_writes_except_on_tmpfs", read_only_rootfs_rejects_writes_except_on_tmpfs),
    (
        "mounts::writable_layer_survives_restart_and_holds_no_runtime_files",
        writable_layer_survives_restart_and_holds_no_runtime_files,
    ),
    (
        "mounts::volatile_overlay_can_be_remounted_after_exit_or_shim_kill",
        volatile_overlay_can_be_remounted_after_exit_or_shim_kill,
    ),
    (
        "mounts::rootfs_mounts_120_layers_with_separators_in_their_names",
        rootfs_mounts_120_layers_with_separators_in_their_names,
    ),
    ("mounts::image_with_symlink_at_proc_sys_or_dev_is_rejected", image_with_symlink_at_proc_sys_or_dev_is_rejected),
    (
        "mounts::image_symlinks_in_mount_targets_resolve_inside_rootfs",
        image_symlinks_in_mount_targets_resolve_inside_rootfs,
    ),
    (
        "mounts::mount_target_resolving_to_root_proc_or_dev_is_rejected",
        mount_target_resolving_to_root_proc_or_dev_is_rejected,
    ),
    ("mounts::invalid_mounts_are_rejected_with_specific_errors", invalid_mounts_are_rejected_with_specific_errors),
];

fn bind(source: impl Into<PathBuf>, target: &str, read_only: bool) -> Mount {
    Mount {
        target: target.to_owned(),
        read_only,
        kind: MountKind::Bind {
            source: source.into(),
            subpath: String::new(),
            propagation: Propagation::Rprivate,
            recursive: true,
            writable_below: false,
            nosuid: false,
            nodev: false,
            noexec: false,
            own_ids: false,
        },
    }
}

fn tmpfs(target: &str, options: &str) -> Mount {
    Mount { target: target.to_owned(), read_only: false, kind: MountKind::Tmpfs { options: options.to_owned() } }
}

fn default_mounts_and_dev_symlinks_are_present(lab: &Lab) {
    let outcome = lab.script("cut -d' ' -f1-4 /proc/mounts");
    let mounts: Vec<&str> = outcome.text().lines().collect();
    let assert_mount = |start: &str, flags: &[&str]| {
        let line = mounts.iter().find(|line| line.starts_with(start));
        let line = line.unwrap_or_else(|| panic!("no {start} in {mounts:#?}"));
        let options: Vec<&str> = line.rsplit(' ').next().unwrap().split(',').collect();
        for flag in flags {
            assert!(options.contains(flag), "option {flag} is missing from {line}");
        }
    };
    let restricted_flags = ["rw", "nosuid", "nodev", "noexec"];
    assert_mount("overlay / overlay", &["rw"]);
    assert_mount("proc /proc proc", &restricted_flags);
    assert_mount("tmpfs /dev tmpfs", &["rw", "nosuid", "mode=755", "size=65536k"]);
    assert_mount("devpts /dev/pts devpts", &["rw", "nosuid", "noexec", "gid=5", "mode=620", "ptmxmode=666"]);
    assert_mount("mqueue /dev/mqueue mqueue", &restricted_flags);
    assert_mount("tmpfs /dev/shm tmpfs", &["rw", "nosuid", "nodev", "noexec", "size=65536k"]);
    assert_mount("sysfs /sys sysfs", &["ro", "nosuid", "nodev", "noexec"]);
    assert_mount("proc /proc/sys proc", &["ro", "nosuid", "nodev", "noexec"]);
    assert!(mounts.iter().any(|line| line.contains(" /sys/fs/cgroup")), "{mounts:#?}");
    // No host mounts leak in, and nothing is mounted twice.
    let base = lab.directory.path().display().to_string();
    let others = mounts.iter().filter(|line| !line.starts_with("overlay / "));
    assert_eq!(others.filter(|line| line.contains(&base)).count(), 0, "{mounts:#?}");
    assert_eq!(mounts.iter().filter(|line| line.contains(" / ")).count(), 1);
    assert_eq!(mounts.iter().filter(|line| line.contains(" /proc proc")).count(), 1);
    let links = "for l in fd stdin stdout stderr ptmx; do readlink /dev/$l; done";
    assert_eq!(lab.script(links).text(), "/proc/self/fd\n/proc/self/fd/0\n/proc/self/fd/1\n/proc/self/fd/2\npts/ptmx");
}

fn host_directories_and_files_can_be_bind_mounted(lab: &Lab) {
    let host = lab.path("host");
    fs::create_dir_all(host.join("sub")).unwrap();
    fs::write(host.join("file"), "from the host").unwrap();
    fs::write(host.join("resolv.conf"), "nameserver 127.0.0.11").unwrap();
    let mut config = lab.config(&[
        "sh",
        "-c",
        "cat /data/file /deep/er/file /run/file /etc/resolv.conf; echo in > /data/written; \
         echo x > /ro/written || echo refused; echo x > /etc/hosts || echo refused; pwd",
    ]);
    config.mounts = vec![
        // Deliberately out of order: a parent must be mounted before its submounts.
        tmpfs("/data/sub", ""),
        bind(&host, "/data", false),
        bind(&host, "/ro", true),
        bind(host.join("file"), "/deep/er/file", false),
        // The target path goes through a symlink in the image.
        bind(host.join("file"), "/var/run/file", true),
    ];
    let file =
        |target: &str, read_only| FileBind { source: host.join("resolv.conf"), target: target.to_owned(), read_only };
    config.files = vec![file("/etc/resolv.conf", false), file("/etc/hosts", true)];
    let outcome = lab.run(&config);
    assert_eq!(
        outcome.text(),
        "from the hostfrom the hostfrom the hostnameserver 127.0.0.11refused\nrefused\n/",
        "{outcome:?}"
    );
    assert_eq!(fs::read_to_string(host.join("written")).unwrap(), "in\n");
    // The created directories are accessible to non-root users, whatever the caller's umask.
    config.process.user.spec = "web".to_owned();
    config.process.args[2] = "cat /deep/er/file".to_owned();
    assert_eq!(lab.run(&config).text(), "from the host");
    // The mount point is created only in the container's writable layer.
    assert!(config.rootfs.upper.join("deep/er/file").exists());
}

/// A guard for a submount of a host directory, unmounted on drop.
struct Below(PathBuf);

impl Below {
    fn new(lab: &Lab, name: &str) -> (PathBuf, Self) {
        let parent = lab.path(name);
        let submount = parent.join("below");
        fs::create_dir_all(&submount).unwrap();
        let guard = Self(submount.clone());
        guard.mount();
        (parent, guard)
    }

    fn mount(&self) {
        nix::mount::mount(Some("tmpfs"), &self.0, Some("tmpfs"), nix::mount::MsFlags::empty(), None::<&str>).unwrap();
        fs::write(self.0.join("seen"), "").unwrap();
    }

    fn unmount(&self) {
        let _ = nix::mount::umount2(&self.0, nix::mount::MntFlags::MNT_DETACH);
    }
}

impl Drop for Below {
    fn drop(&mut self) {
        self.unmount();
    }
}

fn read_only_bind_mount_covers_submounts_by_default(lab: &Lab) {
    let (parent, _below) = Below::new(lab, "recursive");
    let mut config =
        lab.config(&["sh", "-c", "ls /m/below; touch /m/below/x || echo refused; touch /m/y || echo refused"]);
    config.mounts = vec![bind(&parent, "/m", true)];
    assert_eq!(lab.run(&config).text(), "seen\nrefused\nrefused");
    let mut single = bind(&parent, "/m", false);
    if let MountKind::Bind { recursive, .. } = &mut single.kind {
        *recursive = false;
    }
    config.mounts = vec![single];
    config.process.args[2] = "ls /m/below".to_owned();
    assert_eq!(lab.run(&config).text(), "");
    let mut parent_bind = bind(&parent, "/m", true);
    if let MountKind::Bind { writable_below, .. } = &mut parent_bind.kind {
        *writable_below = true;
    }
    config.mounts = vec![parent_bind];
    config.process.args[2] = "touch /m/below/x && ls /m/below; touch /m/y || echo refused".to_owned();
    assert_eq!(lab.run(&config).text(), "seen\nx\nrefused");
}

fn host_mounts_propagate_into_rslave_but_not_rprivate_bind(lab: &Lab) {
    let (parent, submount) = Below::new(lab, "travel");
    submount.unmount();
    // Mounts only propagate from a shared host mount, so make this directory shared.
    make_mount(&parent, nix::mount::MsFlags::MS_SHARED);
    let start_with = |mode: Propagation| {
        let mut config = lab.config(&["sleep", "600"]);
        let mut mount = bind(&parent, "/m", false);
        if let MountKind::Bind { propagation, .. } = &mut mount.kind {
            *propagation = mode;
        }
        config.mounts = vec![mount];
        lab.start(&config).up()
    };
    let (private, slave) = (start_with(Propagation::Rprivate), start_with(Propagation::Rslave));
    submount.mount();
    assert_eq!(private.exec_script("ls /m/below").text(), "");
    assert_eq!(slave.exec_script("ls /m/below").text(), "seen");
    submount.unmount();
    assert_eq!(slave.exec_script("ls /m/below").text(), "");
    private.stop();
    slave.stop();
    drop(submount);
    nix::mount::umount2(&parent, nix::mount::MntFlags::MNT_DETACH).unwrap();
}

/// Bind-mounts a directory onto itself.
fn make_mount(directory: &Path, propagation: nix::mount::MsFlags) {
    let flags = nix::mount::MsFlags::MS_BIND;
    nix::mount::mount(Some(directory), directory, None::<&str>, flags, None::<&str>).unwrap();
    nix::mount::mount(None::<&str>, directory, None::<&str>, propagation, None::<&str>).unwrap();
}

fn rshared_bind_propagates_to_host_and_requires_shared_source(lab: &Lab) {
    let parent = lab.path("outwards");
    // Two nested mounts, which must behave the same for the container.
    let inner = parent.join("inner");
    for directory in [&parent, &inner] {
        fs::create_dir_all(directory).unwrap();
        make_mount(directory, nix::mount::MsFlags::MS_SHARED);
        fs::create_dir(directory.join("below")).unwrap();
    }
    let mut config = lab.config(&["sleep", "600"]);
    config.privileged = true;
    config.apparmor = AppArmor::Unconfined;
    config.masked_paths.clear();
    config.read_only_paths.clear();
    let mut mount = bind(&parent, "/m", false);
    if let MountKind::Bind { propagation, .. } = &mut mount.kind {
        *propagation = Propagation::Rshared;
    }
    config.mounts = vec![mount, tmpfs("/m/inner/below", "")];
    let running = lab.start(&config).up();
    // A mount from the container's configuration does not propagate to the host.
    assert_eq!(running.exec_script("touch /m/inner/below/own").code, Some(0));
    assert!(!inner.join("below/own").exists());
    assert_eq!(running.exec_script("umount /m/inner/below").code, Some(0));
    for (inside, outside) in [("/m/below", parent.join("below/seen")), ("/m/inner/below", inner.join("below/seen"))] {
        let mounted = running.exec_script(&format!("mount -t tmpfs tmpfs {inside} && touch {inside}/seen"));
        assert_eq!(mounted.code, Some(0), "{mounted:?}");
        assert!(outside.exists(), "the mount at {inside} did not propagate to the host");
        assert_eq!(running.exec_script(&format!("umount {inside}")).code, Some(0));
        assert!(!outside.exists(), "the unmount of {inside} did not propagate to the host");
    }
    running.stop();
    nix::mount::umount2(&inner, nix::mount::MntFlags::MNT_DETACH).unwrap();
    nix::mount::mount(None::<&str>, &parent, None::<&str>, nix::mount::MsFlags::MS_PRIVATE, None::<&str>).unwrap();
    let refusal = lab.run(&config);
    let message = format!("path {0} is mounted on {0} but it is not a shared mount", parent.display());
    assert!(refusal.failure().starts_with(&message), "{refusal:?}");
    nix::mount::umount2(&parent, nix::mount::MntFlags::MNT_DETACH).unwrap();
}

fn tmpfs_options_and_dev_shm_settings_are_applied(lab: &Lab) {
    let mut config =
        lab.config(&["sh", "-c", "grep -E ' /(t|u|dev/shm) ' /proc/mounts | cut -d' ' -f2-4; touch /dev/shm/x"]);
    config.mounts = vec![tmpfs("/t", "size=1m,mode=1777"), tmpfs("/u", "exec,ro")];
    config.shm = Shm::Private(2 << 20);
    let outcome = lab.run(&config);
    let text = outcome.text();
    assert!(text.contains("/t tmpfs rw,nosuid,nodev,noexec,relatime,size=1024k"), "{text}");
    assert!(text.contains("/u tmpfs ro,nosuid,nodev,relatime"), "{text}");
    assert!(text.contains("/dev/shm tmpfs rw,nosuid,nodev,noexec,relatime,size=2048k"), "{text}");
    let shared = lab.path("shm");
    fs::create_dir_all(&shared).unwrap();
    config.shm = Shm::Path(shared.clone());
    assert_eq!(lab.run(&config).code, Some(0));
    assert!(shared.join("x").exists());
}

fn user_mounts_can_replace_dev_mqueue_and_cgroup_mounts(lab: &Lab) {
    let host = lab.path("late");
    fs::create_dir_all(&host).unwrap();
    fs::write(host.join("file"), "late").unwrap();
    let mut config = lab.config(&[
        "sh",
        "-c",
        "cat /sys/fs/cgroup/file; ls -A /dev | grep skep; grep -c ' /sys/fs/cgroup' /proc/mounts",
    ]);
    config.mounts = vec![bind(&host, "/sys/fs/cgroup", true)];
    assert_eq!(lab.run(&config).text(), "late1");
    config.mounts = vec![bind("/dev", "/dev", false)];
    config.process.args[2] = "test -e /dev/kmsg && ls -A /dev | grep skep; echo > /dev/null && echo null".to_owned();
    assert_eq!(lab.run(&config).text(), "null");
    assert!(!std::path::Path::new("/dev/.skep").exists());
    config.mounts = vec![tmpfs("/dev/mqueue", "")];
    config.process.args[2] = "grep ' /dev/mqueue' /proc/mounts | cut -d' ' -f1".to_owned();
    assert_eq!(lab.run(&config).text(), "tmpfs");
}

fn read_only_rootfs_rejects_writes_except_on_tmpfs(lab: &Lab) {
    let mut config = lab.config(&[
        "sh",
        "-c",
        "touch /x || echo refused; touch /etc/hosts; touch /run/x && touch /dev/shm/x && echo written",
    ]);
    config.rootfs.read_only = true;
    config.process.cwd = "/made/anyway".to_owned();
    config.mounts = vec![tmpfs("/run", "")];
    assert_eq!(lab.run(&config).text(), "refused\nwritten");
}

fn writable_layer_survives_restart_and_holds_no_runtime_files(lab: &Lab) {
    let mut config = lab.config(&["sh", "-c", "echo $(cat /kept 2>/dev/null); echo again >> /kept"]);
    assert_eq!(lab.run(&config).text(), "");
    assert_eq!(lab.run(&config).text(), "again");
    assert_eq!(lab.run(&config).text(), "again again");
    let names = |directory: &str| {
        let mut names: Vec<String> = fs::read_dir(config.rootfs.upper.join(directory))
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    };
    // The layer gains only mount points: no device node, link or file from the runtime.
    assert_eq!(names(""), ["dev", "kept", "proc", "sys"]);
    assert!(names("dev").is_empty() && names("proc").is_empty() && names("sys").is_empty());
    config.process.args[2] = "rm /kept".to_owned();
    assert_eq!(lab.run(&config).code, Some(0));
}

fn volatile_overlay_can_be_remounted_after_exit_or_shim_kill(lab: &Lab) {
    let mut config =
        lab.config(&["sh", "-c", "echo x >> /kept; cat /kept; grep -c '^overlay / .*volatile' /proc/mounts"]);
    config.rootfs.volatile = true;
    assert_eq!(lab.run(&config).text(), "x\n1");
    assert_eq!(lab.run(&config).text(), "x\nx\n1");
    let mut running = lab.start(&{
        let mut sleeping = config.clone();
        sleeping.process = crate::lab::process(&["sleep", "600"]);
        sleeping
    });
    running.started();
    running.kill_shim();
    assert_eq!(lab.run(&config).text(), "x\nx\nx\n1");
}

fn rootfs_mounts_120_layers_with_separators_in_their_names(lab: &Lab) {
    let mut config = lab.config(&["cat", "/number"]);
    for number in 0..120 {
        let name = format!("many,:{number}");
        fs::create_dir_all(lab.path("layers").join(&name)).unwrap();
        fs::write(lab.path("layers").join(&name).join("number"), number.to_string()).unwrap();
        config.rootfs.lower.insert(0, name);
    }
    assert_eq!(lab.run(&config).text(), "119");
}

fn image_with_symlink_at_proc_sys_or_dev_is_rejected(lab: &Lab) {
    for name in ["proc", "sys", "dev"] {
        let layer = lab.path("layers").join(format!("link-{name}"));
        fs::create_dir_all(&layer).unwrap();
        drop(fs::remove_file(layer.join(name)));
        symlink("/tmp", layer.join(name)).unwrap();
        let mut config = lab.config(&["true"]);
        config.rootfs.lower.insert(0, format!("link-{name}"));
        let outcome = lab.run(&config);
        assert_eq!(outcome.failure(), format!("/{name} inside the container is a symbolic link, which is not allowed"));
    }
}

fn image_symlinks_in_mount_targets_resolve_inside_rootfs(lab: &Lab) {
    let outside = lab.path("outside");
    fs::create_dir_all(&outside).unwrap();
    let layer = lab.path("layers/hostile");
    fs::create_dir_all(&layer).unwrap();
    symlink(&outside, layer.join("absolute")).unwrap();
    let dots = format!("../../../../../../../..{}", outside.display());
    symlink(dots, layer.join("relative")).unwrap();
    symlink("etc/nothing", layer.join("dangling")).unwrap();
    let mut config = lab.config(&["sh", "-c", "ls /absolute/made /relative/too /dangling; pwd"]);
    config.rootfs.lower.insert(0, "hostile".to_owned());
    let source = lab.path("host-file");
    fs::write(&source, "").unwrap();
    config.mounts = vec![
        bind(&source, "/absolute/made/file", false),
        bind(&source, "/relative/too/file", false),
        bind(&source, "/dangling", false),
    ];
    config.process.cwd = "/relative/cwd".to_owned();
    let outcome = lab.run(&config);
    assert!(outcome.text().starts_with("/dangling\n\n/absolute/made:\nfile\n"), "{outcome:?}");
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 0, "a file was created outside the rootfs");
}

/// Later mounts are set up through these paths. Another container that shares a directory mounted over one would see those mounts.
fn mount_target_resolving_to_root_proc_or_dev_is_rejected(lab: &Lab) {
    let shared = lab.path("covering");
    fs::create_dir_all(&shared).unwrap();
    for link_target in ["/", "/dev", "/dev/.skep", "/dev/.skep/1", "/proc/self"] {
        let name = format!("leads-to{}", link_target.replace('/', "-"));
        let layer = lab.path("layers").join(&name);
        fs::create_dir_all(&layer).unwrap();
        symlink(link_target, layer.join("data")).unwrap();
        for mount in [bind(&shared, "/data", false), tmpfs("/data", "")] {
            let mut config = lab.config(&["true"]);
            config.rootfs.lower.insert(0, name.clone());
            config.mounts = vec![mount];
            let outcome = lab.run(&config);
            let failure = outcome.failure();
            assert!(
                failure.contains(&format!("it resolves to {link_target}, where nothing can be mounted")),
                "{failure}"
            );
        }
    }
    let mut config = lab.config(&["true"]);
    config.mounts = vec![bind(&shared, "/dev/.skep", false)];
    assert!(lab.run(&config).failure().contains("nothing can be mounted"));
    assert_eq!(fs::read_dir(&shared).unwrap().count(), 0);
}

fn invalid_mounts_are_rejected_with_specific_errors(lab: &Lab) {
    let failure = |mount: Mount| {
        let mut config = lab.config(&["true"]);
        config.mounts = vec![mount];
        lab.run(&config).failure().to_owned()
    };
    let missing = lab.path("missing");
    assert!(failure(bind(&missing, "/m", false)).contains(&missing.display().to_string()));
    assert!(failure(bind("/tmp", "/proc/sys", false)).contains("below /proc"));
    assert!(failure(bind("/tmp", "/", false)).contains("cannot be a mount target"));
    assert!(failure(bind("/tmp", "relative", false)).contains("not an absolute path"));
    assert!(failure(bind("/tmp", "/a/../../b", false)).contains("\"..\""));
    for (source, target) in [("/tmp", "/etc/passwd"), ("/etc/passwd", "/tmp"), ("/etc/passwd", "/sys/fs")] {
        let failure = failure(bind(source, target, false));
        assert!(failure.contains(target) && failure.contains("a directory onto a file (or vice-versa)?"), "{failure}");
    }
    assert!(failure(tmpfs("/t", "nonsense=1")).contains("/t"));
}
