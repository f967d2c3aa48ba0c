//! Records the Git commit in the binary, and sets linker options. The options are here because `cargo install --git` does not read
//! `.cargo/config.toml`.
#![allow(clippy::disallowed_methods, reason = "cargo passes the target in the environment")]

use std::path::Path;
use std::process::Command;

fn main() -> std::io::Result<()> {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-env-changed=SKEP_COMMIT");
    let commit = std::env::var("SKEP_COMMIT").ok().or_else(checked_out_commit);
    println!("cargo:rustc-env=SKEP_BUILD_COMMIT={}", commit.as_deref().unwrap_or("unknown"));
    let env_var = |name| std::env::var(name).unwrap_or_default();
    // Folding identical functions makes the binary 7 % smaller. rustc links with lld only for x86-64, and GNU ld has no such option.
    if env_var("TARGET").starts_with("x86_64") && env_var("HOST").starts_with("x86_64") {
        println!("cargo:rustc-link-arg-bins=-Wl,--icf=all");
    }
    let is_static = env_var("CARGO_CFG_TARGET_FEATURE").split(',').any(|feature| feature == "crt-static");
    if env_var("CARGO_CFG_TARGET_ENV") == "gnu" && !is_static {
        link_statically(Path::new(&env_var("OUT_DIR")))?;
    }
    Ok(())
}

/// The commit that is checked out. `None` for a source archive, even if it was unpacked inside another repository.
fn checked_out_commit() -> Option<String> {
    let rev_parse = |arguments: &[&str]| {
        let output = Command::new("git").args(["--git-dir=../.git", "rev-parse"]).args(arguments).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    // The reflog grows whenever HEAD moves, but is optional. For a missing path, cargo would rebuild the binary every time.
    let existing_git_path = |name| rev_parse(&["--git-path", name]).filter(|path| Path::new(path).exists());
    for path in [existing_git_path("HEAD"), existing_git_path("logs/HEAD").or_else(|| existing_git_path("refs/heads"))]
        .into_iter()
        .flatten()
    {
        println!("cargo:rerun-if-changed={path}");
    }
    rev_parse(&["--short=12", "HEAD"])
}

/// Links the binary statically, because it is also the init of containers, whose images lack the host's libraries. A build script cannot
/// enable `crt-static`, so linker scripts replace the shared libraries that rustc names and redirect the linker to the static archives.
fn link_statically(directory: &Path) -> std::io::Result<()> {
    for library in ["c", "dl", "m", "pthread", "rt", "util", "gcc_s"] {
        let archive_name = if library == "gcc_s" { "gcc" } else { library };
        let script = format!("GROUP(-l:lib{archive_name}.a -l:libgcc_eh.a -l:libgcc.a)\n");
        std::fs::write(directory.join(format!("lib{library}.so")), script)?;
    }
    println!("cargo:rustc-link-arg-bins=-L{}", directory.display());
    println!("cargo:rustc-link-arg-bins=-static-pie");
    Ok(())
}
