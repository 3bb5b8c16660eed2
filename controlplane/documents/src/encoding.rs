//! Decodes configuration files: handles byte-order marks, UTF-16, UTF-32 and the DOS end-of-file
//! mark. Code pages are not guessed.

const MARK: char = '\u{feff}';

/// The end-of-file character that `copy a+b c` of Windows appends to a text.
const DOS_END: char = '\u{1a}';

/// Decodes a file and strips byte-order marks. UTF-16 and UTF-32 are detected by their mark, or by
/// the first character, which is assumed to be ASCII (YAML 1.2.2 section 5.2).
///
/// # Errors
/// The bytes are invalid in the detected encoding.
pub fn decode(bytes: Vec<u8>) -> Result<String, String> {
    let text = match bytes[..] {
        [0xff, 0xfe, 0, 0, ..] | [(1..), 0, 0, 0, ..] => utf32(&bytes, u32::from_le_bytes),
        [0, 0, 0xfe, 0xff, ..] | [0, 0, 0, (1..), ..] => utf32(&bytes, u32::from_be_bytes),
        [0xff, 0xfe, ..] | [(1..), 0, ..] => utf16(&bytes, u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, (1..), ..] => utf16(&bytes, u16::from_be_bytes),
        _ => String::from_utf8(bytes).map_err(|error| {
            let valid = error.utf8_error().valid_up_to();
            format!("not UTF-8 from byte {valid} on: save the file as UTF-8")
        }),
    }?;
    Ok(without_marks(text))
}

/// Strips byte-order and DOS end-of-file marks at every line start, since the text may be several
/// files concatenated.
fn without_marks(mut text: String) -> String {
    text.truncate(text.trim_end_matches(DOS_END).len());
    if !text.contains(MARK) {
        return text;
    }
    text.split_inclusive('\n').map(|line| line.strip_prefix(MARK).unwrap_or(line)).collect()
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
    text.ok().filter(|_| rest.is_empty()).ok_or_else(|| otherwise("UTF-16"))
}

fn utf32(bytes: &[u8], unit: fn([u8; 4]) -> u32) -> Result<String, String> {
    let (fours, rest) = bytes.as_chunks::<4>();
    let text: Option<String> = fours.iter().map(|four| char::from_u32(unit(*four))).collect();
    text.filter(|_| rest.is_empty()).ok_or_else(|| otherwise("UTF-32"))
}

fn otherwise(encoding: &str) -> String {
    format!("it begins as {encoding} does and goes on otherwise: save the file as UTF-8")
}

#[cfg(test)]
mod tests {
    use super::decode;

    #[test]
    fn all_unicode_encodings_decode() {
        let text = "a: 'ü😀'\r\n";
        let units = || text.encode_utf16();
        let little: Vec<u8> = units().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = units().flat_map(u16::to_be_bytes).collect();
        let long = |bytes: fn(u32) -> [u8; 4]| {
            text.chars().flat_map(|letter| bytes(letter.into())).collect::<Vec<u8>>()
        };
        for bytes in [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            [text.as_bytes(), b"\x1a"].concat(),
            [b"\xff\xfe", &little[..]].concat(),
            [b"\xfe\xff", &big[..]].concat(),
            little.clone(),
            big,
            [b"\xff\xfe\0\0", &long(u32::to_le_bytes)[..]].concat(),
            [b"\0\0\xfe\xff", &long(u32::to_be_bytes)[..]].concat(),
            long(u32::to_le_bytes),
            long(u32::to_be_bytes),
        ] {
            assert_eq!(decode(bytes.clone()).as_deref(), Ok(text), "{bytes:?}");
        }
        assert_eq!(decode(Vec::new()).as_deref(), Ok(""));
        let latin = decode(b"a: \xfc".to_vec()).unwrap_err();
        assert_eq!(latin, "not UTF-8 from byte 3 on: save the file as UTF-8");
        assert!(
            decode(little[..little.len() - 1].to_vec())
                .is_err_and(|reason| reason.contains("UTF-16"))
        );
    }

    #[test]
    fn marks_of_concatenated_files_are_stripped() {
        let joined = "\u{feff}a: 1\n---\n\u{feff}b: 'x\u{feff}'\n".as_bytes().to_vec();
        assert_eq!(decode(joined).as_deref(), Ok("a: 1\n---\nb: 'x\u{feff}'\n"));
    }
}
