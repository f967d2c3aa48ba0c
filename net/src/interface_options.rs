//! Parses the driver options that name and configure a container's network interface.

use std::collections::BTreeMap;

use skep_common::error::{Error, Result};

/// The driver option that names the container's interface on a network.
pub const INTERFACE_OPTION: &str = "com.docker.network.endpoint.ifname";

/// The driver option that holds the interface's comma-separated sysctls.
pub const SYSCTLS_OPTION: &str = "com.docker.network.endpoint.sysctls";

/// Parses the name and sysctls of a container's network interface.
///
/// # Errors
/// [`skep_common::ErrorKind::BadArgument`] if a sysctl is invalid. Unknown options are ignored, as in Docker's drivers.
pub fn parse_interface_options(
    mut options: BTreeMap<String, String>,
) -> Result<(Option<String>, BTreeMap<String, String>)> {
    let interface_name = options.remove(INTERFACE_OPTION).filter(|name| !name.is_empty());
    let sysctls = options.remove(SYSCTLS_OPTION).filter(|text| !text.is_empty());
    Ok((interface_name, sysctls.as_deref().map_or_else(|| Ok(BTreeMap::new()), parse_interface_sysctls)?))
}

fn parse_interface_sysctls(text: &str) -> Result<BTreeMap<String, String>> {
    let parse_setting = |setting: &str| {
        let (name, value) = setting.split_once('=')?;
        let name_segments: Vec<&str> = name.split('.').collect();
        let is_interface_sysctl =
            matches!(name_segments[..], ["net", "ipv4" | "ipv6" | "mpls", _, "IFNAME" | "ifname", _]);
        is_interface_sysctl.then(|| (name.replace(".ifname.", ".IFNAME."), value.to_owned()))
    };
    let invalid_setting_error = |setting: &str| {
        Error::bad_argument(format!(
            "unrecognised network interface sysctl '{setting}'; represent 'net.X.Y.ethN.Z=V' as 'net.X.Y.IFNAME.Z=V'"
        ))
    };
    text.split(',').map(|setting| parse_setting(setting.trim()).ok_or_else(|| invalid_setting_error(setting))).collect()
}
