//! The examples of the first, unnumbered release. Those of its paths that 0.1.0 kept are checked with that release.

mod connect;
mod pull;
