//! Runs blocking work on several items in parallel, with a bounded number of threads.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;

/// Runs `work` on each item, up to `max_threads` in parallel, and passes the results to `on_result` in item order, each as early as
/// possible.
pub fn each<T: Sync, R: Send>(
    items: &[T],
    max_threads: usize,
    work: impl Fn(&T) -> R + Sync,
    mut on_result: impl FnMut(R),
) {
    let thread_count = max_threads.min(items.len());
    if thread_count < 2 {
        return items.iter().map(work).for_each(on_result);
    }
    let next_item = AtomicUsize::new(0);
    let (sender, result_rx) = mpsc::channel();
    let run_worker = &|sender: &mpsc::Sender<(usize, R)>| loop {
        let item_index = next_item.fetch_add(1, Ordering::Relaxed);
        let Some(item) = items.get(item_index) else { break };
        if sender.send((item_index, work(item))).is_err() {
            break;
        }
    };
    thread::scope(|scope| {
        for spawned_count in 0..thread_count {
            let thread_sender = sender.clone();
            let thread = thread::Builder::new().name("at-once".to_owned());
            if thread.spawn_scoped(scope, move || run_worker(&thread_sender)).is_err() {
                // No more threads can be spawned: the existing ones do all the work, or this one does.
                if spawned_count == 0 {
                    run_worker(&sender);
                }
                break;
            }
        }
        drop(sender);
        let (mut out_of_order, mut next_index) = (BTreeMap::new(), 0);
        for (item_index, result) in result_rx {
            out_of_order.insert(item_index, result);
            while let Some(result) = out_of_order.remove(&next_index) {
                on_result(result);
                next_index += 1;
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn parallel_map_runs_items_concurrently_and_returns_results_in_order() {
        for max_threads in [0, 1, 2, 7, 100] {
            let mut squares = Vec::new();
            each(&(0..50).collect::<Vec<u32>>(), max_threads, |number| number * number, |square| squares.push(square));
            assert_eq!(squares, (0..50).map(|number| number * number).collect::<Vec<u32>>());
        }
        each(&[(); 0], 5, |()| (), |()| unreachable!("there is nothing to do"));
        // The barrier opens only if all five items run concurrently.
        let barrier = Barrier::new(5);
        each(&[(); 5], 5, |()| barrier.wait(), drop);
    }
}
