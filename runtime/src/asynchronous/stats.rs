//! A container's resource usage as a stream of samples.

use std::time::Duration;

use futures::{Stream, stream};
use skep_common::blocking::blocking_read;
use skep_common::error::Result;
use tokio::time::{MissedTickBehavior, interval};

use crate::{Runtime, StatsSample};

/// Yields a resource usage sample now and after every `sample_interval`; ends with an error once the container is removed.
pub fn stats(
    runtime: Runtime,
    container_id: String,
    sample_interval: Duration,
) -> impl Stream<Item = Result<StatsSample>> + Send + use<> {
    let mut ticker = interval(sample_interval);
    // A late sample delays the following ones: two back-to-back samples would be meaningless.
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    stream::try_unfold((ticker, runtime, container_id), async |(mut ticker, runtime, container_id)| {
        ticker.tick().await;
        let stats_sample = {
            let (runtime, container_id) = (runtime.clone(), container_id.clone());
            blocking_read(move || Ok(runtime.stats(&container_id)?)).await?
        };
        Ok(Some((stats_sample, (ticker, runtime, container_id))))
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::pin::pin;

    use futures::StreamExt;
    use skep_common::ErrorKind;

    use super::*;
    use crate::asynchronous::fixture::Container;

    #[tokio::test]
    async fn stats_stream_continues_until_container_is_removed() {
        let container = Container::running();
        container.end(0);
        let mut samples = pin!(stats(container.runtime.clone(), container.id.clone(), Duration::from_millis(1)));
        for _ in 0..3 {
            let sample = samples.next().await.unwrap().unwrap();
            assert_eq!((sample.id.as_str(), sample.cgroup), (container.id.as_str(), None));
        }
        container.remove();
        assert_eq!(samples.next().await.unwrap().unwrap_err().kind(), ErrorKind::NotFound);
        assert!(samples.next().await.is_none());
    }
}
