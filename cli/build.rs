//! Tells the linker how to lay the program out: one copy of functions that are the same, which saves a fourteenth of the binary
//! that every machine gets, and side by side those in `hot.txt`.
//!
//! The kernel maps a program in pieces of 64 KiB. Strewn among the others, the functions that a process uses bring most of the file
//! into its memory, each piece by a page fault.
#![allow(clippy::disallowed_methods, reason = "cargo tells a build in its environment what it is for")]

use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

/// Written by `make order`. What it names and is not there, or does not name, costs nothing but memory.
const HOT: &str = "hot.txt";
/// For `make order`: where the linker is to say where each function is, which then has a place of its own.
const MAP: &str = "SKEP_LINK_MAP";
/// A release aborts where it panics and has no names for a backtrace, yet the compiler leaves it tables for unwinding: a ninth of the
/// file. Without them libgcc would abort whoever has set `RUST_BACKTRACE`, so a function that only returns 0 walks the stack.
const NO_UNWINDING: &str = "\
    SECTIONS { /DISCARD/ : { *(.eh_frame) *(.eh_frame_hdr) } } INSERT AFTER .text;\n\
    _Unwind_Backtrace = sched_yield;\n";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={HOT}");
    println!("cargo:rerun-if-env-changed={MAP}");
    let is = |name, value| env::var(name).is_ok_and(|found| found == value);
    let tell = |argument: &str| println!("cargo:rustc-link-arg-bins={argument}");
    if let Ok(map) = env::var(MAP) {
        tell(&format!("-Wl,-Map={map}"));
    } else if is("CARGO_CFG_TARGET_ARCH", "x86_64") {
        // Elsewhere rustc links with GNU's ld, which cannot do it.
        tell("-Wl,--icf=all");
        // What is hardly ever called lies apart, and is not brought into memory with what is.
        tell("-Wl,-z,keep-text-section-prefix");
        if is("PROFILE", "release") {
            let path = PathBuf::from(env::var("OUT_DIR")?).join("hot.ld");
            fs::write(&path, script(&fs::read_to_string(HOT)?) + NO_UNWINDING)?;
            tell(&format!("-T{}", path.display()));
        }
    }
    Ok(())
}

/// A linker script that adds one section. In the list, `[CRATE]` is followed by how the names of its sections begin.
fn script(list: &str) -> String {
    let lines: Vec<&str> = list.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    let inputs = lines.chunk_by(|_, next| !next.starts_with('[')).filter_map(|lines| {
        let (head, names) = lines.split_first()?;
        let names: String = names.iter().map(|name| format!(" .text.{name}*")).collect();
        Some(format!("*.{}.*-cgu.*({names} )\n", head.trim_matches(['[', ']'])))
    });
    format!("SECTIONS {{ .text.used : {{\n{}}} }} INSERT BEFORE .text;\n", inputs.collect::<String>())
}
