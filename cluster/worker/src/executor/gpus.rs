//! Hands out a node's GPUs as generic resources, so that the scheduler gives each to one task.

use skep_cluster_model::executor::ExecutorError;
use skep_cluster_model::{ResourceUnits, Resources, Task};
use skep_runtime::cdi::{DeviceRequest, Devices};

/// The CDI kinds of the GPUs that a stack can reserve by `count`, each with the kind of its generic resource.
const GPU_KINDS: [(&str, &str); 2] = [("nvidia.com/gpu", "nvidia.com-gpu"), ("amd.com/gpu", "amd.com-gpu")];

/// The CDI name of the GPU that a unit of a generic resource stands for: by its index, its UUID, or the start of that.
fn find_gpu<'a>(devices: &[&'a str], kind: &str, unit: &str) -> Option<&'a str> {
    let own_kind = GPU_KINDS.iter().find(|(_, resource)| *resource == kind).map(|(cdi_kind, _)| cdi_kind);
    devices.iter().copied().filter(|_| is_gpu_kind(kind)).find(|device| {
        let (cdi_kind, name) = device.split_once('=').unwrap_or_default();
        own_kind.map_or(cdi_kind.ends_with("/gpu"), |own| *own == cdi_kind)
            && (name == unit || unit.len() >= "GPU-12345678".len() && name.starts_with(unit))
    })
}

fn is_gpu_kind(kind: &str) -> bool {
    kind.to_ascii_lowercase().contains("gpu")
}

/// Adds the node's numbered GPUs to what it advertises. If the user advertises one of them, none is added: a GPU has several names, so it
/// could be given to two tasks.
pub(super) fn advertise(resources: &mut Resources, devices: &[&str]) {
    let mut units = resources.named.iter().flat_map(|(kind, units)| units.names.iter().map(move |unit| (kind, unit)));
    if units.any(|(kind, unit)| find_gpu(devices, kind, unit).is_some()) {
        return;
    }
    for (cdi_kind, kind) in GPU_KINDS {
        let names = devices.iter().filter_map(|device| device.strip_prefix(cdi_kind)?.strip_prefix('='));
        let (numbered, others): (Vec<&str>, Vec<&str>) =
            names.filter(|name| *name != "all").partition(|name| name.bytes().all(|byte| byte.is_ascii_digit()));
        let names = Vec::from_iter(if numbered.is_empty() { others } else { numbered }.into_iter().map(str::to_owned));
        if !names.is_empty() && !resources.generic.contains_key(kind) {
            resources.named.insert(kind.to_owned(), ResourceUnits { names });
        }
    }
}

/// The devices of the GPUs that the scheduler has given a task. On a node without CDI files for GPUs, a unit that the user has advertised
/// is only a name, as in Docker.
///
/// # Errors
/// A temporary error if a unit is none of the node's GPUs.
pub(super) fn request_for(task: &Task, load: impl FnOnce() -> Devices) -> Result<Option<DeviceRequest>, ExecutorError> {
    let kinds = task.assigned_resources.iter().flat_map(|it| &it.named).filter(|(kind, _)| is_gpu_kind(kind));
    let units = Vec::from_iter(kinds.flat_map(|(kind, units)| units.names.iter().map(move |unit| (kind, unit))));
    if units.is_empty() {
        return Ok(None);
    }
    let devices = load();
    let (devices, mut names) = (Vec::from_iter(devices.names()), Vec::new());
    let has_gpus = devices.iter().any(|device| device.contains("/gpu="));
    for (kind, unit) in units.into_iter().filter(|(kind, _)| has_gpus || GPU_KINDS.iter().any(|it| it.1 == *kind)) {
        let missing = || {
            ExecutorError::Temporary(format!("no CDI file on this node defines the GPU {kind}={unit}: see `skep info`"))
        };
        names.push(find_gpu(&devices, kind, unit).ok_or_else(missing)?.to_owned());
    }
    Ok((!names.is_empty()).then(|| DeviceRequest::of_names(names)))
}
