//! Deprecated names, which keep programs written for earlier releases compiling.

use crate::ServeOptions;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `ServeOptions`")]
pub type Terms = ServeOptions;
