//! Lets the comments of a file be in any encoding, and refuses bad bytes elsewhere with their line.

use skep_common::input::{self, NotText};

/// Stands for bytes that are not UTF-8. It is a Unicode noncharacter, so no text contains it.
const INVALID: &str = "\u{fdd0}";

/// The text of a Compose file or env file. Bytes that cannot be decoded are an error only if they end up in a key or value.
pub(crate) fn decode(bytes: &[u8]) -> String {
    match input::decode_lossy(bytes) {
        (text, true) => text.replace(char::REPLACEMENT_CHARACTER, INVALID),
        (text, false) => text.into_owned(),
    }
}

/// Refuses a key or value that [`decode`] could not decode.
pub(crate) fn reject_undecodable_text(text: &str) -> Result<(), String> {
    match text.contains(INVALID) || text.contains('\0') {
        true => Err(NotText.to_string()),
        false => Ok(()),
    }
}
