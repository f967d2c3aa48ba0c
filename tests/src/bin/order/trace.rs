//! Which breakpoints a process and its descendants come to, by ptrace(2) on x86-64. Each stops a process once in a phase.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sys::ptrace::{self, Event, Options};
use nix::sys::signal::{Signal, raise};
use nix::sys::wait::{WaitStatus, wait, waitpid};
use nix::unistd::Pid;
use skep_tests::program;

/// `int3`
const BREAKPOINT: u8 = 0xcc;
/// Where the instruction pointer is in `struct user`.
const RIP: usize = 16 * 8;
/// By which the process that is watched says that a phase is over.
const NEXT_PHASE: Signal = Signal::SIGUSR2;

/// For the process that is to be watched, before it has threads.
pub(crate) fn begin() -> Result<()> {
    ptrace::traceme()?;
    Ok(raise(Signal::SIGSTOP)?)
}

/// For the same: what is used from now on is told apart from what was before.
pub(crate) fn next_phase() -> Result<()> {
    Ok(raise(NEXT_PHASE)?)
}

/// Those of one program.
pub(crate) struct Breakpoints {
    /// What they have taken the place of, by address.
    replaced: HashMap<u64, u8>,
    /// By the thread that has come to them: its memory, and those that are not there any more.
    taken: HashMap<Pid, (File, Vec<u64>)>,
}

impl Breakpoints {
    /// Makes a copy of a program that has them at these addresses.
    pub(crate) fn set(program: &Path, copy: &Path, addresses: impl Iterator<Item = u64>) -> Result<Self> {
        let (mut bytes, distance) = (fs::read(program)?, distance(program)?);
        let mut replaced = HashMap::new();
        for address in addresses {
            let at = address.checked_sub(distance).and_then(|at| bytes.get_mut(usize::try_from(at).ok()?));
            replaced.insert(address, std::mem::replace(at.context("the map is another program's")?, BREAKPOINT));
        }
        fs::create_dir_all(copy.parent().unwrap_or(copy))?;
        fs::write(copy, bytes)?;
        fs::set_permissions(copy, program.metadata()?.permissions())?;
        Ok(Self { replaced, taken: HashMap::new() })
    }

    /// Runs a command that calls [`begin`]. Returns for each phase the addresses that somebody has come to.
    pub(crate) fn watch(mut self, command: &mut Command) -> Result<Vec<BTreeSet<u64>>> {
        let first = Pid::from_raw(command.spawn()?.id().try_into()?);
        waitpid(first, None)?;
        let births = Options::PTRACE_O_TRACEFORK | Options::PTRACE_O_TRACEVFORK | Options::PTRACE_O_TRACECLONE;
        ptrace::setoptions(first, births | Options::PTRACE_O_TRACEEXEC)?;
        ptrace::cont(first, None)?;
        let (mut phases, mut used) = (Vec::new(), BTreeSet::new());
        loop {
            let (thread, signal) = match wait()? {
                WaitStatus::Exited(pid, _) | WaitStatus::Signaled(pid, ..) if pid == first => break,
                WaitStatus::Stopped(thread, Signal::SIGTRAP) => {
                    used.extend(self.step_back(thread));
                    (thread, None)
                }
                WaitStatus::Stopped(thread, NEXT_PHASE) if thread == first => {
                    phases.push(std::mem::take(&mut used));
                    self.put_back();
                    (thread, None)
                }
                // Whoever is new begins so.
                WaitStatus::Stopped(thread, Signal::SIGSTOP) => (thread, None),
                WaitStatus::Stopped(thread, signal) => (thread, Some(signal)),
                WaitStatus::PtraceEvent(thread, _, event) => {
                    if event == Event::PTRACE_EVENT_EXEC as i32 {
                        self.taken.remove(&thread);
                    }
                    (thread, None)
                }
                _ => continue,
            };
            // It may have been killed meanwhile.
            ptrace::cont(thread, signal).ok();
        }
        phases.push(used);
        Ok(phases)
    }

    /// Has a thread that has come to one go on as if it were not there. Returns its address.
    fn step_back(&mut self, thread: Pid) -> Option<u64> {
        let register = std::ptr::without_provenance_mut(RIP);
        let before = ptrace::read_user(thread, register).ok()? - 1;
        let address = before.cast_unsigned();
        let replaced = *self.replaced.get(&address)?;
        // It is of use for as long as the process runs this program, though the thread may end.
        let open = || File::options().write(true).open(format!("/proc/{thread}/mem")).ok();
        let (memory, taken) = match self.taken.entry(thread) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert((open()?, Vec::new())),
        };
        memory.write_all_at(&[replaced], address).ok()?;
        taken.push(address);
        ptrace::write_user(thread, register, before).ok()?;
        Some(address)
    }

    fn put_back(&mut self) {
        for (_, (memory, taken)) in self.taken.drain() {
            // That fails for those who have ended.
            taken.into_iter().try_for_each(|address| memory.write_all_at(&[BREAKPOINT], address)).ok();
        }
    }
}

/// By how much the addresses of a program's functions are greater than their places in its file.
fn distance(program: &Path) -> Result<u64> {
    let sections = program::run(Command::new("objdump").arg("--section-headers").arg(program))?.success()?;
    let text = sections.lines().find(|line| line.contains(" .text ")).unwrap_or_default();
    // Behind its number and name: size, address, where it is loaded, place in the file.
    let numbers: Vec<u64> = text.split_whitespace().skip(2).map_while(|it| u64::from_str_radix(it, 16).ok()).collect();
    ensure!(numbers.len() == 4, "objdump shows no section .text of {}", program.display());
    Ok(numbers[1] - numbers[3])
}
