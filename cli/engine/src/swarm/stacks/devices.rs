//! Converts a Compose service's devices and GPU requests to the host paths and CDI names that its tasks use. No I/O.

use std::collections::BTreeMap;

use skep_common::names::is_cdi_device;
use skep_compose::model::{DeviceRequest, Service};
use skep_compose::{Project, Warning};
use skep_runtime::cdi::GPU_CAPABILITIES;

use crate::docker::create::DeviceMapping;
use crate::error::Result;
use crate::host::compose::shared::{self, invalid_project_error};

/// The cap on a requested GPU count. No node has this many GPUs.
const GPU_COUNT_MAX: i64 = 1024;

/// Warns about the options of a device request that swarm tasks do not support: everything except device names.
pub(super) fn warn_unsupported_device_options(
    project: &Project,
    service_key: &str,
    service: &Service,
    warnings: &mut Vec<Warning>,
) {
    for (path, requests) in device_requests(service_key, service) {
        for request in requests {
            let options =
                request.options.keys().map(|option| format!("not in a swarm: devices have no option {option:?}"));
            warnings.extend(options.map(|message| project.warning(&path, message)));
            // With explicit CDI names, the user has already chosen suitable devices.
            let unchecked_capabilities =
                unknown_capabilities(request).filter(|_| requested_driver_name(request) != "cdi");
            let unchecked_capabilities =
                unchecked_capabilities.map(|capability| format!("the GPU capability {capability:?} is not checked"));
            warnings.extend(unchecked_capabilities.map(|message| project.warning(&path, message)));
        }
    }
}

/// The service's devices. GPUs are ordinary devices, named as in their vendor's CDI files.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`], with the line in the Compose file, for a device request that no node can satisfy.
pub(super) fn to_device_mappings(
    project: &Project,
    service_key: &str,
    service: &Service,
) -> Result<Vec<DeviceMapping>> {
    let mut devices = shared::to_device_mappings(service);
    for (path, requests) in device_requests(service_key, service) {
        for request in requests {
            let names = to_cdi_device_names(request)
                .map_err(|message| invalid_project_error(project.key_error(&path, message)))?;
            let to_mapping = |name| DeviceMapping { path_on_host: name, ..DeviceMapping::default() };
            devices.extend(names.into_iter().map(to_mapping));
        }
    }
    Ok(devices)
}

/// The GPUs that the service asks for by number, as generic resources, which the nodes advertise from their CDI files.
pub(super) fn count_gpus(service: &Service) -> impl Iterator<Item = (String, i64)> {
    let mut counts = BTreeMap::new();
    for request in device_requests("", service).into_iter().flat_map(|(_, requests)| requests) {
        let vendor = Some(requested_driver_name(request)).filter(|name| !name.is_empty()).unwrap_or("nvidia");
        if let Some(count @ 1..) = request.count.filter(|_| request.device_ids.is_empty()) {
            *counts.entry(format!("{vendor}.com-gpu")).or_default() += count.min(GPU_COUNT_MAX);
        }
    }
    counts.into_iter()
}

/// The devices requested by capability, from both Compose keys that can request them.
fn device_requests<'a>(key: &'a str, service: &'a Service) -> [(Vec<&'a str>, &'a [DeviceRequest]); 2] {
    let reservations = service.deploy.as_ref().and_then(|deploy| deploy.resources.reservations.as_ref());
    let reserved_devices = reservations.map(|reservations| reservations.devices.as_slice()).unwrap_or_default();
    [
        (vec!["services", key, "gpus"], service.gpus.as_slice()),
        (vec!["services", key, "deploy", "resources", "reservations", "devices"], reserved_devices),
    ]
}

fn requested_driver_name(request: &DeviceRequest) -> &str {
    request.driver.as_deref().unwrap_or_default()
}

/// The requested capabilities that are not known GPU capabilities.
fn unknown_capabilities(request: &DeviceRequest) -> impl Iterator<Item = &String> {
    request.capabilities.iter().filter(|capability| !GPU_CAPABILITIES.contains(&capability.as_str()))
}

/// The CDI device names for a request.
fn to_cdi_device_names(request: &DeviceRequest) -> Result<Vec<String>, String> {
    let vendor = match (requested_driver_name(request), unknown_capabilities(request).next()) {
        ("", Some(capability)) => {
            return Err(format!("no driver is known for {capability:?}: name the devices, with the driver cdi"));
        }
        ("", None) => "nvidia",
        (vendor @ ("amd" | "cdi" | "nvidia"), _) => vendor,
        (unknown_driver, _) => return Err(format!("unknown driver {unknown_driver:?}: use amd, cdi or nvidia")),
    };
    let ids = match (request.device_ids.as_slice(), request.count) {
        ([], _) if vendor == "cdi" => return Err("the driver cdi needs the devices' names, in device_ids".to_owned()),
        ([], None | Some(..0)) => vec!["all".to_owned()],
        // The scheduler chooses them: see `count_gpus`.
        ([], Some(_)) => Vec::new(),
        (ids, _) => ids.to_vec(),
    };
    let is_qualified = |id: &str| vendor == "cdi" || id.contains('=');
    let qualify_name = |id: String| if is_qualified(&id) { id } else { format!("{vendor}.com/gpu={id}") };
    let names: Vec<String> = ids.into_iter().map(qualify_name).collect();
    match names.iter().find(|qualified_name| !is_cdi_device(qualified_name)) {
        Some(qualified_name) => Err(format!("invalid CDI device name {qualified_name:?}: use vendor.com/class=name")),
        None => Ok(names),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::host::compose::fixture;

    fn project(keys: &str) -> Project {
        fixture::project(&format!("services:\n  web:\n    image: a\n    {keys}\n"))
    }

    fn names(keys: &str) -> Result<Vec<String>> {
        let project = project(keys);
        let devices = to_device_mappings(&project, "web", &project.services["web"])?;
        Ok(devices.into_iter().map(|device| device.path_on_host).collect())
    }

    fn reserved(keys: &str) -> String {
        format!("deploy: {{resources: {{reservations: {{devices: [{{{keys}}}]}}}}}}")
    }

    #[test]
    fn stack_gpu_requests_convert_to_cdi_device_names() {
        assert_eq!(names("gpus: all").unwrap(), ["nvidia.com/gpu=all"]);
        let two = reserved("driver: nvidia, count: 2, capabilities: [gpu]");
        assert_eq!(names(&two).unwrap(), [""; 0]);
        assert_eq!(Vec::from_iter(count_gpus(&project(&two).services["web"])), [("nvidia.com-gpu".to_owned(), 2)]);
        for (keys, expected) in [
            ("driver: cdi, device_ids: [nvidia.com/gpu=all], capabilities: [any]", "nvidia.com/gpu=all"),
            ("driver: amd, device_ids: [\"1\"], capabilities: [gpu]", "amd.com/gpu=1"),
            ("device_ids: [x.com/card=a], capabilities: [gpu]", "x.com/card=a"),
        ] {
            assert_eq!(names(&reserved(keys)).unwrap(), [expected]);
            assert_eq!(names(&format!("gpus: [{{{keys}}}]")).unwrap(), [expected]);
        }
    }

    #[test]
    fn invalid_stack_gpu_requests_are_rejected_with_line() {
        for (keys, expected) in [
            ("driver: tpu", "unknown driver \"tpu\""),
            ("capabilities: [tpu]", "no driver is known for \"tpu\""),
            ("driver: cdi", "the driver cdi needs the devices' names"),
            ("driver: cdi, device_ids: [\"0\"]", "invalid CDI device name \"0\""),
        ] {
            let error = names(&format!("gpus: [{{{keys}}}]")).unwrap_err().to_string();
            assert!(error.starts_with(&format!("/p/compose.yaml:4: services.web.gpus: {expected}")), "{error}");
        }
    }

    #[test]
    fn ignored_gpu_options_and_capabilities_warn_with_line() {
        let project = project("gpus: [{driver: nvidia, capabilities: [gpu, utility, flight], options: {a: b}}]");
        let mut warnings = Vec::new();
        warn_unsupported_device_options(&project, "web", &project.services["web"], &mut warnings);
        let warnings: Vec<String> = warnings.iter().map(ToString::to_string).collect();
        let prefix = "/p/compose.yaml:4: services.web.gpus: ";
        assert!(warnings.iter().all(|warning| warning.starts_with(prefix)), "{warnings:?}");
        assert!(
            warnings[0].ends_with("no option \"a\"") && warnings[1].ends_with("\"flight\" is not checked"),
            "{warnings:?}"
        );
        assert_eq!(warnings.len(), 2);
    }
}
