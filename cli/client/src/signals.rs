//! Delivers signals to a function on an ordinary thread.

use std::io::{self, Read};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) fn watch(signals: impl Iterator<Item = i32>, deliver: impl Fn(i32) + Send + 'static) -> io::Result<()> {
    let (mut wake_ups, waker) = UnixStream::pair()?;
    let flags: Vec<(i32, Arc<AtomicBool>)> = signals.map(|signal| (signal, Arc::default())).collect();
    for (signal, flag) in &flags {
        signal_hook::flag::register(*signal, Arc::clone(flag))?;
        signal_hook::low_level::pipe::register(*signal, waker.try_clone()?)?;
    }
    std::thread::spawn(move || {
        while wake_ups.read_exact(&mut [0]).is_ok() {
            let pending = flags.iter().filter(|(_, flag)| flag.swap(false, Ordering::SeqCst));
            pending.for_each(|(signal, _)| deliver(*signal));
        }
    });
    Ok(())
}
