//! Stores releases with their compressed data, and bounds each stack's history.

use std::io::Read;

use flate2::Compression;
use flate2::read::{ZlibDecoder, ZlibEncoder};
use prost::Message;
use skep_cluster_api::{Release, ReleaseData, ReleaseFailure, ReleaseStage, ReleaseState, StoreAction};
use skep_cluster_model::Annotations;
use skep_cluster_model::error::Error;
use skep_cluster_store::releases::{STACK_LABEL, is_active, release_key};
use skep_cluster_store::{View, remove_record};
use skep_common::ErrorKind;

use super::{Draft, live_service};

const RELEASES_MAX: usize = 20;
const HISTORY_BYTES_MAX: usize = 8 << 20;

pub(super) fn plan_key(stack: &str) -> String {
    format!("{stack}/plan")
}

pub(super) fn baseline_key(stack: &str) -> String {
    format!("{stack}/baseline")
}

fn data_error(key: &str, cause: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::Internal, format!("the release data {key} is unusable: {cause}"))
}

pub(super) fn write_data(draft: &mut Draft, key: &str, data: &[u8]) -> Result<(), Error> {
    let mut compressed_data = Vec::new();
    let mut encoder = ZlibEncoder::new(data, Compression::default());
    encoder.read_to_end(&mut compressed_data).map_err(|error| data_error(key, error))?;
    draft.apply([draft.view().put_record(key, ReleaseData { compressed: compressed_data })]);
    Ok(())
}

/// Reads and decompresses the data stored under `key`. A release's document is stored under the same key as the release.
pub fn read_data(view: &View, key: &str) -> Result<Vec<u8>, Error> {
    let stored_record = view.record::<ReleaseData>(key).ok_or_else(|| data_error(key, "it is missing"))?;
    let mut data = Vec::new();
    ZlibDecoder::new(stored_record.compressed.as_slice())
        .read_to_end(&mut data)
        .map_err(|error| data_error(key, error))?;
    Ok(data)
}

pub(super) fn read_message<M: Message + Default>(view: &View, key: &str) -> Result<M, Error> {
    M::decode(read_data(view, key)?.as_slice()).map_err(|error| data_error(key, error))
}

pub(super) fn put_release(draft: &mut Draft, release: Release) {
    draft.apply([draft.view().put_record(&release_key(&release.stack, release.number), release)]);
}

/// Sets the final state, and skips the steps that are still waiting.
pub(super) fn end_release(release: &mut Release, state: ReleaseState, now_ns: i64) {
    release.set_state(state);
    release.ended_at_ns = now_ns.max(release.started_at_ns);
    skip_waiting_steps(release);
}

pub(super) fn skip_waiting_steps(release: &mut Release) {
    for entry in release.services.iter_mut().filter(|entry| entry.stage() == ReleaseStage::Waiting) {
        entry.set_stage(ReleaseStage::Skipped);
        entry.message = format!("release {} did not reach this service: deploy the stack again", release.number);
    }
}

/// Fails an active release without changing its services.
pub(crate) fn abort_release(view: &View, release: &Release, cause: &str, now_ns: i64) -> Vec<StoreAction> {
    let mut release = release.clone();
    let is_rolling_back = release.state() == ReleaseState::RollingBack;
    let failure = if is_rolling_back { &mut release.rollback_failure } else { &mut release.failure };
    failure.get_or_insert(ReleaseFailure { cause: cause.to_owned(), ..ReleaseFailure::default() });
    end_release(&mut release, ReleaseState::Failed, now_ns);
    vec![view.put_record(&release_key(&release.stack, release.number), release)]
}

/// Marks the active releases of a restored snapshot as failed, because their progress after the snapshot was taken is unknown.
pub fn abort_saved_releases(view: &View, now_ns: i64) -> Vec<StoreAction> {
    let cause = "the swarm was restored from a snapshot: deploy the stack again";
    let active_releases = view.latest_releases().filter(|release| is_active(release));
    active_releases.flat_map(|release| abort_release(view, release, cause, now_ns)).collect()
}

fn remove_release(release: &Release) -> [StoreAction; 2] {
    let key = release_key(&release.stack, release.number);
    [remove_record::<Release>(&key), remove_record::<ReleaseData>(&key)]
}

pub(crate) fn remove_history(view: &View, stack: &str) -> Vec<StoreAction> {
    let record_keys = [plan_key(stack), baseline_key(stack)];
    let existing_keys = record_keys.iter().filter(|key| view.record::<ReleaseData>(key).is_some());
    let remove_actions = view.releases_of(stack).into_iter().flat_map(remove_release);
    remove_actions.chain(existing_keys.map(|key| remove_record::<ReleaseData>(key))).collect()
}

/// Removes the oldest releases that exceed the history limits. Restorable releases are removed last. The last good release is always kept,
/// as are the two latest releases, for which clients may be waiting.
pub(super) fn trim_history(view: &View, stack: &str) -> Vec<StoreAction> {
    let release_size = |release: &Release| {
        let document = view.record::<ReleaseData>(&release_key(stack, release.number));
        release.encoded_len() + document.map_or(0, Message::encoded_len)
    };
    let mut removal_candidates = view.releases_of(stack);
    let (mut release_count, mut bytes) =
        (removal_candidates.len(), removal_candidates.iter().map(|it| release_size(it)).sum::<usize>());
    let restorable_numbers: Vec<u64> = view.restorable_releases(stack).iter().map(|release| release.number).collect();
    removal_candidates.truncate(release_count.saturating_sub(2));
    removal_candidates.retain(|release| Some(&release.number) != restorable_numbers.first());
    removal_candidates.sort_by_key(|release| restorable_numbers.contains(&release.number));
    let mut actions = Vec::new();
    for release in removal_candidates {
        if release_count > RELEASES_MAX || bytes > HISTORY_BYTES_MAX {
            (release_count, bytes) = (release_count - 1, bytes - release_size(release));
            actions.extend(remove_release(release));
        }
    }
    actions
}

pub(super) fn is_in_stack(annotations: &Annotations, stack: &str) -> bool {
    annotations.labels.get(STACK_LABEL).is_some_and(|label| label == stack)
}

/// Whether the stack that `latest_release` deployed has been removed, meaning that none of its services or networks remain (as after
/// `docker stack rm`).
pub(crate) fn is_stack_removed(view: &View, latest_release: &Release) -> bool {
    let is_live_in_stack =
        |is_removed: bool, annotations| !is_removed && is_in_stack(annotations, &latest_release.stack);
    !is_active(latest_release)
        && !latest_release
            .services
            .iter()
            .any(|entry| !entry.is_external && live_service(view, &entry.service_id).is_some())
        && !view.networks().values().any(|network| is_live_in_stack(network.pending_delete, &network.spec.annotations))
        && !view.services().values().any(|service| is_live_in_stack(service.pending_delete, &service.spec.annotations))
}

/// Whether a stack's first release has undone itself. Nobody has removed the stack then, and its plan still protects volumes.
pub(crate) fn awaits_first_success(latest_release: &Release) -> bool {
    latest_release.state() == ReleaseState::RolledBack && latest_release.previous_good == 0
}
