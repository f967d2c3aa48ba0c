//! The managers' part of the events, as long as somebody listens, whoever of them leads.

use std::collections::VecDeque;

use futures::StreamExt;
use skep_cluster::api::{SwarmEvent, WatchEventsRequest, WatchEventsResponse};
use skep_cluster::client::{Answers, Client};

use super::News;
use crate::convert::event;
use crate::error::Result;
use crate::reconnect::ask_again;

/// Events of the swarm. Dropped, nobody sends any more.
pub(super) struct Following {
    client: Client,
    /// For the next leader, should this one be lost.
    request: WatchEventsRequest,
    /// `None` while nobody has been asked, or the one who was is lost.
    answers: Option<Answers<WatchEventsResponse>>,
    /// Of the past, of which more is to come.
    past: Vec<SwarmEvent>,
    ready: VecDeque<News>,
    is_caught_up: bool,
}

impl Following {
    pub(super) fn new(client: Client, request: WatchEventsRequest) -> Self {
        Self { client, request, answers: None, past: Vec::new(), ready: VecDeque::new(), is_caught_up: false }
    }

    /// Asks at once, so that what cannot be asked for is refused.
    ///
    /// # Errors
    /// What the managers refuse.
    pub(super) async fn ask(&mut self) -> Result<(), skep_cluster::Error> {
        self.answers = Some(self.client.watch_events(self.request.clone()).await?);
        Ok(())
    }

    /// All of the past that was asked for. May be given up waiting for, and asked again.
    ///
    /// # Errors
    /// As [`Self::next`].
    pub(super) async fn past(&mut self) -> Result<Vec<News>> {
        while !self.is_caught_up && self.hear().await? {}
        Ok(self.ready.drain(..).collect())
    }

    /// What comes next; `None` when nothing can come any more.
    ///
    /// # Errors
    /// What the managers refuse, or that none of them leads for long. Asked again, they are.
    pub(super) async fn next(&mut self) -> Result<Option<News>> {
        loop {
            if let Some(news) = self.ready.pop_front() {
                return Ok(Some(news));
            }
            if !self.hear().await? {
                return Ok(None);
            }
        }
    }

    /// Waits for an answer; false when there is none any more. Cancel safe.
    async fn hear(&mut self) -> Result<bool> {
        let mut broken = None;
        loop {
            if let Some(error) = broken.take() {
                self.answers = None;
                // What was told in part is told again.
                self.past.clear();
                self.answers = Some(ask_again(error, || self.client.watch_events(self.request.clone())).await?);
            }
            if self.answers.is_none() {
                match self.ask().await {
                    Err(error) if error.is_retryable() => {
                        broken = Some(error);
                        continue;
                    }
                    asked => asked?,
                }
            }
            let Some(answers) = &mut self.answers else { return Ok(false) };
            match answers.next().await {
                Some(Ok(answer)) => {
                    self.take(answer);
                    return Ok(true);
                }
                Some(Err(error)) if error.is_retryable() => broken = Some(error),
                Some(Err(error)) => {
                    self.answers = None;
                    return Err(error.into());
                }
                None => return Ok(false),
            }
        }
    }

    fn take(&mut self, answer: WatchEventsResponse) {
        let WatchEventsResponse { events, version, notice, ids } = answer;
        self.past.extend(events);
        if version == 0 {
            return;
        }
        self.is_caught_up = true;
        self.request.after_version = version;
        self.request.refs = ids;
        if !notice.is_empty() {
            self.ready.push_back(News::Notice(notice));
        }
        self.ready.extend(self.past.drain(..).flat_map(|event| event::messages(&event)).map(News::Event));
    }
}
