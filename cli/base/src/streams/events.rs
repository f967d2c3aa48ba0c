//! The host's events as a stream.

use futures::Stream;
use skep_runtime::{Event, EventReader};

use super::follow::stream_reader_entries;
use crate::error::Result;

/// The events of the journal, oldest first, up to the moment at which the reader ends.
pub fn events(reader: EventReader) -> impl Stream<Item = Result<Event>> + Send + use<> {
    stream_reader_entries(reader)
}
