//! Id and MAC address types, validated on construction.
//!
//! Used by everything in this crate. Invariant: an id is safe as part of a file's and of a link's name.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_common::names;

use crate::error::{Error, Result};

macro_rules! id_type {
    ($(#[$meta:meta])* $name:ident, $kind:literal) => {
        $(#[$meta])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String")]
        pub struct $name(Arc<str>);

        impl $name {
            /// Checks and wraps an id.
            ///
            /// # Errors
            /// [`Error::InvalidName`] unless it matches `[a-zA-Z0-9][a-zA-Z0-9_.-]{0,127}`.
            pub fn new(id: impl Into<String>) -> Result<Self> {
                let id = id.into();
                if is_valid_name(&id) { Ok(Self(id.into())) } else { Err(Error::InvalidName { kind: $kind, value: id }) }
            }

            /// The id as text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl TryFrom<String> for $name {
            type Error = Error;
            fn try_from(id: String) -> Result<Self> {
                Self::new(id)
            }
        }

        impl FromStr for $name {
            type Err = Error;
            fn from_str(id: &str) -> Result<Self> {
                Self::new(id)
            }
        }

        impl From<$name> for String {
            fn from(id: $name) -> Self {
                id.as_str().to_owned()
            }
        }
    };
}

id_type!(
    /// A network's id, local or overlay (64 hexadecimal digits, or a swarm's 25 characters).
    NetworkId,
    "network id"
);
id_type!(
    /// A sandbox's id: the id of the container whose network namespace it is.
    SandboxId,
    "sandbox id"
);
id_type!(
    /// A swarm service's id.
    ServiceId,
    "service id"
);

/// The maximum length, in bytes, of the name or ID of an object such as a network or sandbox.
const NAME_LENGTH_MAX: usize = 128;

/// Whether `text` may be used as a name or id.
pub(crate) fn is_valid_name(text: &str) -> bool {
    text.len() <= NAME_LENGTH_MAX && names::is_restricted(text)
}

/// An Ethernet address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct MacAddress(pub [u8; 6]);

impl fmt::Display for MacAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [octet0, octet1, octet2, octet3, octet4, octet5] = self.0;
        write!(f, "{octet0:02x}:{octet1:02x}:{octet2:02x}:{octet3:02x}:{octet4:02x}:{octet5:02x}")
    }
}

impl FromStr for MacAddress {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self> {
        let invalid_mac_error = || Error::InvalidMac { value: text.to_owned() };
        let octets = text.split([':', '-']).map(|octet| match octet.len() {
            1 | 2 => u8::from_str_radix(octet, 16).map_err(|_| invalid_mac_error()),
            _ => Err(invalid_mac_error()),
        });
        let octets = octets.collect::<Result<Vec<u8>>>()?;
        <[u8; 6]>::try_from(octets).map(Self).map_err(|_| invalid_mac_error())
    }
}

impl TryFrom<String> for MacAddress {
    type Error = Error;
    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

impl From<MacAddress> for String {
    fn from(mac: MacAddress) -> Self {
        mac.to_string()
    }
}
