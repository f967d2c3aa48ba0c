//! Follows the swarm's event stream from the managers, reconnecting when the leader changes.

use std::collections::VecDeque;

use futures::StreamExt;
use skep_cluster_api::{SwarmEvent, WatchEventsRequest, WatchEventsResponse};
use skep_cluster_transport::client::{Answers, Client};

use super::EventItem;
use crate::convert::event;
use crate::error::Result;
use crate::reconnect::retry_request;

/// A subscription to swarm events. Dropping it cancels the stream.
pub(super) struct SwarmEventWatch {
    client: Client,
    /// The watch request, which is sent again to the next leader if the current one is lost.
    request: WatchEventsRequest,
    /// The leader's response stream; `None` before connecting and after the connection is lost.
    responses: Option<Answers<WatchEventsResponse>>,
    /// Swarm events that are buffered until the manager ends their batch by sending a response with a nonzero version.
    partial_batch: Vec<SwarmEvent>,
    ready: VecDeque<EventItem>,
    is_caught_up: bool,
}

impl SwarmEventWatch {
    pub(super) fn new(client: Client, request: WatchEventsRequest) -> Self {
        Self {
            client,
            request,
            responses: None,
            partial_batch: Vec::new(),
            ready: VecDeque::new(),
            is_caught_up: false,
        }
    }

    /// Connects immediately, so that an invalid request fails early.
    ///
    /// # Errors
    /// The managers reject the request.
    pub(super) async fn connect(&mut self) -> Result<(), skep_cluster_model::error::Error> {
        self.responses = Some(self.client.watch_events(self.request.clone()).await?);
        Ok(())
    }

    /// Reads all requested past events. Cancel safe: it can be called again.
    ///
    /// # Errors
    /// Same errors as [`Self::next`].
    pub(super) async fn read_history(&mut self) -> Result<Vec<EventItem>> {
        while !self.is_caught_up && self.receive_response().await? {}
        Ok(self.ready.drain(..).collect())
    }

    /// The next item; `None` at the end of the stream.
    ///
    /// # Errors
    /// The managers reject the request, or have no leader for too long. Calling again retries.
    pub(super) async fn next(&mut self) -> Result<Option<EventItem>> {
        loop {
            if let Some(queued_event) = self.ready.pop_front() {
                return Ok(Some(queued_event));
            }
            if !self.receive_response().await? {
                return Ok(None);
            }
        }
    }

    /// Waits for a response; false at the end of the stream. Cancel safe.
    async fn receive_response(&mut self) -> Result<bool> {
        let mut retryable_error = None;
        loop {
            if let Some(error) = retryable_error.take() {
                self.responses = None;
                // Discard the incomplete batch, because the managers send it again after reconnecting.
                self.partial_batch.clear();
                self.responses = Some(retry_request(error, || self.client.watch_events(self.request.clone())).await?);
            }
            if self.responses.is_none() {
                match self.connect().await {
                    Err(error) if error.is_retryable() => {
                        retryable_error = Some(error);
                        continue;
                    }
                    connect_result => connect_result?,
                }
            }
            let Some(responses) = &mut self.responses else { return Ok(false) };
            match responses.next().await {
                Some(Ok(response)) => {
                    self.apply_response(response);
                    return Ok(true);
                }
                Some(Err(error)) if error.is_retryable() => retryable_error = Some(error),
                Some(Err(error)) => {
                    self.responses = None;
                    return Err(error.into());
                }
                None => return Ok(false),
            }
        }
    }

    fn apply_response(&mut self, response: WatchEventsResponse) {
        let WatchEventsResponse { events, version, notice, ids: watched_object_ids } = response;
        self.partial_batch.extend(events);
        if version == 0 {
            return;
        }
        self.is_caught_up = true;
        self.request.after_version = version;
        self.request.refs = watched_object_ids;
        if !notice.is_empty() {
            self.ready.push_back(EventItem::Notice(notice));
        }
        self.ready.extend(
            self.partial_batch.drain(..).flat_map(|event| event::to_docker_events(&event)).map(EventItem::Event),
        );
    }
}
