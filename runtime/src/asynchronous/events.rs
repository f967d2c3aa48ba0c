//! The host's events as a stream.

use futures::Stream;
use skep_common::error::Result;

use super::follow::stream_reader_entries;
use crate::{Event, EventReader};

/// Streams the journal's events, oldest first, until `reader` ends.
pub fn events(reader: EventReader) -> impl Stream<Item = Result<Event>> + Send + use<> {
    stream_reader_entries(reader)
}
