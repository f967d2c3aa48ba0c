//! Deprecated names, which keep programs written for earlier releases compiling.

use std::io;
use std::process::{Child, ExitStatus};
use std::time::Duration;

use crate::duration::positive_duration;
use crate::keyed_map::{Difference, Keyed, KeyedSet};
use crate::subprocess::wait_or_kill;
use crate::suggest::closest_match;
use crate::template::{Compiled, Lookup, compile_with_lookups};
use crate::to_go_architecture;

/// Deprecated: blocking work always runs on another thread.
pub mod alone {
    /// Runs `work`.
    #[deprecated(note = "it has no effect: call the closure")]
    pub fn alone<T>(work: impl FnOnce() -> T) -> T {
        work()
    }

    /// Always false.
    #[deprecated(note = "an async thread must never block")]
    pub fn is_alone() -> bool {
        false
    }
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `to_go_architecture`")]
pub fn architecture(name: &str) -> &str {
    to_go_architecture(name)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `positive_duration`")]
pub fn given(nanoseconds: i64) -> Option<Duration> {
    positive_duration(nanoseconds)
}

/// The earlier name of [`crate::keyed_map`].
#[deprecated(since = "0.2.0", note = "use `keyed_map`")]
pub mod keyed {
    pub use crate::keyed_map::*;
}

/// The earlier name of [`crate::subprocess`].
#[deprecated(since = "0.2.0", note = "use `subprocess`")]
pub mod programs {
    pub use crate::subprocess::*;
}

/// The earlier name of [`crate::shell_words`].
#[deprecated(since = "0.2.0", note = "use `shell_words`")]
pub mod words {
    pub use crate::shell_words::*;
}

/// The earlier name of [`crate::parallel`].
#[deprecated(since = "0.2.0", note = "use `parallel`")]
pub mod at_once {
    pub use crate::parallel::*;
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `wait_or_kill`")]
pub fn end_within(child: &mut Child, limit: Duration) -> io::Result<Option<ExitStatus>> {
    wait_or_kill(child, limit)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `closest_match`")]
pub fn closest<'a>(typed: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    closest_match(typed, candidates)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `compile_with_lookups`")]
pub fn compile_with(text: &str, lookups: Vec<(&'static str, Lookup)>) -> Result<Compiled, String> {
    compile_with_lookups(text, lookups)
}

impl<T: Keyed> KeyedSet<T> {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `diff_against`")]
    pub fn since<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = Difference<'a, T>> {
        self.diff_against(before)
    }
}

#[cfg(target_os = "linux")]
pub(crate) mod linux {
    use std::path::Path;

    use serde::Serialize;
    use serde::de::DeserializeOwned;

    use crate::dbus::{Property, Text};
    use crate::files::{Cache, Durability, FileError, FileLock, store_if_changed};
    use crate::sockets::inbound_connection_count;

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `store_if_changed`")]
    pub fn store_news<T: Serialize + ?Sized>(path: &Path, value: &T, durability: Durability) -> Result<(), FileError> {
        store_if_changed(path, value, durability)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `inbound_connection_count`")]
    pub fn served_connections(pid: i32) -> usize {
        inbound_connection_count(pid)
    }

    impl FileLock {
        #[doc(hidden)]
        #[deprecated(since = "0.2.0", note = "use `try_exclusive`")]
        pub fn attempt(path: &Path) -> Result<Option<Self>, FileError> {
            Self::try_exclusive(path)
        }
    }

    impl Text {
        #[doc(hidden)]
        #[deprecated(since = "0.2.0", note = "use `write_bool`")]
        pub fn flag(&mut self, flag: bool) {
            self.write_bool(flag)
        }

        #[doc(hidden)]
        #[deprecated(since = "0.2.0", note = "use `write_properties`")]
        pub fn properties(&mut self, properties: &[Property]) {
            self.write_properties(properties)
        }

        #[doc(hidden)]
        #[deprecated(since = "0.2.0", note = "use `write_empty_struct_array`")]
        pub fn nothing(&mut self) {
            self.write_empty_struct_array()
        }
    }

    impl<T> Cache<T> {
        #[doc(hidden)]
        #[deprecated(since = "0.2.0", note = "use `load_from_file`")]
        pub fn take_over(&self, file: &Path) -> bool
        where
            T: DeserializeOwned,
        {
            self.load_from_file(file)
        }

        #[doc(hidden)]
        #[deprecated(since = "0.2.0", note = "use `save_to_file`")]
        pub fn leave(&self, file: &Path)
        where
            T: Serialize,
        {
            self.save_to_file(file)
        }
    }
}
