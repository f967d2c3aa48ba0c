//! Returns the warnings about a call's commit in the response's metadata, which older clients ignore.

use std::cell::RefCell;

use tonic::metadata::MetadataValue;
use tonic::{Response, Status};

use crate::error::Error;

pub(crate) const WARNING_METADATA: &str = "skep-warning-bin";
/// With these limits, the warnings fit into the 16 KiB of a response's headers.
const WARNINGS_MAX: usize = 12;
const BYTES_MAX: usize = 800;

tokio::task_local! {
    static WARNINGS: RefCell<Vec<String>>;
}

/// Replaces the current call's warnings, since a change is decided again after a conflict.
pub(super) fn set(warnings: Vec<String>) {
    // The leader's own commits have no caller to warn.
    let _ = WARNINGS.try_with(|current| current.replace(warnings));
}

pub(super) async fn respond<T>(call: impl Future<Output = Result<T, Error>>) -> Result<Response<T>, Status> {
    let (result, mut warnings) =
        WARNINGS.scope(RefCell::default(), async { (call.await, WARNINGS.with(RefCell::take)) }).await;
    if let omitted @ 1.. = warnings.len().saturating_sub(WARNINGS_MAX) {
        warnings
            .splice(WARNINGS_MAX.., [format!("the protection of {omitted} more routes changes: see `skep route ls`")]);
    }
    let mut response = Response::new(result?);
    for warning in warnings {
        let text = &warning.as_bytes()[..warning.len().min(BYTES_MAX)];
        response.metadata_mut().append_bin(WARNING_METADATA, MetadataValue::from_bytes(text));
    }
    Ok(response)
}
