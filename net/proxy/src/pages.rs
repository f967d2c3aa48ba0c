//! Remembers which pages of a route have worked, to tell a lost page from a client's own error.
//!
//! A page is lost if its refusals began with a change of the route or its tasks, and nobody has got it since. So a scanner's guesses,
//! expired sessions and monitors in front of a login do not count.

use std::collections::BTreeMap;
use std::hash::Hasher;
use std::net::IpAddr;
use std::time::Duration;

use fnv::FnvHasher;
use http::Method;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// A page replaces another one that has the same slot, so the popular pages are remembered most of the time.
const SLOTS: usize = 128;
/// How many clients must get a status that may be about the client, and not about the page.
const CLIENTS_MIN: u32 = 3;
/// A removed task may still finish its requests for this long.
const DRAIN: Duration = Duration::from_secs(30);
/// The most pages that all routes pass on together. They fit into one control response.
pub(crate) const SAVED_MAX: usize = 50_000;

/// The pages that a proxy process passes on to the next one, by the name of their route.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedPages(pub(crate) BTreeMap<String, Vec<Page>>);

/// One client's request for one page, as hashes. They are saved, so they must be the same in every release.
#[derive(Clone, Copy)]
pub(crate) struct Visit {
    page: u64,
    /// One bit is set.
    client: u64,
}

impl Visit {
    /// A path segment with a digit counts as an ID, so `/orders/7` and `/orders/8` are one page.
    pub(crate) fn new(method: &Method, path: &str, client: IpAddr) -> Self {
        let segments = path.as_bytes().split(|byte| *byte == b'/');
        let segments = segments.map(|segment| if segment.iter().any(u8::is_ascii_digit) { b"0" } else { segment });
        let client = match client {
            IpAddr::V4(address) => hash([&address.octets()[..]]),
            IpAddr::V6(address) => hash([&address.octets()[..]]),
        };
        let page = hash(std::iter::once(method.as_str().as_bytes()).chain(segments));
        Self { page, client: 1 << (client % u64::from(u64::BITS)) }
    }
}

fn hash<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    let mut hasher = FnvHasher::default();
    for part in parts {
        hasher.write(part);
        hasher.write_u8(b'/');
    }
    hasher.finish()
}

/// Whether a refusal may be right for this client although the page works. The 503 of a stopped service is meant for its last visitors.
pub(crate) fn is_about_client(status: u16) -> bool {
    matches!(status, 401 | 403 | 429 | 503)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Page {
    hash: u64,
    /// `None` if an earlier process has served it. A restart counts as a change, because the host may have rebooted.
    #[serde(skip)]
    served_at: Option<Instant>,
    /// The bits of the clients that were refused since then.
    refused: u64,
    /// Whether the first of those refusals followed a change.
    follows_change: bool,
}

#[derive(Default)]
pub(crate) struct Pages(Vec<Option<Page>>);

impl Pages {
    fn slot(&mut self, page_hash: u64) -> &mut Option<Page> {
        self.0.resize(SLOTS, None);
        &mut self.0[page_hash as usize % SLOTS]
    }

    pub(crate) fn record_success(&mut self, visit: Visit, now: Instant) {
        *self.slot(visit.page) =
            Some(Page { hash: visit.page, served_at: Some(now), refused: 0, follows_change: false });
    }

    /// Returns whether the page is lost. A rate limit needs no change for that, because traffic can outgrow it.
    pub(crate) fn record_refusal(&mut self, visit: Visit, status: u16, changed_at: Option<Instant>) -> bool {
        let Some(page) = self.slot(visit.page).as_mut().filter(|page| page.hash == visit.page) else { return false };
        if page.refused == 0 {
            page.follows_change = changed_at.map(|changed_at| changed_at + DRAIN) >= page.served_at;
        }
        page.refused |= visit.client;
        (page.follows_change || status == 429) && (!is_about_client(status) || page.refused.count_ones() >= CLIENTS_MIN)
    }

    pub(crate) fn save(&self, limit: usize) -> Vec<Page> {
        self.0.iter().flatten().copied().take(limit).collect()
    }

    pub(crate) fn restore(&mut self, pages: &[Page]) {
        for page in pages {
            self.slot(page.hash).get_or_insert(*page);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// Whether a page is lost after these events, 20 seconds apart. `+` is a success, `!` a change, `~` a restart of the proxy, and a
    /// letter a client that is refused.
    fn is_lost(status: u16, events: &str) -> bool {
        let (mut pages, mut is_lost, mut now, mut changed_at) = (Pages::default(), false, Instant::now(), None);
        for event in events.bytes() {
            let visit = Visit::new(&Method::GET, "/", [192, 0, 2, event].into());
            now += Duration::from_secs(20);
            match event {
                b'+' => pages.record_success(visit, now),
                b'!' => changed_at = Some(now),
                b'~' => {
                    let file = serde_json::to_vec(&std::mem::take(&mut pages).save(SLOTS)).unwrap();
                    pages.restore(&serde_json::from_slice::<Vec<Page>>(&file).unwrap());
                    changed_at = Some(now);
                }
                _ => is_lost = pages.record_refusal(visit, status, changed_at),
            }
        }
        is_lost
    }

    #[test]
    fn page_is_lost_only_if_its_refusals_begin_with_a_change() {
        assert!(is_lost(400, "+!a"));
        assert!(is_lost(400, "+!a+b+!+abc"), "a rolling update");
        assert!(!is_lost(404, "!abcdef"), "a page that never existed");
        assert!(!is_lost(401, "!+++abcdef"), "expired sessions");
        assert!(!is_lost(401, "+a!bcdef"), "monitors in front of a login");
        assert!(!is_lost(400, "+!abc++abc"), "a page that has come back");
    }

    #[test]
    fn status_about_the_client_counts_only_if_several_clients_get_it() {
        for status in [401, 403, 429, 503] {
            assert!(is_lost(status, "+!abc") && !is_lost(status, "+!aaaaaa"), "{status}");
        }
        assert!(is_lost(429, "+abc"), "traffic that outgrows a rate limit");
    }

    #[test]
    fn restart_neither_ends_a_loss_nor_turns_old_refusals_into_one() {
        assert!(is_lost(401, "+!abc~a") && is_lost(404, "+!a~~a"));
        assert!(is_lost(404, "+~a"), "a volume that is empty after a reboot");
        assert!(!is_lost(401, "+a~bcdef"));
    }

    #[test]
    fn paths_that_differ_only_in_ids_are_one_page() {
        let page = |path| Visit::new(&Method::GET, path, [192, 0, 2, 1].into()).page;
        assert_eq!(page("/orders/7/items"), page("/orders/3f2a-9c/items"));
        assert_ne!(page("/orders/7"), page("/users/7"));
        assert_ne!(page("/orders/7"), page("/orders/new"));
    }
}
