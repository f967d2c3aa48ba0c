//! Enables the terminal if `SKEP_BUILD_XTERM` names the directory that `xterm/fetch` has filled.
#![allow(clippy::disallowed_methods, reason = "a build script gets its settings from the environment")]

fn main() {
    println!("cargo:rerun-if-env-changed=SKEP_BUILD_XTERM");
    println!("cargo:rustc-check-cfg=cfg(xterm)");
    if std::env::var_os("SKEP_BUILD_XTERM").is_some_and(|directory| !directory.is_empty()) {
        println!("cargo:rustc-cfg=xterm");
    }
}
