//! Decodes HPACK's Huffman code (RFC 7541, appendix B). h2's decoder is private.

const SHORTEST_CODE: u32 = 5;
/// The symbols with codes of 5, 6, … 30 bits. The code is canonical: in this order, the codes count upwards.
const SYMBOLS: [&[u8]; 26] = [
    b"012aceiost",
    b" %-./3456789=A_bdfghlmnpru",
    b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    b"&*,;XZ",
    b"",
    b"!\"()?",
    b"'+|",
    b"#>",
    b"\x00$@[]~",
    b"^}",
    b"<`{",
    b"",
    b"",
    b"",
    b"\\\xc3\xd0",
    b"\x80\x82\x83\xa2\xb8\xc2\xe0\xe2",
    b"\x99\xa1\xa7\xac\xb0\xb1\xb3\xd1\xd8\xd9\xe3\xe5\xe6",
    b"\x81\x84\x85\x86\x88\x92\x9a\x9c\xa0\xa3\xa4\xa9\xaa\xad\xb2\xb5\xb9\xba\xbb\xbd\xbe\xc4\xc6\xe4\xe8\xe9",
    b"\x01\x87\x89\x8a\x8b\x8c\x8d\x8f\x93\x95\x96\x97\x98\x9b\x9d\x9e\
      \xa5\xa6\xa8\xae\xaf\xb4\xb6\xb7\xbc\xbf\xc5\xe7\xef",
    b"\x09\x8e\x90\x91\x94\x9f\xab\xce\xd7\xe1\xec\xed",
    b"\xc7\xcf\xea\xeb",
    b"\xc0\xc1\xc8\xc9\xca\xcd\xd2\xd5\xda\xdb\xee\xf0\xf2\xf3\xff",
    b"\xcb\xcc\xd3\xd4\xd6\xdd\xde\xdf\xf1\xf4\xf5\xf6\xf7\xf8\xfa\xfb\xfc\xfd\xfe",
    b"\x02\x03\x04\x05\x06\x07\x08\x0b\x0c\x0e\x0f\x10\x11\x12\x13\x14\
      \x15\x17\x18\x19\x1a\x1b\x1c\x1d\x1e\x1f\x7f\xdc\xf9",
    b"",
    b"\x0a\x0d\x16",
];

/// Decodes an HPACK Huffman string; `None` if the input is invalid.
pub(super) fn decode(input: &[u8]) -> Option<Vec<u8>> {
    let mut output = Vec::with_capacity(input.len() * 2);
    // `first_code` is the lowest Huffman code that is `code_length` bits long.
    let (mut code, mut first_code, mut code_length) = (0_usize, 0, 0_u32);
    for byte in input {
        for shift in (0..8).rev() {
            code = code << 1 | usize::from(byte >> shift & 1);
            code_length += 1;
            let Some(table_row) = code_length.checked_sub(SHORTEST_CODE) else { continue };
            let symbols = SYMBOLS.get(table_row as usize)?;
            match symbols.get(code - first_code) {
                Some(decoded_byte) => {
                    output.push(*decoded_byte);
                    (code, first_code, code_length) = (0, 0, 0);
                }
                None => first_code = (first_code + symbols.len()) << 1,
            }
        }
    }
    // Valid padding after the last Huffman code is fewer than 8 bits, all of them ones.
    (code_length < 8 && code.count_ones() == code_length).then_some(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hpack_huffman_decodes_short_and_long_codes_and_rejects_bad_padding() {
        let example = b"\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";
        assert_eq!(decode(example), Some(b"www.example.com".into()));
        assert_eq!(decode(b"\xff\xff\xfb\xbf"), Some(vec![0xff]));
        assert_eq!(decode(b"\xff\xff\xff\xfb"), Some(vec![0x16]));
        for invalid in [&b"\x00"[..], b"\x07\xff", b"\xff\xff\xff\xff"] {
            assert_eq!(decode(invalid), None);
        }
    }
}
