//! Integration tests of the kernel module with real containers, checked from inside and from outside.
//!
//! This binary is its own shim: the library re-executes it, so it cannot run under the standard harness.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::disallowed_methods)]

mod bench;
mod confinement;
mod faults;
mod lab;
mod mounts;
mod old_kernel;
mod processes;
mod resources;
mod roles;

use lab::Lab;

type Case = (&'static str, fn(&Lab));

fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    if let Some(code) = roles::dispatch(&arguments) {
        std::process::exit(code);
    }
    let cases: Vec<Case> =
        [confinement::CASES, processes::CASES, mounts::CASES, resources::CASES, faults::CASES, old_kernel::CASES]
            .concat();
    skep_test_support::harness::run_selected(&cases, |case| {
        let lab = Lab::new();
        case(&lab);
        assert_eq!(lab.leaks(), Vec::<String>::new(), "leaked resources");
    });
}
