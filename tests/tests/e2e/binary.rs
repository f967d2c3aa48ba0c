//! Tests of the released binary: static, small and without dependencies.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use skep_tests::program::run;
use skep_tests::{Lab, skep};

const PT_DYNAMIC: u32 = 2;
const PT_INTERP: u32 = 3;

/// The types of the program headers of a 64-bit little-endian ELF file.
fn program_headers(file: &[u8]) -> Vec<u32> {
    let number = |at: usize, size: usize| {
        let bytes = &file[at..at + size];
        bytes.iter().rev().fold(0_u64, |sum, byte| sum << 8 | u64::from(*byte))
    };
    let at = |number: u64| usize::try_from(number).unwrap();
    assert_eq!(&file[..5], b"\x7fELF\x02");
    let (start, size, count) = (at(number(32, 8)), at(number(54, 2)), at(number(56, 2)));
    (0..count).map(|index| u32::try_from(number(start + index * size, 4)).unwrap()).collect()
}

#[test]
fn binary_is_statically_linked() {
    let binary = skep::binary().unwrap();
    let headers = program_headers(&fs::read(&binary).unwrap());
    assert!(!headers.contains(&PT_INTERP), "it asks for a loader");
    assert!(!headers.contains(&PT_DYNAMIC), "it has a dynamic section");
    let ldd_output = run(Command::new("ldd").arg(&binary)).unwrap();
    let ldd_output = format!("{}{}", ldd_output.stdout, ldd_output.stderr);
    assert!(
        ldd_output.contains("not a dynamic executable") || ldd_output.contains("statically linked"),
        "{ldd_output}"
    );
}

/// `cargo install --git` does not read `.cargo/config.toml`. A small program stands in for skep, which takes too long to compile.
#[test]
fn build_script_alone_produces_static_binary() {
    let directory = tempfile::tempdir().unwrap();
    let package = directory.path();
    fs::create_dir(package.join("src")).unwrap();
    fs::write(package.join("Cargo.toml"), "[package]\nname = 'small'\nedition = '2024'\n[workspace]\n").unwrap();
    fs::write(package.join("build.rs"), include_str!("../../../cli/build.rs")).unwrap();
    fs::write(package.join("src/main.rs"), r#"fn main() { println!("{}", (std::env::args().count() as f64).ln()) }"#)
        .unwrap();
    let mut cargo = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned()));
    cargo.args(["install", "--offline", "--path", ".", "--root", ".", "--target-dir", "target"]);
    run(cargo.current_dir(package).env_remove("RUSTC_WORKSPACE_WRAPPER")).unwrap().ok();
    let binary = package.join("bin/small");
    assert!(!program_headers(&fs::read(&binary).unwrap()).contains(&PT_INTERP), "it needs a loader");
    assert_eq!(run(&mut Command::new(binary)).unwrap().ok(), "0");
}

#[test]
fn errors_are_printed_normally_with_rust_backtrace_set() {
    let lab = Lab::new(1).unwrap();
    let mut command = lab.node(1).command(&["pull", "UPPER"]);
    run(command.env("RUST_BACKTRACE", "1")).unwrap().fails_saying(1, &["must be lowercase"]);
}

#[test]
fn version_flag_works_with_empty_environment() {
    let mut command = Command::new(skep::binary().unwrap());
    let output = run(command.arg("--version").env_clear().env("PATH", "")).unwrap().ok();
    assert!(output.contains(env!("CARGO_PKG_VERSION")), "{output}");
}

/// Before Linux 5.6, /dev/random blocks while the kernel's entropy estimate is low, which can take minutes on an idle VM.
#[test]
fn id_generation_does_not_open_dev_random() {
    let lab = Lab::new(1).unwrap();
    let mut strace = Command::new("/usr/bin/strace");
    strace.args(["-f", "-e", "trace=open,openat"]);
    let created = run(&mut lab.node(1).command_by(strace, &["volume", "create"])).unwrap();
    assert!(created.stderr.contains("/volumes") && !created.stderr.contains("/dev/random"), "{created}");
    lab.node(1).skep(&["volume", "rm", &created.ok()]).ok();
}

/// Whether an SPDX expression can be met with these licences. A slash is how OR was written before SPDX.
fn fits(expression: &str, allowed: &BTreeSet<String>) -> bool {
    let spaced = expression.replace('/', " OR ").replace('(', " ( ").replace(')', " ) ");
    let tokens: Vec<&str> = spaced.split_whitespace().collect();
    let mut rest = tokens.as_slice();
    let satisfied = any_of(&mut rest, allowed);
    satisfied && rest.is_empty()
}

fn any_of(tokens: &mut &[&str], allowed: &BTreeSet<String>) -> bool {
    let mut satisfied = all_of(tokens, allowed);
    while let ["OR", rest @ ..] = *tokens {
        *tokens = rest;
        satisfied |= all_of(tokens, allowed);
    }
    satisfied
}

fn all_of(tokens: &mut &[&str], allowed: &BTreeSet<String>) -> bool {
    let mut satisfied = one(tokens, allowed);
    while let ["AND", rest @ ..] = *tokens {
        *tokens = rest;
        satisfied &= one(tokens, allowed);
    }
    satisfied
}

fn one(tokens: &mut &[&str], allowed: &BTreeSet<String>) -> bool {
    match *tokens {
        ["(", rest @ ..] => {
            *tokens = rest;
            let satisfied = any_of(tokens, allowed);
            let [")", rest @ ..] = *tokens else { return false };
            *tokens = rest;
            satisfied
        }
        [licence, "WITH", exception, rest @ ..] => {
            *tokens = rest;
            allowed.contains(&format!("{licence} WITH {exception}"))
        }
        [licence, rest @ ..] => {
            *tokens = rest;
            // A trailing `+` ("or later") also allows the named version.
            allowed.contains(licence.trim_end_matches('+'))
        }
        [] => false,
    }
}

#[test]
fn spdx_expressions_are_evaluated_against_allowed_licences() {
    let allowed = ["MIT", "Apache-2.0", "Apache-2.0 WITH LLVM-exception", "ISC"].map(ToOwned::to_owned).into();
    for fit in [
        "MIT",
        "Apache-2.0+",
        "GPL-3.0 OR MIT",
        "MIT/GPL-2.0",
        "(GPL-2.0 OR MIT) AND ISC",
        "Apache-2.0 WITH LLVM-exception",
    ] {
        assert!(fits(fit, &allowed), "{fit}");
    }
    for unfit in [
        "",
        "GPL-3.0",
        "GPL-2.0+",
        "MIT AND GPL-3.0",
        "AGPL-3.0-only",
        "SSPL-1.0",
        "MIT WITH something",
        "(MIT",
        "MIT GPL-3.0",
        "OR",
    ] {
        assert!(!fits(unfit, &allowed), "{unfit}");
    }
}

/// Enforces the list in `deny.toml` even where cargo-deny is not installed.
#[test]
fn dependency_licences_are_allowed_by_deny_toml() {
    let repository = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let rules: toml::Table = fs::read_to_string(format!("{repository}/deny.toml")).unwrap().parse().unwrap();
    let rules = &rules["licenses"];
    let texts = |list: &toml::Value| -> BTreeSet<String> {
        list.as_array().unwrap().iter().map(|text| text.as_str().unwrap().to_owned()).collect()
    };
    let allowed = texts(&rules["allow"]);
    assert!(allowed.contains("Apache-2.0") && !allowed.iter().any(|licence| licence.contains("GPL")), "{allowed:?}");
    let of_crate = |kind: &str, name: &str| {
        let entries = rules.get(kind)?.as_array().unwrap();
        entries.iter().find(|entry| entry["crate"].as_str() == Some(name)).cloned()
    };
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let mut command = Command::new(cargo);
    command.args(["metadata", "--locked", "--offline", "--format-version", "1"]);
    command.args(["--filter-platform", "x86_64-unknown-linux-gnu"]);
    let metadata = run(command.current_dir(repository)).unwrap().ok();
    let metadata: serde_json::Value = serde_json::from_str(&metadata).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    assert!(packages.len() > 100);
    for package in packages {
        let name = package["name"].as_str().unwrap();
        // A crate that declares no licence needs a manual review and a `clarify` entry.
        let clarified = of_crate("clarify", name);
        let licence = match package["license"].as_str() {
            Some(licence) => licence,
            None => clarified.as_ref().map_or("", |entry| entry["expression"].as_str().unwrap()),
        };
        let mut crate_allowed = allowed.clone();
        crate_allowed.extend(of_crate("exceptions", name).iter().flat_map(|entry| texts(&entry["allow"])));
        assert!(fits(licence, &crate_allowed), "{name} is under {licence:?}, which deny.toml does not allow");
    }
}
