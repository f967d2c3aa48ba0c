//! Decodes files as editors save them: UTF-8, UTF-16 with a byte order mark, or with comments in another encoding.

/// Stands for bytes that are not UTF-8. It is a Unicode noncharacter, so no text contains it.
const INVALID: char = '\u{fdd0}';

/// The text of a Compose file or env file. Bytes that cannot be decoded are an error only if they end up in a key or value.
pub fn decode(bytes: &[u8]) -> String {
    let decode_utf16_bytes = |bytes: &[u8], to_code_unit: fn([u8; 2]) -> u16| {
        let code_units = bytes.chunks(2).map(|byte_pair| byte_pair.try_into().map_or(INVALID as u16, to_code_unit));
        char::decode_utf16(code_units).map(|character| character.unwrap_or(INVALID)).collect()
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => decode_utf16_bytes(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16_bytes(rest, u16::from_be_bytes),
        _ => bytes
            .utf8_chunks()
            .flat_map(|chunk| chunk.valid().chars().chain((!chunk.invalid().is_empty()).then_some(INVALID)))
            .collect(),
    }
}

/// Refuses a key or value that [`decode`] could not decode.
pub(crate) fn reject_undecodable_text(text: &str) -> Result<(), String> {
    match text.contains([INVALID, '\0']) {
        true => Err("the line is not UTF-8 text: save the file as UTF-8".to_owned()),
        false => Ok(()),
    }
}
