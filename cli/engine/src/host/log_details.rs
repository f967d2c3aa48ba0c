//! The attributes that `logs --details` prints before each line: the container's labels and environment variables
//! selected with `--log-opt labels=…`, as in Docker's log drivers.

use std::collections::BTreeMap;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use skep_cluster_api::GetTaskRequest;
use skep_cluster_model::Task;
use skep_runtime::log_attributes;
use skep_worker::task_container_labels;

use crate::client::Swarm;
use crate::error::Result;

/// Log attributes by name.
pub type LogDetails = BTreeMap<String, String>;

/// Formats the attributes as the prefix of a log line. The prefix ends in a space even if there are no attributes.
pub fn prefix(details: &LogDetails) -> String {
    let pairs: Vec<String> = details.iter().map(|(name, value)| format!("{name}={value}")).collect();
    format!("{} ", pairs.join(","))
}

/// URL-encodes names and values, as Docker's engine does; its clients decode them.
pub fn escaped(details: &LogDetails) -> LogDetails {
    details.iter().map(|(name, value)| (url_query_escape(name), url_query_escape(value))).collect()
}

/// Escapes a URL query component as Go does.
fn url_query_escape(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b' ').remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    utf8_percent_encode(text, ESCAPED).to_string().replace(' ', "+")
}

impl Swarm {
    /// The attributes that `logs --details` prints for a task.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the task does not exist, or [`crate::ErrorKind::BadArgument`] for an invalid pattern.
    pub async fn log_details(&self, task: &str) -> Result<LogDetails> {
        let response = self.client().get_task(GetTaskRequest { r#ref: task.to_owned() }).await?;
        let task = Task::from(response.task.unwrap_or_default());
        let options = task.log_driver().map(|driver| driver.options.clone()).unwrap_or_default();
        Ok(log_attributes(&options, &task_container_labels(&task), &task.spec.container.env)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_details_prefix_is_url_encoded() {
        let all = [("a b", "x,y=é"), ("com.x", "1")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(prefix(&escaped(&all.into())), "a+b=x%2Cy%3D%C3%A9,com.x=1 ");
    }
}
