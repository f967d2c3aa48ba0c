//! Delivers signals to a function on an ordinary thread.

use std::io::{self, Read};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) fn watch(signals: impl Iterator<Item = i32>, on_signal: impl Fn(i32) + Send + 'static) -> io::Result<()> {
    let (mut wakeup_reader, wakeup_writer) = UnixStream::pair()?;
    let flags: Vec<(i32, Arc<AtomicBool>)> = signals.map(|signal| (signal, Arc::default())).collect();
    for (signal, flag) in &flags {
        signal_hook::flag::register(*signal, Arc::clone(flag))?;
        signal_hook::low_level::pipe::register(*signal, wakeup_writer.try_clone()?)?;
    }
    std::thread::spawn(move || {
        while wakeup_reader.read_exact(&mut [0]).is_ok() {
            let pending_signals = flags.iter().filter(|(_, flag)| flag.swap(false, Ordering::SeqCst));
            pending_signals.for_each(|(signal, _)| on_signal(*signal));
        }
    });
    Ok(())
}
