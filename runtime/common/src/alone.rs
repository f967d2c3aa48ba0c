//! A thread whose async runtime has one thing to do. What blocks there keeps nobody waiting, and need not be handed to another
//! thread: to wake that one, and to be woken by it, takes longer than a look at a few files.

use std::cell::Cell;

thread_local! {
    static IS_ALONE: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work`, during which [`is_alone`] holds on this thread.
pub fn alone<T>(work: impl FnOnce() -> T) -> T {
    let before = IS_ALONE.replace(true);
    let done = work();
    IS_ALONE.set(before);
    done
}

/// Whether this thread may block, although it runs a future.
pub fn is_alone() -> bool {
    IS_ALONE.get()
}
