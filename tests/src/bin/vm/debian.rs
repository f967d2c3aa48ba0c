//! The machines that test a release from `make dist`, on roots that mmdebstrap makes of Debian's packages.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use skep_tests::program::tool;

use crate::machines::Machine;
use crate::{BOOTED, Kernel, init, policy, ram_disk, run_machine, target, test_script, vagrant, which, write_program};

/// What the lab calls.
const LAB: &str = "busybox-static,nginx,docker-registry,iproute2,nftables,ipvsadm,util-linux,kmod,curl,procps";

const UNIT: &str = "[Unit]\nAfter=firewalld.service\n[Service]\nType=simple\nPassEnvironment=machine\nExecStart=/tests/run\n\
                    StandardOutput=tty\nStandardError=tty\nTTYPath=/dev/ttyS0\nLimitNOFILE=65536\n";

/// Boots Debian with systemd. `minimal` is the root of the other machines, which has the tests and the lab's images.
pub(crate) fn run_with_systemd(kernel: &Kernel, ram_disk: &Path, minimal: &Path, machine: &Machine) -> Result<()> {
    // firewalld does not start without netbase's /etc/protocols.
    let packages = format!("{LAB},systemd-sysv,dbus,firewalld,netbase,udev");
    let tree = bootstrap("systemd", &["--variant=apt", &format!("--include={packages}")])?;
    fs::create_dir_all(tree.join("lib/modules"))?;
    copy(&kernel.modules, &tree.join("lib/modules"))?;
    for source in [minimal.join("tests"), minimal.join("images"), target()?.join("packages")] {
        copy(&source, &tree)?;
    }
    let units = tree.join("etc/systemd/system");
    for unwanted in ["nginx", "docker-registry", "serial-getty@ttyS0", "nftables"] {
        symlink("/dev/null", units.join(format!("{unwanted}.service")))?;
    }
    fs::write(units.join("tests.service"), UNIT)?;
    symlink("../tests.service", units.join("multi-user.target.wants/tests.service"))?;
    let script = format!(
        "#!/bin/sh\nexport HOME=/root\necho {BOOTED} {}\nip link add eth0 up type veth peer name cable\nip link set cable up\n\
         ip address add 192.0.2.1/24 dev eth0\n{}",
        kernel.version,
        test_script()
    );
    write_program(&tree.join("tests/run"), &script)?;
    write_program(&tree.join("init"), "#!/bin/sh\nexec /lib/systemd/systemd --show-status=no\n")?;
    run_machine(kernel, ram_disk, &tree, machine)
}

/// Boots Debian's arm64 kernel, with the release's package unpacked and the tests cross-compiled.
pub(crate) fn run_on_aarch64(minimal: &Path, machine: &Machine) -> Result<()> {
    let packages = format!("--include={LAB},linux-image-cloud-arm64");
    let tree = bootstrap("aarch64", &["--variant=extract", "--architectures=arm64", &packages])?;
    let (root, kernel) = (tree.display().to_string(), Kernel::at(&tree)?);
    tool(&["depmod", "-b", &root, &kernel.version])?;
    let package = target()?.join(format!("packages/skep_{}-1_arm64.deb", env!("CARGO_PKG_VERSION")));
    tool(&["dpkg-deb", "--extract", &package.to_string_lossy(), &root])?;
    for directory in ["dev", "proc", "root", "run", "sys", "tests", "tmp", "var/tmp"] {
        fs::create_dir_all(tree.join(directory))?;
    }
    for applet in tool(&["busybox", "--list"])?.lines() {
        if ["bin", "sbin", "usr/bin", "usr/sbin"]
            .iter()
            .all(|it| tree.join(it).join(applet).symlink_metadata().is_err())
        {
            symlink("busybox", tree.join("bin").join(applet))?;
        }
    }
    for file in ["etc/passwd", "etc/group", "etc/resolv.conf", &format!("tests/{}.sh", machine.name)] {
        fs::copy(minimal.join(file), tree.join(file))?;
    }
    fs::copy(cross_compile_tests()?, tree.join("tests/e2e"))?;
    write_program(&tree.join("init"), &init(&kernel.version))?;
    let directory = tree.with_file_name("aarch64-boot");
    run_machine(&kernel, &ram_disk(&directory, &kernel, &tree.join("bin/busybox"))?, &tree, machine)
}

/// Makes the Vagrant box that stands in for CentOS 8's, in `directory`.
pub(crate) fn make_box(directory: &Path) -> Result<PathBuf> {
    let packages = "--include=systemd-sysv,udev,dbus,kmod,firewalld,netbase,nftables,openssh-server,sudo,rpm,\
                    policycoreutils-python-utils,iproute2,ipvsadm,curl,procps";
    let kernel = Kernel::unpack(&target()?.join("vm"))?;
    println!("making a box of Debian with Linux {}", kernel.version);
    let tree = bootstrap("vagrant", &["--variant=essential", packages])?;
    fs::create_dir_all(tree.join("lib/modules"))?;
    copy(&kernel.modules, &tree.join("lib/modules"))?;
    policy(&tree)?;
    let (initrd, file) = (ram_disk(directory, &kernel, &which("busybox")?)?, directory.join("test.box"));
    let mut pack = Command::new(Path::new(vagrant::FILES).join("make-box"));
    ensure!(pack.args([&tree, &kernel.image, &initrd, &file]).status()?.success(), "make-box failed");
    fs::remove_dir_all(tree)?;
    Ok(file)
}

/// A fresh copy of a root that is bootstrapped once for these options.
fn bootstrap(name: &str, options: &[&str]) -> Result<PathBuf> {
    let tree = target()?.join("vm").join(name);
    let base = tree.with_file_name(format!("{name}-base"));
    let stamp = base.with_extension("options");
    if !base.exists() || fs::read_to_string(&stamp).ok() != Some(options.join(" ")) {
        fs::remove_dir_all(&base).ok();
        let new = base.with_extension("new");
        fs::remove_dir_all(&new).ok();
        // A separate mount namespace removes mmdebstrap's mounts, however mmdebstrap exits.
        let mut command = Command::new("unshare");
        command.args(["--mount", "mmdebstrap", "--quiet", "--mode=root"]).args(options).arg("bookworm").arg(&new);
        ensure!(command.status()?.success(), "mmdebstrap failed");
        fs::rename(new, &base)?;
        fs::write(stamp, options.join(" "))?;
    }
    fs::remove_dir_all(&tree).ok();
    copy(&base, &tree)?;
    Ok(tree)
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    ensure!(Command::new("cp").arg("-a").arg(from).arg(to).status()?.success(), "cannot copy {}", from.display());
    Ok(())
}

fn cross_compile_tests() -> Result<PathBuf> {
    let mut cargo = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../cli/packaging/cargo-for"));
    cargo.args(["aarch64", "test", "--no-run", "--profile=quick", "-p", "skep-tests", "--test", "e2e"]);
    let built =
        cargo.args(["--message-format", "json-render-diagnostics"]).stderr(std::process::Stdio::inherit()).output()?;
    ensure!(built.status.success(), "the tests do not compile for aarch64");
    let messages = serde_json::Deserializer::from_slice(&built.stdout).into_iter::<serde_json::Value>().flatten();
    let mut tests = messages.filter(|message| message["target"]["name"] == "e2e");
    tests
        .find_map(|message| message["executable"].as_str().map(PathBuf::from))
        .ok_or_else(|| anyhow::anyhow!("cargo built no test"))
}
