//! Linker settings of the binary. They are here because `cargo install --git` does not read `.cargo/config.toml`.
#![allow(clippy::disallowed_methods, reason = "cargo passes the target in the environment")]

use std::path::Path;

fn main() -> std::io::Result<()> {
    println!("cargo:rerun-if-changed=build.rs");
    let variable = |name| std::env::var(name).unwrap_or_default();
    // Folding identical functions saves 7 %. Only for this target does rustc link with lld; GNU ld has no such option.
    if variable("TARGET").starts_with("x86_64") && variable("HOST").starts_with("x86_64") {
        println!("cargo:rustc-link-arg-bins=-Wl,--icf=all");
    }
    let is_static = variable("CARGO_CFG_TARGET_FEATURE").split(',').any(|feature| feature == "crt-static");
    if variable("CARGO_CFG_TARGET_ENV") == "gnu" && !is_static {
        link_statically(Path::new(&variable("OUT_DIR")))?;
    }
    Ok(())
}

/// The binary is also the init of containers, whose images lack the host's libraries. A build script cannot turn `crt-static` on, so
/// linker scripts stand in for the shared libraries that rustc names, and lead to their archives.
fn link_statically(directory: &Path) -> std::io::Result<()> {
    for library in ["c", "dl", "m", "pthread", "rt", "util", "gcc_s"] {
        let archive = if library == "gcc_s" { "gcc" } else { library };
        let script = format!("GROUP(-l:lib{archive}.a -l:libgcc_eh.a -l:libgcc.a)\n");
        std::fs::write(directory.join(format!("lib{library}.so")), script)?;
    }
    println!("cargo:rustc-link-arg-bins=-L{}", directory.display());
    println!("cargo:rustc-link-arg-bins=-static-pie");
    Ok(())
}
