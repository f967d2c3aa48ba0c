//! Deprecated names, which keep programs written for earlier releases compiling.

use crate::{Certificate, CertificateError};

impl Certificate {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `self_signed`")]
    pub fn made_for(names: Vec<String>) -> Result<Self, CertificateError> {
        Self::self_signed(names)
    }
}
