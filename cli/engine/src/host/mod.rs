//! What is on this host: containers, images, networks, volumes and Compose projects, its firewall, and facts about it.

pub(crate) mod advertised;
pub mod checks;
pub mod compose;
pub mod containers;
pub mod events;
pub(crate) mod firewall;
pub mod images;
pub mod info;
pub mod log_details;
pub mod logins;
pub mod networks;
pub mod properties;
pub mod proxy;
pub mod streams;
pub mod usage;
pub mod volume_data;
pub mod volumes;
