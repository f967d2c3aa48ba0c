//! Runs the network and swarm tests in a virtual machine with Debian's cloud kernel: `make test-vm`.
//!
//! QEMU emulates the processor in software, so no hypervisor is needed. The kernel is unpacked from Debian's package,
//! never installed; a small initial RAM disk finds the real root, an ext4 image holding the tests, `skep`, and the
//! handful of Debian's programs that the lab calls. There is cgroup v2, IPVS and every capability.
//!
//! Arguments choose tests of the front door by their names (default: those that another kernel may change, and what is
//! about the kernel itself); `mixed` stands for those of balancing between nodes of both kinds, `reboots` for what is left when the
//! machine has lost its power.
#![allow(clippy::print_stdout, reason = "this is a program for people")]

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use skep_tests::Lab;
use skep_tests::images::tutorial::libraries;
use skep_tests::lab::{MIXED, PREPARED, TIME_SCALE};
use skep_tests::program::{bound_to_us, run, tool};
use skep_tests::skep;

const KERNEL_PACKAGE: &str = "linux-image-cloud-amd64";
/// The line the guest prints last, followed by the exit code of the tests.
const RESULT: &str = "VM-RESULT:";
/// The line it begins with.
const BOOTED: &str = "VM-KERNEL:";
const LIMIT: Duration = Duration::from_secs(20 * 60);
/// How often the machine is started. Once in some fifty runs, an interrupt from one emulated processor to the other is
/// lost, and both wait for ever, with interrupts on, in the kernel: no program of ours can do that to it.
const BOOTS: u32 = 3;
/// What the kernel says when a processor has been busy in it for a minute.
const STUCK: &str = "Kernel panic - not syncing: softlockup";

/// What it prints when its power is about to be cut, so that it is booted again from the same disk.
const POWER_CUT: &str = "VM-POWER-CUT";

/// How a boot ended.
enum End {
    /// With the exit code of the tests.
    Result(i32),
    /// In the middle of it all.
    PowerCut,
    /// With processors that were stuck.
    Stuck,
}

/// Where a virtio disk needs them, in the order of their dependencies.
const DISK_MODULES: [&str; 6] =
    ["virtio_ring", "virtio", "virtio_pci_modern_dev", "virtio_pci_legacy_dev", "virtio_pci", "virtio_blk"];
/// The program that begins every other one, which finds its libraries.
const LOADER: &str = "/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2";
/// What a machine loads at boot before skep is used on it.
const BOOT_MODULES: &str =
    "overlay veth bridge br_netfilter vxlan nf_tables nft_chain_nat nft_numgen ip_vs ip_vs_rr tun loop quota_v2";
/// Debian's programs that the lab calls; the rest is busybox.
const PROGRAMS: [&str; 17] = [
    "nsenter",
    "setsid",
    "ip",
    "bridge",
    "nft",
    "ipvsadm",
    "tcpdump",
    "strace",
    "nginx",
    "docker-registry",
    "perl",
    "kmod",
    "setpriv",
    "newuidmap",
    "newgidmap",
    "pasta",
    "mkfs.ext4",
];

fn main() -> ExitCode {
    match test() {
        Ok(0) => ExitCode::SUCCESS,
        Ok(code) => {
            println!("the tests failed in the virtual machine with {code}");
            ExitCode::FAILURE
        }
        Err(error) => {
            println!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

/// The tests of the front door that meet another kernel here than on the machine itself: its addresses, IPVS, cgroup v2.
/// Who may join, and whose images may be pulled, is no business of a kernel.
const ABOUT_THE_KERNEL: [&str; 14] = [
    "containers::the_hosts_cgroups_are_seen",
    "network::",
    "ipv6",
    "connect::containers_are_on_the_nodes_own_network",
    "connect::a_vlan_is_there",
    "confined::",
    "connect::who_may_do_all_to_his_network",
    "swarm::the_tutorial",
    "swarm::services_follow_their_nodes",
    "oci::a_container_is_what_its_bundle_says",
    "oci::limits_are_set_and_updated",
    "scopes::",
    "space::a_containers_own_files_have_a_limit",
    "rootless::",
];

/// The tests that need SELinux, of which a kernel can only have one at a time with AppArmor: the machine is booted once more.
const ABOUT_LABELS: &str = "labels::";
/// What the kernel is told for it.
const WITH_SELINUX: &str = "security=selinux enforcing=1";

/// The tests of balancing, draining and faults, for which the machine is booted once more: a part of the nodes has IPVS there,
/// the others nftables.
const ABOUT_BALANCING: [&str; 3] = [
    "network::overlays_names_and_virtual_addresses",
    "network::the_routing_mesh",
    "faults::a_worker_loses_its_agent_and_then_its_cable",
];
/// What the kernel is told for it, and heeds not.
const WITH_BOTH: &str = "skep.balancers=both";

/// The test of a machine that is booted twice.
const ABOUT_REBOOTS: &str = "reboots::";
/// What the kernel is told for it, and heeds not.
const WITH_REBOOT: &str = "skep.boots=two";

/// A test program, and how it is run in the machine.
struct Run {
    test: &'static str,
    /// How many tests at a time. Most of a test is waiting, even where the processor is emulated.
    threads: u8,
    /// Parts of the names of the tests that are run; none: all.
    filters: Vec<String>,
}

fn test() -> Result<i32> {
    let all: Vec<String> = std::env::args().skip(1).collect();
    let is_asked = |begin: &str| all.is_empty() || all.iter().any(|word| word.starts_with(begin));
    let own_machine = ["labels", "mixed", "reboots"];
    let chosen = all.iter().filter(|word| !own_machine.iter().any(|begin| word.starts_with(begin)));
    let chosen: Vec<String> = chosen.cloned().collect();
    let door = |filters| Run { test: "front_door", threads: 2, filters };
    let of_the_door = if chosen.is_empty() { ABOUT_THE_KERNEL.map(ToOwned::to_owned).to_vec() } else { chosen.clone() };
    // The last one, and alone: it spoils the machine.
    let runs = vec![door(of_the_door), Run { test: "missing_modules", threads: 1, filters: chosen.clone() }];
    let machines = [
        ("", all.is_empty() || !chosen.is_empty()),
        (WITH_SELINUX, is_asked(own_machine[0])),
        (WITH_BOTH, is_asked(own_machine[1])),
        (WITH_REBOOT, is_asked(own_machine[2])),
    ];
    let directory = target()?.join("vm");
    fs::create_dir_all(&directory)?;
    let kernel = Kernel::unpack(&directory)?;
    let names: Vec<&str> = runs.iter().map(|run| run.test).collect();
    let tests: Vec<(PathBuf, Run)> = build_tests(&names)?.into_iter().zip(runs).collect();
    let ram_disk = ram_disk(&directory, &kernel)?;
    let tree = root(&directory, &kernel, &tests)?;
    let mut result = 0;
    for (options, _) in machines.into_iter().filter(|(_, wanted)| *wanted) {
        result = result.max(run_machine(&kernel, &ram_disk, || image(&directory, &tree), options)?);
    }
    Ok(result)
}

/// Boots until the tests have ended; the result is their exit code.
fn run_machine(kernel: &Kernel, ram_disk: &Path, disk: impl Fn() -> Result<PathBuf>, options: &str) -> Result<i32> {
    for _ in 0..BOOTS {
        let disk = disk()?;
        let mut end = End::PowerCut;
        while matches!(end, End::PowerCut) {
            end = boot(kernel, ram_disk, &disk, options)?;
        }
        if let End::Result(code) = end {
            return Ok(code);
        }
        println!("the emulated processors wait for each other for ever: the machine is started anew");
    }
    bail!("the virtual machine got stuck {BOOTS} times")
}

/// What SELinux needs on the root disk: a policy, and the labels that it has for containers.
fn policy(tree: &Path) -> Result<()> {
    let directory = tree.join("etc/selinux");
    fs::create_dir_all(directory.join("test/contexts"))?;
    let source = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/selinux/policy.conf"))?;
    let categories: String = (0..1024).map(|number| format!("category c{number};\n")).collect();
    fs::write(directory.join("policy.conf"), source.replace("\nCATEGORIES\n", &format!("\n{categories}")))?;
    let mut compile = Command::new(which("checkpolicy")?);
    run(compile.args(["-M", "-U", "allow", "-o", "policy", "policy.conf"]).current_dir(&directory))?.success()?;
    fs::write(directory.join("config"), "SELINUX=enforcing\nSELINUXTYPE=test\n")?;
    let contexts = [
        ("process", "system_r:container_t"),
        ("file", "object_r:container_file_t"),
        ("ro_file", "object_r:container_ro_file_t"),
    ];
    let contexts: String = contexts.map(|(name, label)| format!("{name} = \"system_u:{label}:s0\"\n")).concat();
    Ok(fs::write(directory.join("test/contexts/lxc_contexts"), contexts)?)
}

fn target() -> Result<PathBuf> {
    let target = skep_tests::skep::target();
    fs::create_dir_all(&target)?;
    Ok(target.canonicalize()?)
}

/// Debian's kernel package, unpacked.
struct Kernel {
    image: PathBuf,
    version: String,
    modules: PathBuf,
}

impl Kernel {
    fn unpack(directory: &Path) -> Result<Self> {
        let tree = directory.join("kernel");
        if !tree.join("complete").exists() {
            fs::remove_dir_all(&tree).ok();
            fs::create_dir_all(&tree)?;
            Self::download(&tree)?;
            File::create(tree.join("complete"))?;
        }
        let modules = only_entry(&tree.join("lib/modules"))?;
        let version = modules
            .file_name()
            .map(|name| name.to_string_lossy().into_owned())
            .context("a kernel without a version")?;
        Ok(Self { image: tree.join(format!("boot/vmlinuz-{version}")), version, modules })
    }

    fn download(tree: &Path) -> Result<()> {
        let package = match newest_kernel() {
            Ok(package) => package,
            Err(_) => {
                tool(&["apt-get", "update", "-q"])?;
                newest_kernel()?
            }
        };
        println!("unpacking {package}");
        let mut download = Command::new("apt-get");
        // Its own sandbox cannot write into a directory of root's.
        download.args(["download", "-q", "-o", "APT::Sandbox::User=root", &package]);
        run(download.current_dir(tree))?.success()?;
        let archive = fs::read_dir(tree)?
            .flatten()
            .map(|entry| entry.path())
            .find(|path| path.extension().is_some_and(|extension| extension == "deb"))
            .context("apt-get downloaded nothing")?;
        run(Command::new("dpkg-deb").arg("-x").arg(&archive).arg(tree))?.success()?;
        fs::remove_file(archive)?;
        let modules = only_entry(&tree.join("lib/modules"))?;
        let version = modules.file_name().context("a kernel without a version")?;
        run(Command::new("depmod").arg("-b").arg(tree).arg(version))?.success()?;
        Ok(())
    }

    fn module(&self, name: &str) -> Result<PathBuf> {
        let index = fs::read_to_string(self.modules.join("modules.dep"))?;
        let file = format!("/{name}.ko:");
        index
            .lines()
            .filter_map(|line| line.split_inclusive(':').next())
            .find(|path| path.ends_with(&file))
            .map(|path| self.modules.join(path.trim_end_matches(':')))
            .with_context(|| format!("this kernel has no module {name}"))
    }
}

fn newest_kernel() -> Result<String> {
    let depends = tool(&["apt-cache", "depends", KERNEL_PACKAGE])?;
    depends
        .lines()
        .filter_map(|line| line.trim().strip_prefix("Depends: "))
        .find(|package| package.starts_with("linux-image-"))
        .map(ToOwned::to_owned)
        .with_context(|| format!("apt knows no {KERNEL_PACKAGE}"))
}

fn only_entry(directory: &Path) -> Result<PathBuf> {
    fs::read_dir(directory)?
        .flatten()
        .map(|entry| entry.path())
        .next()
        .with_context(|| format!("{} is empty", directory.display()))
}

/// The compiled test binaries called `names`, in that order.
fn build_tests(names: &[&str]) -> Result<Vec<PathBuf>> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let mut command = Command::new(cargo);
    command
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .args(["test", "--locked", "--no-run", "--workspace"])
        .args(["--message-format", "json-render-diagnostics"])
        .stderr(Stdio::inherit());
    for name in names {
        command.args(["--test", name]);
    }
    let built = command.output().context("cannot start cargo")?;
    if !built.status.success() {
        bail!("the tests do not compile");
    }
    let mut binaries = Vec::new();
    for line in String::from_utf8_lossy(&built.stdout).lines() {
        let message: serde_json::Value = serde_json::from_str(line)?;
        let name = message.pointer("/target/name").and_then(|name| name.as_str());
        let executable = message.get("executable").and_then(|path| path.as_str());
        if let (Some(name), Some(executable)) = (name, executable)
            && names.contains(&name)
        {
            binaries.push(PathBuf::from(executable));
        }
    }
    if binaries.len() != names.len() {
        bail!("cargo built {binaries:?} for {names:?}");
    }
    let file = |path: &PathBuf| path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    binaries.sort_by_key(|path| names.iter().position(|name| file(path).starts_with(&format!("{name}-"))));
    Ok(binaries)
}

/// The initial RAM disk: busybox, the modules of the disk, and a script that goes on to the disk.
fn ram_disk(directory: &Path, kernel: &Kernel) -> Result<PathBuf> {
    let tree = directory.join("initrd");
    fs::remove_dir_all(&tree).ok();
    for inside in ["bin", "dev", "proc", "new"] {
        fs::create_dir_all(tree.join(inside))?;
    }
    fs::copy(which("busybox")?, tree.join("bin/busybox"))?;
    let mut script = "#!/bin/busybox sh\n/bin/busybox mount -t devtmpfs dev /dev\n".to_owned();
    for module in DISK_MODULES {
        fs::copy(kernel.module(module)?, tree.join(format!("{module}.ko")))?;
        script.push_str(&format!("/bin/busybox insmod /{module}.ko\n"));
    }
    script.push_str(&format!(
        "/bin/busybox mount -t ext4 /dev/vda /new && exec /bin/busybox switch_root /new /init\n\
         echo '{RESULT} 125'\n/bin/busybox poweroff -f\n"
    ));
    write_program(&tree.join("init"), &script)?;
    let archive = directory.join("initrd.cpio");
    let pack = format!("find . | cpio --quiet -o -H newc > '{}'", archive.display());
    run(Command::new("sh").arg("-c").arg(pack).current_dir(&tree))?.success()?;
    Ok(archive)
}

/// All that is on the root disk of the machine.
fn root(directory: &Path, kernel: &Kernel, tests: &[(PathBuf, Run)]) -> Result<PathBuf> {
    let tree = directory.join("root");
    fs::remove_dir_all(&tree).ok();
    for inside in [
        "bin",
        "dev",
        "etc",
        "proc",
        "root",
        "run",
        "sbin",
        "sys",
        "tests",
        "tmp",
        "usr/bin",
        "usr/lib/modules",
        "usr/lib/x86_64-linux-gnu",
        "usr/sbin",
        "var/lib/nginx",
        "var/log/nginx",
        "var/tmp",
    ] {
        fs::create_dir_all(tree.join(inside))?;
    }
    // As Debian has it: containers that are lent /usr find the machine's libraries there.
    symlink("usr/lib", tree.join("lib"))?;
    fs::copy(LOADER, tree.join("usr").join(LOADER.trim_start_matches('/')))?;
    run(Command::new("cp").arg("-a").arg(&kernel.modules).arg(tree.join("lib/modules")))?.success()?;
    let mut placed = BTreeSet::new();
    for name in PROGRAMS {
        place(&tree, &which(name)?, &mut placed)?;
    }
    symlink("../usr/bin/kmod", tree.join("sbin/modprobe"))?;
    fs::create_dir_all(tree.join("etc/nginx"))?;
    fs::copy("/etc/nginx/mime.types", tree.join("etc/nginx/mime.types"))?;
    let busybox = which("busybox")?;
    fs::copy(&busybox, tree.join("usr/bin/busybox"))?;
    for applet in tool(&["busybox", "--list"])?.lines() {
        let elsewhere = ["usr/bin", "usr/sbin", "sbin"];
        if !elsewhere.iter().any(|place| tree.join(place).join(applet).exists()) {
            symlink("/usr/bin/busybox", tree.join("bin").join(applet))?;
        }
    }
    fs::write(tree.join("etc/passwd"), "root:x:0:0:root:/root:/bin/sh\nwww-data:x:33:33::/:/bin/false\n")?;
    fs::write(tree.join("etc/group"), "root:x:0:\nwww-data:x:33:\n")?;
    fs::write(tree.join("etc/resolv.conf"), "nameserver 127.0.0.1\n")?;
    fs::copy(skep::binary()?, tree.join("usr/bin/skep"))?;
    let lab = Lab::new(0)?;
    let images = lab.directory().join("registry/data");
    run(Command::new("cp").arg("-a").arg(images).arg(tree.join("images")))?.success()?;
    drop(lab);
    policy(&tree)?;
    let mut runs = String::new();
    for (path, run) in tests {
        let name = path.file_name().context("a test without a name")?;
        fs::copy(path, tree.join("tests").join(name))?;
        let arguments: String = run.filters.iter().map(|word| format!(" '{word}'")).collect();
        runs.push_str(&format!(
            "echo; echo '     Running {0} in the virtual machine'\n\
             /tests/{0} --test-threads={1}{arguments} || result=$?\n",
            name.to_string_lossy(),
            run.threads
        ));
    }
    let door = tests.first().and_then(|(path, _)| path.file_name()).context("no tests")?.to_string_lossy();
    write_program(&tree.join("init"), &init(&kernel.version, &runs, &format!("/tests/{door}")))?;
    Ok(tree)
}

fn init(version: &str, runs: &str, door: &str) -> String {
    let about_balancing = ABOUT_BALANCING.join(" ");
    format!(
        "#!/bin/sh\nexport PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root TERM=dumb\n\
         mount -t proc proc /proc\nmount -t sysfs sys /sys\nmount -t securityfs security /sys/kernel/security\nmount -t devtmpfs dev /dev\n\
         mkdir -p /dev/pts /dev/shm\nmount -t devpts -o gid=5,mode=620,ptmxmode=666 devpts /dev/pts\n\
         mount -t tmpfs run /run\nmount -t tmpfs -o mode=1777 shm /dev/shm\nmount -t cgroup2 cgroup2 /sys/fs/cgroup\n\
         ln -sf /proc/self/fd /dev/fd; ln -sf /proc/self/mounts /etc/mtab\n\
         echo {BOOTED} {version}, cgroup v2: $(cat /sys/fs/cgroup/cgroup.controllers)\n\
         for module in {BOOT_MODULES}; do modprobe $module || echo \"no module $module\"; done\n\
         ip link set lo up\nhostname vm\nulimit -n 65536\n\
         export SKEP_BIN=/usr/bin/skep SKEP_TEST_SLOW=8 {PREPARED}=/images RUST_BACKTRACE=0\n\
         result=0\n\
         if grep -q security=selinux /proc/cmdline; then\n\
         mount -t selinuxfs selinuxfs /sys/fs/selinux\ndd if=/etc/selinux/policy of=/sys/fs/selinux/load bs=1M\n\
         {door} {ABOUT_LABELS} || {{ result=$?; dmesg | grep denied | tail -n 20; }}\n\
         elif grep -q {WITH_BOTH} /proc/cmdline; then\n\
         export {MIXED}=yes {TIME_SCALE}=4\n{door} --test-threads=2 {about_balancing} || result=$?\n\
         elif grep -q {WITH_REBOOT} /proc/cmdline; then\n\
         if [ -e /var/lib/skep ]; then export SKEP_TEST_BOOT=second; else export SKEP_TEST_BOOT=first; fi\n\
         {door} {ABOUT_REBOOTS} || result=$?\n\
         if [ $SKEP_TEST_BOOT$result = first0 ]; then sync; echo {POWER_CUT}; poweroff -f; fi\nelse\n{runs}fi\n\
         echo; echo \"the machine was up for $(cut -d' ' -f1 /proc/uptime) seconds\"\n\
         sync\necho \"{RESULT} $result\"\npoweroff -f\n"
    )
}

fn image(directory: &Path, tree: &Path) -> Result<PathBuf> {
    let disk = directory.join("disk.img");
    fs::remove_file(&disk).ok();
    File::create(&disk)?.set_len(6 << 30)?;
    let mut make = Command::new(which("mkfs.ext4")?);
    make.args(["-q", "-F", "-O", "^has_journal", "-E", "lazy_itable_init=1", "-d"]);
    run(make.arg(tree).arg(&disk))?.success()?;
    Ok(disk)
}

/// Copies `program` and what it needs to the same places below `tree`.
fn place(tree: &Path, program: &Path, placed: &mut BTreeSet<PathBuf>) -> Result<()> {
    let mut files = libraries(program)?;
    files.push(program.to_owned());
    for file in files {
        if placed.insert(file.clone()) {
            let inside = tree.join(file.strip_prefix("/")?);
            if let Some(parent) = inside.parent() {
                fs::create_dir_all(parent)?;
            }
            fs::copy(&file, &inside).with_context(|| format!("cannot copy {}", file.display()))?;
        }
    }
    Ok(())
}

fn which(name: &str) -> Result<PathBuf> {
    ["/usr/sbin", "/usr/bin"]
        .iter()
        .map(|directory| Path::new(directory).join(name))
        .find(|path| path.exists())
        .with_context(|| format!("{name} is missing: run `make deps`"))
}

fn write_program(path: &Path, text: &str) -> Result<()> {
    use std::os::unix::fs::PermissionsExt;
    fs::write(path, text)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
    Ok(())
}

/// Boots the machine, prints what it prints, and returns how it ended.
fn boot(kernel: &Kernel, ram_disk: &Path, disk: &Path, options: &str) -> Result<End> {
    // A machine that outlives us would go on for as long as its tests take.
    let mut command = bound_to_us("qemu-system-x86_64");
    command
        .args(["-machine", "q35", "-accel", "tcg,thread=multi", "-cpu", "max", "-smp", "2", "-m", "3G"])
        .args(["-nographic", "-no-reboot", "-nic", "none", "-append"])
        .arg(format!(
            "console=ttyS0 quiet panic=-1 softlockup_panic=1 watchdog_thresh=30 mitigations=off no_timer_check \
             random.trust_cpu=on {options}"
        ))
        .arg("-kernel")
        .arg(&kernel.image)
        .arg("-initrd")
        .arg(ram_disk)
        .arg("-drive")
        .arg(format!("file={},format=raw,if=virtio,cache=unsafe", disk.display()))
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
    println!("booting {} in QEMU", kernel.version);
    let mut machine = command.spawn().context("cannot start QEMU: run `make deps`")?;
    let console = machine.stdout.take().context("a machine without a console")?;
    let pid = nix::unistd::Pid::from_raw(i32::try_from(machine.id())?);
    let over = Arc::new(AtomicBool::new(false));
    let watched = Arc::clone(&over);
    thread::spawn(move || {
        let deadline = Instant::now() + LIMIT;
        while !watched.load(Ordering::Relaxed) {
            if Instant::now() > deadline {
                println!("the virtual machine takes longer than {LIMIT:?}: switched off");
                nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).ok();
                return;
            }
            thread::sleep(Duration::from_millis(200));
        }
    });
    let (mut result, mut stuck, mut is_cut) = (None, false, false);
    // What the firmware says is of interest only if nothing follows it.
    let mut firmware = Vec::new();
    let mut booted = false;
    for line in BufReader::new(console).split(b'\n') {
        let line = String::from_utf8_lossy(&line?).into_owned();
        let line = line.trim_end();
        if let Some(at) = line.find(BOOTED) {
            booted = true;
            println!("{}", line.get(at..).unwrap_or_default());
        } else if !booted {
            firmware.push(line.to_owned());
        } else if let Some(code) = line.strip_prefix(RESULT) {
            result = code.trim().parse().ok();
        } else if line == POWER_CUT {
            is_cut = true;
        } else {
            stuck |= line.contains(STUCK);
            println!("{line}");
            std::io::stdout().flush()?;
        }
    }
    machine.wait()?;
    over.store(true, Ordering::Relaxed);
    if !booted {
        bail!("the virtual machine does not boot:\n{}", firmware.join("\n"));
    }
    match result {
        Some(code) => Ok(End::Result(code)),
        None if stuck => Ok(End::Stuck),
        None if is_cut => Ok(End::PowerCut),
        None => bail!("the virtual machine ended without a result"),
    }
}
