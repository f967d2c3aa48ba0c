//! Parses `--gpus` into a device request: a GPU count or a list of devices.

use skep_engine::docker::create::DeviceRequest;

use super::csv;
use super::env;

/// Parses `all`, a number, or `KEY=VALUE` pairs. A pair with commas is quoted: `"device=0,1",driver=nvidia`.
pub(crate) fn parse_gpu_request(text: &str) -> Result<DeviceRequest, String> {
    let mut request = DeviceRequest::default();
    let mut seen_keys: Vec<String> = Vec::new();
    let split_list = |value: &str| value.split(',').map(str::to_owned).collect::<Vec<_>>();
    for field in csv::split_csv_fields(text)? {
        // A field without a key, such as `2` or `all`, is the GPU count.
        let (key, value) = field.split_once('=').unwrap_or(("count", &field));
        if seen_keys.iter().any(|seen_key| seen_key == key) {
            return Err(format!("gpu request key '{key}' can be specified only once"));
        }
        match key {
            "count" => request.count = parse_gpu_count(value)?,
            "driver" => request.driver = value.to_owned(),
            "device" => request.device_ids = Some(split_list(value)),
            "capabilities" => {
                request.capabilities = Some(vec![split_list(value).into_iter().chain(["gpu".to_owned()]).collect()]);
            }
            "options" => request.options = Some(env::key_values_to_map(&csv::split_csv_fields(value)?)),
            _ => return Err(format!("unexpected key '{key}' in '{field}'")),
        }
        seen_keys.push(key.to_owned());
    }
    if request.device_ids.is_none() && !seen_keys.iter().any(|key| key == "count") {
        request.count = 1;
    }
    request.capabilities.get_or_insert_with(|| vec![vec!["gpu".to_owned()]]);
    request.options.get_or_insert_default();
    Ok(request)
}

/// Parses a GPU count, where `all` becomes -1.
fn parse_gpu_count(text: &str) -> Result<i64, String> {
    match text {
        "all" => Ok(-1),
        count_text => count_text
            .parse()
            .map_err(|_| format!("invalid count ({count_text}): value must be either \"all\" or an integer")),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn gpus_flag_parses_counts_and_device_ids() {
        let gpu = || vec!["gpu".to_owned()];
        for (text, count, ids) in [("all", -1, None), ("2", 2, None), ("count=3", 3, None), ("driver=nvidia", 1, None)]
        {
            let found = parse_gpu_request(text).unwrap();
            assert_eq!((found.count, found.device_ids, found.capabilities), (count, ids, Some(vec![gpu()])), "{text}");
        }
        let found = parse_gpu_request("\"device=0,GPU-1\",\"capabilities=utility,video\",options=a=b").unwrap();
        assert_eq!((found.count, found.device_ids.unwrap()), (0, vec!["0".to_owned(), "GPU-1".to_owned()]));
        assert_eq!(found.capabilities.unwrap()[0], ["utility", "video", "gpu"]);
        assert_eq!(found.options.unwrap()["a"], "b");
        for (text, message) in
            [("some", "invalid count (some)"), ("1,count=2", "only once"), ("x=1", "unexpected key 'x'")]
        {
            assert!(parse_gpu_request(text).unwrap_err().contains(message), "{text}");
        }
    }
}
