//! The CPU and I/O priority of bulk work on volume data.

use crate::kernel::sys::schedule::set_io_priority;

const NICE: i32 = 10;
/// The best-effort I/O class; a busy database would starve the idle class.
const IO_CLASS_BEST_EFFORT: u32 = 2;
const IO_LEVEL_LOWEST: u32 = 7;

/// Lowers the CPU and I/O priority of the calling thread, and of the threads that it starts, where the kernel allows it.
pub fn lower_thread_priority() {
    rustix::process::setpriority_process(None, NICE).ok();
    set_io_priority(IO_CLASS_BEST_EFFORT, IO_LEVEL_LOWEST).ok();
}
