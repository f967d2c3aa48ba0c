//! Kernel interfaces: netlink, nftables, IPVS, XFRM, namespaces and sysctls.

pub(crate) mod descriptors;
pub(crate) mod esp_probe;
pub(crate) mod host_links;
pub(crate) mod idle_bridge;
pub(crate) mod ipvs;
pub(crate) mod move_links;
pub(crate) mod netlink;
pub(crate) mod netns;
pub(crate) mod nft;
pub(crate) mod ping;
pub(crate) mod sys;
pub(crate) mod sysctl;
pub(crate) mod xfrm;
