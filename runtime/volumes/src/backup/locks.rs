//! restic's locks, which keep skep and restic from damaging each other's work.
//!
//! A writer holds a shared lock, and a prune or a repair an exclusive one. skep's own operations are safe beside each other, so they ignore each
//! other's locks, except in a prune without a delay. The age of a lock is measured by the store's clock.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use rustic_core::Id;
use serde::{Deserialize, Serialize};

use super::backend::{Backend, parse_json};
use super::crypto::sha256;
use super::store::{LOCKS, lock_name};
use crate::error::{Error, Result, printable};

/// A lock that has not been renewed for this long is stale, as in restic.
const STALE_AFTER: SignedDuration = SignedDuration::from_mins(30);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The user name in skep's locks. No account can have it.
const USER_NAME: &str = "(skep)";

#[derive(Clone, Copy, PartialEq)]
pub(super) enum LockKind {
    Shared,
    Exclusive,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct LockFile {
    time: Timestamp,
    exclusive: bool,
    hostname: String,
    username: String,
    pid: u32,
}

/// Runs `work` while this process holds a lock.
pub(super) fn with_lock<T>(backend: &Backend, kind: LockKind, work: impl FnOnce() -> Result<T>) -> Result<T> {
    // Of two programs that first write their lock and then look for others, at least one sees the other.
    let mut id = write_lock(backend, kind)?;
    let result = check_other_locks(backend, kind, &id).and_then(|()| {
        std::thread::scope(|scope| {
            let (_running, ended) = mpsc::channel::<()>();
            let id = &mut id;
            let renew = move || {
                while ended.recv_timeout(RENEWAL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    // A lock that is gone must stay so, for the check below.
                    if exists(backend, id).is_ok_and(|exists| exists)
                        && let Ok(new_id) = write_lock(backend, kind)
                    {
                        remove_lock(backend, &std::mem::replace(id, new_id));
                    }
                }
            };
            std::thread::Builder::new()
                .spawn_scoped(scope, renew)
                .map_err(|error| Error::io("start a thread", &error))?;
            work()
        })
    });
    let result = result.and_then(|value| {
        let url = backend.store.url();
        let message =
            || format!("the lock on the backup repository {url} was removed, so restic may have changed it: try again");
        exists(backend, &id)?.then_some(value).ok_or_else(|| Error::retryable(message()))
    });
    remove_lock(backend, &id);
    result
}

fn exists(backend: &Backend, id: &Id) -> Result<bool> {
    Ok(backend.store.read(&lock_name(id), None)?.is_some())
}

fn write_lock(backend: &Backend, kind: LockKind) -> Result<Id> {
    backend.check_not_replaced()?;
    let hostname = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let (exclusive, username) = (kind == LockKind::Exclusive, USER_NAME.to_owned());
    let lock = LockFile { time: backend.store.now()?, exclusive, hostname, username, pid: std::process::id() };
    let data = backend.encode_json(&lock)?;
    let id = sha256(&data);
    backend.store.write(&lock_name(&id), &data.into()).map(|()| id)
}

/// A lock that cannot be removed becomes stale.
fn remove_lock(backend: &Backend, id: &Id) {
    backend.store.remove(&lock_name(id)).ok();
}

/// Fails if there is a current lock besides the caller's.
pub(super) fn check_only_lock(backend: &Backend) -> Result<()> {
    let (now, url) = (backend.store.now()?, backend.store.url());
    let mut locks = backend.store.list_in(LOCKS)?;
    locks.retain(|lock| lock.modified.is_none_or(|written| now.duration_since(written) <= STALE_AFTER));
    (locks.len() <= 1).then_some(()).ok_or_else(|| {
        Error::retryable(format!(
            "another process is writing to the backup repository {url}: try again when it has finished, or 30 minutes after it was killed"
        ))
    })
}

/// Fails if restic holds a lock that conflicts. Removes the stale locks of killed skep processes, which would keep restic from running.
fn check_other_locks(backend: &Backend, kind: LockKind, own_id: &Id) -> Result<()> {
    let mut objects = backend.store.list_in(LOCKS)?;
    let now = objects.iter().find(|object| object.id == *own_id).and_then(|own| own.modified);
    objects.retain(|object| object.id != *own_id);
    for object in objects {
        let Some(data) = backend.store.read(&lock_name(&object.id), Some(0..1 << 16))? else { continue };
        // restic also ignores the empty file that an interrupted write leaves.
        let lock: Option<LockFile> = backend.cipher.decrypt(&data).and_then(|json| parse_json(&json));
        let Some(lock) = lock else { continue };
        let is_stale = now.zip(object.modified).is_some_and(|(now, written)| now.duration_since(written) > STALE_AFTER);
        if lock.username == USER_NAME && is_stale {
            remove_lock(backend, &object.id);
        } else if lock.username != USER_NAME && !is_stale && (lock.exclusive || kind == LockKind::Exclusive) {
            return Err(Error::retryable(format!(
                "restic has locked the backup repository {} (process {} on {}): try again when it has finished, or run `restic \
                 unlock` if it was killed",
                backend.store.url(),
                lock.pid,
                printable(&lock.hostname)
            )));
        }
    }
    Ok(())
}
