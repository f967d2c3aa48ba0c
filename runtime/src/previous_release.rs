//! Tells a shim of 0.3.0 from older ones, since none of them records its release. The next release deletes this file.

/// The name of a helper process that 0.2.0 did not have. The preview of 0.3.0 has it, and has the same shim as 0.3.0.
const MARK: &[u8] = b"skep-fence\0";

/// The latest release that a shim's binary may be. It is not executed, because it may be a program that embeds skep.
pub(crate) fn release_of(binary: &str) -> Option<&'static str> {
    let has_mark = memchr::memmem::find(&std::fs::read(binary).ok()?, MARK).is_some();
    Some(if has_mark { "0.3.0" } else { "0.2.0" })
}
