//! Pagination and chunking of responses that list tasks. Each task carries its full specification, so responses are
//! split to stay below the reader's message size limit, and the client reassembles them.

use std::mem;
use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use prost::Message;
use skep_cluster_api::{ListTasksResponse, Task, WatchServiceResponse, WatchSwarmResponse};

use crate::error::Error;
use crate::objects as model;

/// The maximum bytes of tasks in a chunk, not counting its last task.
const PART_BYTES: usize = 4 << 20;

type ResponseStream<T> = BoxStream<'static, Result<T, Error>>;

/// A response whose tasks may continue in further chunks.
pub trait Chunked: Default + Send + 'static {
    /// The tasks in this response.
    fn tasks(&mut self) -> &mut Vec<Task>;

    /// Whether more chunks follow.
    fn more(&mut self) -> &mut bool;

    /// Appends the next chunk.
    fn add(&mut self, mut next_chunk: Self) {
        self.tasks().append(next_chunk.tasks());
        *self.more() = *next_chunk.more();
    }
}

macro_rules! parted {
    ($($answer:ident)*) => {$(
        impl Chunked for $answer {
            fn tasks(&mut self) -> &mut Vec<Task> {
                &mut self.tasks
            }

            fn more(&mut self) -> &mut bool {
                &mut self.more
            }
        }
    )*};
}

parted! { ListTasksResponse WatchServiceResponse WatchSwarmResponse }

/// One page of the tasks whose ID follows `cursor`, in ID order.
pub fn page_of_tasks<'a>(tasks: impl Iterator<Item = &'a Arc<model::Task>>, cursor: &str) -> ListTasksResponse {
    let is_after_cursor = |task: &&Arc<model::Task>| task.id.as_str() > cursor;
    let mut remaining_tasks: Vec<&Arc<model::Task>> = tasks.filter(is_after_cursor).collect();
    remaining_tasks.sort_unstable_by_key(|task| &task.id);
    let mut byte_budget = PART_BYTES;
    let mut page: Vec<Task> = Vec::new();
    for task in &remaining_tasks {
        if byte_budget == 0 {
            break;
        }
        let task = Task::from(model::Task::clone(task));
        byte_budget = byte_budget.saturating_sub(task.encoded_len());
        page.push(task);
    }
    ListTasksResponse { more: page.len() < remaining_tasks.len(), tasks: page }
}

/// Splits each response into chunks.
pub fn split_responses<T: Chunked>(responses: ResponseStream<T>) -> ResponseStream<T> {
    responses
        .map_ok(|response| stream::iter(into_chunks(response).into_iter().map(Ok::<T, Error>)))
        .try_flatten()
        .boxed()
}

fn into_chunks<T: Chunked>(mut chunk: T) -> Vec<T> {
    let (mut chunks, mut remaining_bytes) = (Vec::new(), PART_BYTES);
    for task in mem::take(chunk.tasks()) {
        if remaining_bytes == 0 {
            *chunk.more() = true;
            chunks.push(mem::take(&mut chunk));
            remaining_bytes = PART_BYTES;
        }
        remaining_bytes = remaining_bytes.saturating_sub(task.encoded_len());
        chunk.tasks().push(task);
    }
    chunks.push(chunk);
    chunks
}

/// Reassembles the responses that [`split_responses`] divided. A response whose last chunk never arrives is dropped.
pub fn reassemble_responses<T: Chunked>(chunks: ResponseStream<T>) -> ResponseStream<T> {
    let next_response = |mut chunks: ResponseStream<T>| async move {
        let Some(mut response) = chunks.try_next().await? else { return Ok(None) };
        while *response.more() {
            let Some(chunk) = chunks.try_next().await? else { return Ok(None) };
            response.add(chunk);
        }
        Ok::<_, Error>(Some((response, chunks)))
    };
    stream::try_unfold(chunks, next_response).boxed()
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::Service;

    use super::*;

    fn task(number: usize, bytes: usize) -> model::Task {
        let mut task = model::Task { id: format!("t{number:03}").into(), ..model::Task::default() };
        task.spec.container.env = vec!["x".repeat(bytes)];
        task
    }

    #[test]
    fn task_list_is_paginated() {
        let tasks: Vec<_> = (0..30).rev().map(|number| Arc::new(task(number, 400 << 10))).collect();
        let all = Vec::from_iter(tasks.iter().rev().map(|task| Task::from(model::Task::clone(task))));
        let (mut response, mut calls) = (page_of_tasks(tasks.iter(), ""), 1);
        while response.more {
            let part = page_of_tasks(tasks.iter(), &response.tasks.last().unwrap().id);
            assert!(part.encoded_len() < PART_BYTES + (512 << 10));
            response.add(part);
            calls += 1;
        }
        assert_eq!((response.tasks, calls), (all, 3));
        assert_eq!(page_of_tasks(std::iter::empty(), ""), ListTasksResponse::default());
    }

    #[tokio::test]
    async fn watch_responses_are_chunked_and_reassembled_by_client() {
        let response = |tasks: usize, bytes| WatchServiceResponse {
            service: Some(Service { id: "s".into(), ..Service::default() }),
            tasks: (0..tasks).map(|number| task(number, bytes).into()).collect(),
            ..WatchServiceResponse::default()
        };
        let responses = [response(25, 400 << 10), response(0, 0), response(2, 1)];
        let sent = || split_responses(stream::iter(responses.clone().map(Ok)).boxed());
        let parts: Vec<WatchServiceResponse> = sent().try_collect().await.unwrap();
        assert_eq!(parts.iter().map(|part| part.more).collect::<Vec<_>>(), [true, true, false, false, false]);
        assert!(parts.iter().all(|part| part.encoded_len() < PART_BYTES + (512 << 10)));
        let read: Vec<WatchServiceResponse> = reassemble_responses(sent()).try_collect().await.unwrap();
        assert_eq!(read, responses);
        let broken: Vec<WatchServiceResponse> =
            reassemble_responses(sent().take(2).boxed()).try_collect().await.unwrap();
        assert!(broken.is_empty(), "its end has not come");
    }
}
