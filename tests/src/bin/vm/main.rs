//! Runs the network and swarm tests in virtual machines with Debian's cloud kernel: `make test-vm`.
//!
//! QEMU emulates the processor in software, so no hypervisor is needed. The kernel is unpacked from Debian's package,
//! never installed; a small initial RAM disk finds the real root, an ext4 image holding the tests, `skep`, and the
//! handful of Debian's programs that the lab calls. There is cgroup v2, IPVS and every capability.
//!
//! Several machines run side by side, each with one processor: emulated ones are slower in company, and now and then wait for each other
//! for ever. Arguments choose [`machines`], or tests by parts of their names. `--vagrant` runs [`vagrant`] instead.
#![allow(clippy::print_stdout, reason = "this is a program for people")]

mod debian;
mod machines;
mod vagrant;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use machines::{Machine, POWER_CUT, System, TESTS};
use skep_tests::Lab;
use skep_tests::images::tutorial::libraries;
use skep_tests::lab::{IN_VM, PREPARED};
use skep_tests::program::{bound_to_us, run, tool};
use skep_tests::skep;

const KERNEL_PACKAGE: &str = "linux-image-cloud-amd64";
/// The variable that names another kernel package file to boot instead.
const OTHER_KERNEL: &str = "SKEP_VM_KERNEL";
/// The line the guest prints last, followed by the exit code of the tests.
const RESULT: &str = "VM-RESULT:";
/// The line that the guest prints first.
const BOOTED: &str = "VM-KERNEL:";
const LIMIT: Duration = Duration::from_secs(30 * 60);

/// How a boot ended.
enum End {
    /// With the exit code of the tests.
    Result(i32),
    /// With a simulated power cut.
    PowerCut,
}

/// The modules that a virtio disk needs, in dependency order. Older kernels have fewer.
const DISK_MODULES: [&str; 6] =
    ["virtio_ring", "virtio", "virtio_pci_modern_dev", "virtio_pci_legacy_dev", "virtio_pci", "virtio_blk"];
/// The dynamic loader.
const LOADER: &str = "/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2";
/// The kernel modules that a machine loads at boot, before skep runs.
const BOOT_MODULES: &str =
    "overlay veth bridge vxlan nf_tables nft_chain_nat nft_numgen ip_vs ip_vs_rr tun loop quota_v2";
/// Mounts the hierarchies as systemd does.
const CGROUP_V1: &str = "mount -t tmpfs cgroups /sys/fs/cgroup\n\
    for name in blkio cpu,cpuacct cpuset devices freezer hugetlb memory net_cls,net_prio perf_event pids; do\n\
    mkdir /sys/fs/cgroup/$name; mount -t cgroup -o $name cgroup /sys/fs/cgroup/$name; done\n\
    for pair in cpu,cpuacct net_cls,net_prio; do ln -s $pair /sys/fs/cgroup/${pair%,*}; ln -s $pair /sys/fs/cgroup/${pair#*,}; done";
/// Debian's programs that the lab calls; the rest is busybox.
const PROGRAMS: [&str; 20] = [
    "curl",
    "nsenter",
    "setsid",
    "ip",
    "bridge",
    "ss",
    "nft",
    "ipvsadm",
    "conntrack",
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
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

fn test() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let directory = target()?.join("vm");
    fs::create_dir_all(&directory)?;
    if arguments == ["--vagrant"] {
        return vagrant::test(&directory);
    }
    let machines = machines::chosen(&arguments);
    let programs = build_tests(&TESTS)?;
    machines.iter().try_for_each(|machine| check_filters(machine, &programs))?;
    let kernel = Kernel::unpack(&directory)?;
    let ram_disk = ram_disk(&directory, &kernel, &which("busybox")?)?;
    let tree = root(&directory, &kernel, &machines, &programs)?;
    let waiting = Mutex::new(machines.iter());
    let work = || -> Vec<String> {
        let claimed = std::iter::from_fn(|| waiting.lock().ok()?.next());
        let failure = |machine: &Machine| {
            let outcome = match machine.system {
                System::Minimal => run_machine(&kernel, &ram_disk, &tree, machine),
                System::Systemd => debian::run_with_systemd(&kernel, &ram_disk, &tree, machine),
                System::Aarch64 => debian::run_on_aarch64(&tree, machine),
            };
            let error = outcome.err()?;
            Some(format!("the virtual machine `{}`: {error:#}", machine.name))
        };
        claimed.filter_map(failure).collect()
    };
    // Tests spend much time waiting, even on an emulated CPU.
    let at_a_time = thread::available_parallelism()?.get() + 1;
    let failures: Vec<String> = thread::scope(|scope| {
        let workers: Vec<_> = (0..at_a_time).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    });
    ensure!(failures.is_empty(), failures.join("\n"));
    Ok(())
}

/// A filter that matches nothing, as after a test was renamed, would let the machine pass without running it.
fn check_filters(machine: &Machine, programs: &[PathBuf]) -> Result<()> {
    let mut all = String::new();
    for (names, filters) in &machine.filters {
        for (_, program) in TESTS.iter().zip(programs).filter(|(name, _)| names.contains(name)) {
            all.push_str(&run(Command::new(program).arg("--list"))?.success()?);
        }
        // The machine `networks` skips the lists of other machines, which also name tests of other programs.
        let unmatched = filters.iter().filter(|filter| !machine.script.contains(&format!("'--skip' '{filter}'")));
        let unmatched: Vec<&String> = unmatched.filter(|filter| !all.contains(*filter)).collect();
        ensure!(unmatched.is_empty(), "no test of the virtual machine `{}` matches {unmatched:?}", machine.name);
    }
    Ok(())
}

/// Boots a machine until its tests have finished, then prints all its output.
fn run_machine(kernel: &Kernel, ram_disk: &Path, tree: &Path, machine: &Machine) -> Result<()> {
    let disk = tree.with_file_name(format!("{}.img", machine.name));
    image(&disk, tree)?;
    println!("booting `{}` in QEMU", machine.name);
    let (options, mut output) = (format!("machine={} {}", machine.name, machine.options), Vec::new());
    let result = loop {
        match boot(machine.system, kernel, ram_disk, &disk, &options, &mut output) {
            Ok(End::PowerCut) => {}
            Ok(End::Result(code)) => break Ok(code),
            Err(error) => break Err(error),
        }
    };
    println!("\n     The virtual machine `{}`\n{}", machine.name, output.join("\n"));
    fs::remove_file(disk)?;
    let code = result?;
    ensure!(code == 0, "the tests failed with {code}");
    Ok(())
}

/// Installs the files that SELinux needs on the root disk: a policy, and its labels for containers.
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
        let other = std::env::var_os(OTHER_KERNEL).map(PathBuf::from);
        let name = other.as_deref().and_then(Path::file_stem).map(|name| format!("kernel-{}", name.display()));
        let tree = directory.join(name.as_deref().unwrap_or("kernel"));
        if !tree.join("complete").exists() {
            fs::remove_dir_all(&tree).ok();
            fs::create_dir_all(&tree)?;
            Self::extract(&other.map_or_else(|| Self::download(&tree), Ok)?, &tree)?;
            File::create(tree.join("complete"))?;
        }
        Self::at(&tree)
    }

    fn at(tree: &Path) -> Result<Self> {
        let modules = only_entry(&tree.join("lib/modules"))?;
        let version = modules
            .file_name()
            .map(|name| name.to_string_lossy().into_owned())
            .context("a kernel without a version")?;
        Ok(Self { image: tree.join(format!("boot/vmlinuz-{version}")), version, modules })
    }

    fn download(tree: &Path) -> Result<PathBuf> {
        let package = newest_kernel()?;
        println!("unpacking {package}");
        let mut download = Command::new("apt-get");
        download.args(["download", "-q", "-c", &apt_configuration()?, &package]);
        run(download.current_dir(tree))?.success()?;
        fs::read_dir(tree)?
            .flatten()
            .map(|entry| entry.path())
            .find(|path| path.extension().is_some_and(|extension| extension == "deb"))
            .context("apt-get downloaded nothing")
    }

    fn extract(archive: &Path, tree: &Path) -> Result<()> {
        run(Command::new("dpkg-deb").arg("-x").arg(archive).arg(tree))?.success()?;
        let modules = only_entry(&tree.join("lib/modules"))?;
        let version = modules.file_name().context("a kernel without a version")?;
        run(Command::new("depmod").arg("-b").arg(tree).arg(version))?.success()?;
        Ok(())
    }

    fn module(&self, name: &str) -> Result<Option<PathBuf>> {
        let index = fs::read_to_string(self.modules.join("modules.dep"))?;
        let file = format!("/{name}.ko:");
        Ok(index
            .lines()
            .filter_map(|line| line.split_inclusive(':').next())
            .find(|path| path.ends_with(&file))
            .map(|path| self.modules.join(path.trim_end_matches(':'))))
    }
}

/// The path of the apt configuration of `.ci/deps`, with package lists below the target directory.
fn apt_configuration() -> Result<String> {
    Ok(target()?.join("tools/apt/apt.conf").display().to_string())
}

fn newest_kernel() -> Result<String> {
    let depends = tool(&["apt-cache", "-c", &apt_configuration()?, "depends", KERNEL_PACKAGE])?;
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
        .args(["test", "--locked", "--no-run", "--workspace", "--profile", "quick"])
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

/// The initial RAM disk: busybox, the disk's modules, and a script that switches root to the disk.
fn ram_disk(directory: &Path, kernel: &Kernel, busybox: &Path) -> Result<PathBuf> {
    let tree = directory.join("initrd");
    fs::remove_dir_all(&tree).ok();
    for inside in ["bin", "dev", "proc", "new"] {
        fs::create_dir_all(tree.join(inside))?;
    }
    fs::copy(busybox, tree.join("bin/busybox"))?;
    let mut script = "#!/bin/busybox sh\n/bin/busybox mount -t devtmpfs dev /dev\n".to_owned();
    for module in DISK_MODULES {
        let Some(file) = kernel.module(module)? else { continue };
        fs::copy(file, tree.join(format!("{module}.ko")))?;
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

/// Builds the file tree for the machines' root disks.
fn root(directory: &Path, kernel: &Kernel, machines: &[Machine], programs: &[PathBuf]) -> Result<PathBuf> {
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
    // Merged `/usr`, as in Debian: containers that bind-mount `/usr` find the machine's libraries there.
    symlink("usr/lib", tree.join("lib"))?;
    fs::copy(LOADER, tree.join("usr").join(LOADER.trim_start_matches('/')))?;
    run(Command::new("cp").arg("-a").arg(&kernel.modules).arg(tree.join("lib/modules")))?.success()?;
    let mut placed = BTreeSet::new();
    for name in PROGRAMS {
        copy_with_libraries(&tree, &which(name)?, &mut placed)?;
    }
    symlink("../usr/bin/kmod", tree.join("sbin/modprobe"))?;
    fs::create_dir_all(tree.join("etc/nginx"))?;
    fs::copy("/etc/nginx/mime.types", tree.join("etc/nginx/mime.types"))?;
    let busybox = which("busybox")?;
    fs::copy(&busybox, tree.join("usr/bin/busybox"))?;
    for applet in tool(&["busybox", "--list"])?.lines() {
        let other_dirs = ["usr/bin", "usr/sbin", "sbin"];
        if !other_dirs.iter().any(|bin_dir| tree.join(bin_dir).join(applet).exists()) {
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
    for (name, path) in TESTS.into_iter().zip(programs) {
        fs::copy(path, tree.join("tests").join(name))?;
    }
    for machine in machines {
        fs::write(tree.join(format!("tests/{}.sh", machine.name)), &machine.script)?;
    }
    write_program(&tree.join("init"), &init(&kernel.version))?;
    Ok(tree)
}

/// The init script. The kernel passes it `machine` as an environment variable, like every unknown option.
fn init(version: &str) -> String {
    // Systems with 4.x kernels come with cgroup v1, and work better without `br_netfilter`, which cannot be disabled for overlays there.
    let (cgroups, more_modules) = match version.starts_with("4.") {
        true => (CGROUP_V1.to_owned(), ""),
        false => {
            let v2 = "mount -t cgroup2 cgroup2 /sys/fs/cgroup";
            (format!("if [ \"$cgroups\" = v1 ]; then\n{CGROUP_V1}\nelse {v2}; fi"), "br_netfilter")
        }
    };
    format!(
        "#!/bin/sh\nexport PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root TERM=dumb\n\
         mount -t proc proc /proc\nmount -t sysfs sys /sys\nmount -t securityfs security /sys/kernel/security\nmount -t devtmpfs dev /dev\n\
         mkdir -p /dev/pts /dev/shm\nmount -t devpts -o gid=5,mode=620,ptmxmode=666 devpts /dev/pts\n\
         mount -t tmpfs run /run\nmount -t tmpfs -o mode=1777 shm /dev/shm\n{cgroups}\n\
         ln -sf /proc/self/fd /dev/fd; ln -sf /proc/self/mounts /etc/mtab\n\
         echo {BOOTED} {version}\n\
         for module in {BOOT_MODULES} {more_modules}; do modprobe $module || echo \"no module $module\"; done\n\
         ip link set lo up\nhostname vm\nulimit -n 65536\n\
         {}",
        test_script()
    )
}

/// Runs the machine's tests, reports, and powers off.
fn test_script() -> String {
    // Emulation needs 8, unless the host itself is slower.
    let factor = skep_tests::slow(Duration::from_secs(2)).as_secs().max(8);
    format!(
        "export SKEP_BIN=/usr/bin/skep SKEP_TEST_SLOW={factor} {IN_VM}=yes RUST_BACKTRACE=0\n\
         [ ! -d /images ] || export {PREPARED}=/images\n\
         result=0\n. /tests/$machine.sh\n\
         echo; echo \"the machine was up for $(cut -d' ' -f1 /proc/uptime) seconds\"\n\
         sync\necho \"{RESULT} $result\"\npoweroff -f\n"
    )
}

fn image(disk: &Path, tree: &Path) -> Result<()> {
    File::create(disk)?.set_len(6 << 30)?;
    let mut mkfs = Command::new(which("mkfs.ext4")?);
    mkfs.args(["-q", "-F", "-O", "^has_journal", "-E", "lazy_itable_init=1", "-d"]);
    run(mkfs.arg(tree).arg(disk))?.success().map(drop)
}

/// Copies `program` and its libraries to the same paths below `tree`.
fn copy_with_libraries(tree: &Path, program: &Path, placed: &mut BTreeSet<PathBuf>) -> Result<()> {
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

/// Boots the machine, adds the lines that it prints to `output`, and returns how it ended.
fn boot(
    system: System,
    kernel: &Kernel,
    ram_disk: &Path,
    disk: &Path,
    options: &str,
    output: &mut Vec<String>,
) -> Result<End> {
    // A VM that outlived this process would keep running until its tests end.
    let (qemu, board, cpu, console) = match system {
        System::Aarch64 => ("qemu-system-aarch64", "virt", "cortex-a72", "ttyAMA0"),
        System::Minimal | System::Systemd => ("qemu-system-x86_64", "q35", "qemu64,+rdrand", "ttyS0"),
    };
    let mut command = bound_to_us(qemu);
    command
        .args(["-machine", board, "-accel", "tcg,thread=single", "-cpu", cpu, "-m", "2G"])
        .args(["-nographic", "-no-reboot", "-nic", "none", "-append"])
        // `norandmaps`: QEMU reuses translated code only if the program is at the same address.
        .arg(format!(
            "console={console} quiet panic=-1 norandmaps init_on_alloc=0 mitigations=off no_timer_check random.trust_cpu=on \
             {options}"
        ))
        .arg("-kernel")
        .arg(&kernel.image)
        .arg("-initrd")
        .arg(ram_disk)
        .arg("-drive")
        .arg(format!("file={},format=raw,if=virtio,cache=unsafe", disk.display()))
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
    let mut machine = command.spawn().context("cannot start QEMU: run `make deps`")?;
    let console = machine.stdout.take().context("a machine without a console")?;
    let pid = nix::unistd::Pid::from_raw(i32::try_from(machine.id())?);
    let finished = Arc::new(AtomicBool::new(false));
    let watched = Arc::clone(&finished);
    thread::spawn(move || {
        let deadline = Instant::now() + skep_tests::slow(LIMIT);
        while !watched.load(Ordering::Relaxed) {
            if Instant::now() > deadline {
                println!("the virtual machine takes longer than {:?}: switched off", skep_tests::slow(LIMIT));
                nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).ok();
                return;
            }
            thread::sleep(Duration::from_millis(200));
        }
    });
    let (mut result, mut is_cut) = (None, false);
    // The firmware's output matters only if nothing follows it.
    let mut firmware = Vec::new();
    let (mut booted, mut last_line) = (false, Instant::now());
    for line in BufReader::new(console).split(b'\n') {
        let line = String::from_utf8_lossy(&line?).into_owned();
        let (line, silence) = (line.trim_end(), std::mem::replace(&mut last_line, Instant::now()).elapsed());
        if let Some(at) = line.find(BOOTED) {
            booted = true;
            output.extend(line.get(at..).map(ToOwned::to_owned));
        } else if !booted {
            firmware.push(line.to_owned());
        } else if let Some(code) = line.strip_prefix(RESULT) {
            result = code.trim().parse().ok();
        } else if line == POWER_CUT {
            is_cut = true;
        } else if line.ends_with("... ok") {
            // Tests run sequentially, and their harness reports no times on a stable toolchain.
            output.push(format!("{line} ({} s)", silence.as_secs()));
        } else {
            output.push(line.to_owned());
        }
    }
    machine.wait()?;
    finished.store(true, Ordering::Relaxed);
    if !booted {
        bail!("it does not boot:\n{}", firmware.join("\n"));
    }
    match result {
        Some(code) => Ok(End::Result(code)),
        None if is_cut => Ok(End::PowerCut),
        None => bail!("it ended without a result"),
    }
}
