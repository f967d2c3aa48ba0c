//! Everything that this crate does only so that a swarm of 0.3.0 upgrades node by node. The next release deletes this file.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use skep_cluster_api::route_settings_client::RouteSettingsClient;
use skep_cluster_api::routes_client::RoutesClient;
use skep_cluster_api::{self as api, GetProxyOptionsRequest, ListRefusedPortsRequest, Object, ObjectDetails, object};
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Response};

use crate::migrate::views::{self, DATA_LABEL_PREFIX, ERROR_LABEL, WAITS_FOR_LABEL, WAITS_OUT_LABEL};

const WARNING_METADATA: &str = "skep-warning-bin";
/// With these limits, the warnings fit into the 16 KiB of a response's headers.
const WARNINGS_MAX: usize = 12;
const WARNING_BYTES_MAX: usize = 800;

/// Whether the manager, or the leader to which it passes a call, is older than 0.3.0. Neither reports its level, but each older release
/// lacks one of these calls. It does not matter whether the caller may make them.
pub(crate) async fn is_manager_older(channel: Channel) -> bool {
    let (mut routes, mut settings) = (RoutesClient::new(channel.clone()), RouteSettingsClient::new(channel));
    let (ports, options) = tokio::join!(
        routes.list_refused_ports(ListRefusedPortsRequest::default()),
        settings.get_proxy_options(GetProxyOptionsRequest {})
    );
    [ports.err(), options.err()].iter().flatten().any(|status| status.code() == Code::Unimplemented)
}

/// Repeats a task's reasons and expected data in labels. **Without them, an agent of 0.3.0 would start the task on the wrong data.**
pub(crate) fn add_task_labels(task: &mut api::Task) {
    let Some(api::TaskStatus { err, details: Some(details), .. }) = &task.status else { return };
    let labels = &mut task.annotations.get_or_insert_default().labels;
    for (label, text, reason, volume) in [
        (ERROR_LABEL, err, &details.error_reason, details.error_volume.as_str()),
        (WAITS_FOR_LABEL, &task.waits_for, &details.waits_for_reason, ""),
        (WAITS_OUT_LABEL, &task.waits_out, &details.waits_out_reason, ""),
    ] {
        if let Some(reason) = reason.as_ref().filter(|_| !text.is_empty()) {
            labels.insert(label.to_owned(), format!("{:x}:{reason}:{volume}", views::checksum(text)));
        }
    }
    for (volume, expectation) in &details.expected_data {
        labels.insert([DATA_LABEL_PREFIX, volume].concat(), STANDARD.encode(expectation.encode_to_vec()));
    }
}

/// Moves an object's details to where a manager of 0.3.0 stores them.
pub fn to_stored_form(object: &mut Object) {
    let mut details = ObjectDetails::default();
    match &mut object.object {
        Some(object::Object::Task(task)) => {
            details.task = task.status.as_mut().and_then(|it| it.details.take());
            // 0.3.0 has no place for these. Each node reports its containers' data again when the level rises.
            task.status.iter_mut().flat_map(|it| &mut it.container).for_each(|container| container.data = None);
            task.is_disposable = false;
            task.awaited_ports.clear();
        }
        Some(object::Object::Service(service)) => {
            details.update = service.update_status.as_mut().and_then(|it| it.details.take());
            // To 0.3.0, no order means stop-first.
            let specs = service.spec.iter_mut().chain(&mut service.previous_spec);
            specs.flat_map(|it| it.update.iter_mut().chain(&mut it.rollback)).for_each(|it| it.has_no_order = false);
        }
        Some(object::Object::Node(node)) => {
            details.node_condition = node.status.as_mut().and_then(|it| it.condition.take()).unwrap_or_default();
        }
        Some(object::Object::Network(network)) => return network.is_encrypted_by_swarm = false,
        _ => return,
    }
    // A transaction that is proposed again has been converted before.
    object.details.get_or_insert(Box::new(details));
}

/// Repeats the warnings of a response in its headers, where a client of 0.3.0 reads them.
pub fn write_warnings<T>(mut response: Response<T>, field: impl Fn(&T) -> &[String]) -> Response<T> {
    for warning in field(response.get_ref()).to_vec().iter().take(WARNINGS_MAX) {
        let text = &warning.as_bytes()[..warning.len().min(WARNING_BYTES_MAX)];
        response.metadata_mut().append_bin(WARNING_METADATA, MetadataValue::from_bytes(text));
    }
    response
}

/// Takes the warnings from the headers if the response has none, as from a leader of 0.3.0.
pub fn read_warnings<T>(mut response: Response<T>, field: impl Fn(&mut T) -> &mut Vec<String>) -> Response<T> {
    let texts = response.metadata().get_all_bin(WARNING_METADATA).iter().filter_map(|text| text.to_bytes().ok());
    let texts = texts.map(|text| String::from_utf8_lossy(&text).into_owned()).collect();
    let warnings = field(response.get_mut());
    if warnings.is_empty() {
        *warnings = texts;
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_reach_a_client_through_the_headers_alone_and_are_not_doubled() {
        let warnings = vec!["route a loses its password".to_owned()];
        for keeps_field in [true, false] {
            let response = Response::new(api::AcceptRouteResponse { warnings: warnings.clone() });
            let mut response = write_warnings(response, |it| &it.warnings);
            response.get_mut().warnings.retain(|_| keeps_field);
            assert_eq!(read_warnings(response, |it| &mut it.warnings).into_inner().warnings, warnings);
        }
    }
}
