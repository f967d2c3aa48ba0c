//! `make sim-managers`: a deterministic simulation that checks that real managers agree under power loss, network
//! partitions and disk failures, in virtual time.
//!
//! `managers [SEED] [COUNT]`. Runs COUNT simulations, starting with SEED; the same seed gives the same run. For a
//! single run, the managers' log is shown as RUST_LOG selects.
#![allow(clippy::disallowed_methods, reason = "a standalone program, not library code")]

use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use skep_cluster_sim::managers::live;
use tracing_subscriber::EnvFilter;

/// Seeded randomness for tokio and the hash maps of std.
mod chance {
    use std::cell::Cell;
    use std::fs::File;
    use std::io::Read;

    thread_local! {
        static STATE: Cell<Option<u64>> = const { Cell::new(None) };
    }

    /// Derives all further random numbers on this thread from `seed`.
    pub(crate) fn begin(seed: u64) {
        STATE.set(Some(seed));
    }

    /// Replaces the C library's function, which std calls. Threads without a seed get the kernel's random bytes.
    #[allow(unsafe_code, reason = "std has no other way to be given its chance")]
    #[unsafe(no_mangle)]
    extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
        // SAFETY: the caller of getrandom(2) passes a buffer of this length, which nothing else writes to during the call.
        let bytes = unsafe { std::slice::from_raw_parts_mut(buffer, length) };
        let Some(mut state) = STATE.get() else {
            return File::open("/dev/urandom").and_then(|mut file| file.read(bytes)).map_or(-1, usize::cast_signed);
        };
        for byte in bytes {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            *byte = state.to_be_bytes()[0];
        }
        STATE.set(Some(state));
        length.cast_signed()
    }
}

fn number(at: usize, otherwise: u64) -> Result<u64, String> {
    match std::env::args().nth(at) {
        None => Ok(otherwise),
        Some(text) => text.parse().map_err(|_| format!("{text:?} is not a number: managers [SEED] [COUNT]")),
    }
}

fn main() -> ExitCode {
    let report = match (number(1, 1), number(2, 1)) {
        (Ok(seed), Ok(1)) => run_seed(seed),
        (Ok(first), Ok(count)) => many(first, count),
        (Err(reason), _) | (_, Err(reason)) => Err(reason),
    };
    match report {
        Ok(report) => {
            println!("{report}");
            ExitCode::SUCCESS
        }
        Err(reason) => {
            eprintln!("{reason}");
            ExitCode::FAILURE
        }
    }
}

/// Runs one seed in a fresh thread, which has drawn no random numbers yet.
pub(crate) fn run_seed(seed: u64) -> Result<String, String> {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("off"));
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();
    let lived = std::thread::spawn(move || {
        chance::begin(seed);
        live(seed)
    });
    match lived.join() {
        Ok(Ok(summary)) => Ok(format!("seed {seed}: {summary}")),
        Ok(Err(reason)) => Err(format!("seed {seed}: {reason}\nAgain: make sim-managers SEED={seed}")),
        Err(_) => Err(format!("seed {seed}: a part of it has panicked\nAgain: make sim-managers SEED={seed}")),
    }
}

/// Runs each seed in a fresh process, which has drawn no random numbers yet.
fn many(first: u64, count: u64) -> Result<String, String> {
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let (next, failed, started) = (AtomicU64::new(first), AtomicU64::new(0), Instant::now());
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= first + count {
                return;
            }
            let ended = Command::new(&program).arg(seed.to_string()).output();
            let reason = match ended {
                Ok(ended) if ended.status.success() => {
                    print!("{}", String::from_utf8_lossy(&ended.stdout));
                    continue;
                }
                Ok(ended) => String::from_utf8_lossy(&ended.stderr).into_owned(),
                Err(error) => error.to_string(),
            };
            eprint!("{reason}");
            failed.fetch_add(1, Ordering::Relaxed);
        }
    };
    std::thread::scope(|scope| {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        (0..threads).for_each(|_| drop(scope.spawn(work)));
    });
    let seconds = started.elapsed().as_secs_f64();
    match failed.into_inner() {
        0 => Ok(format!("{count} seeds from {first} on have held, in {seconds:.1} s")),
        number => Err(format!("{number} of {count} seeds from {first} on have not held")),
    }
}
