//! Tests of the text, the binary form and the paths of JSON values.

use super::{Json, JsonError, Path, cbor};
use crate::journal::Bytes;

fn text(value: &Json) -> String {
    String::from_utf8(value.to_text()).unwrap()
}

#[test]
fn text_and_cbor_keep_the_order_and_all_digits() {
    let source = r#"{"z\"1":[-1,18446744073709551615,"2.5",0.9999999999999999,123456789.12345679,1.0],"a":{"é":null,"b":true}}"#;
    let (value, mut bytes) = (Json::parse(source.as_bytes()).unwrap(), Vec::new());
    cbor::encode(&value, &mut bytes);
    assert_eq!(text(&cbor::decode(&mut Bytes(&bytes)).unwrap()), source);
    assert!((0..bytes.len()).all(|len| cbor::decode(&mut Bytes(&bytes[..len])).is_none()));
}

#[test]
fn typed_arrays_are_arrays_of_numbers() {
    let decoded = |bytes: &[u8]| text(&cbor::decode(&mut Bytes(bytes)).unwrap());
    assert_eq!(decoded(&[0xd8, 77, 0x44, 0xff, 0xff, 1, 1]), "[-1,257]");
    assert_eq!(decoded(&[0xd8, 85, 0x44, 0xcd, 0xcc, 0xcc, 0x3d]), "[0.1]");
    assert_eq!(decoded(&[0xd8, 84, 0x42, 0, 0xbe]), "[-1.5]");
}

#[test]
fn nesting_is_limited() {
    let nested = |depth| Json::parse(["[".repeat(depth), "]".repeat(depth)].concat().as_bytes());
    assert_eq!(nested(super::MAX_DEPTH).unwrap().depth(), super::MAX_DEPTH);
    assert!(nested(super::MAX_DEPTH + 1).is_err());
    let query = Path::parse(b"$..*..*..*..*..*..*")
        .unwrap()
        .select(&nested(120).unwrap(), 0)
        .map(|it| it.len());
    assert_eq!(query, Err(JsonError::Path("the query needs too many steps")));
}

#[test]
fn paths_have_the_syntax_of_redis() {
    let document =
        br#"{"first-name":"Al","$x":1,"a.b":2,"l":[{"n":"foo","p":1.5},{"n":"Bar","p":3},4]}"#;
    let document = Json::parse(document).unwrap();
    for (path, expected) in [
        ("first-name", r#""Al""#),
        ("$x", "1"),
        (r#"["a.b"]"#, "2"),
        ("$.l.[-1]", "4"),
        ("$..p", "1.5 3"),
        ("$.l[::-2]", r#"4 {"n":"foo","p":1.5}"#),
        ("$['$x','a.b']", "1 2"),
        ("$.l[?(@.p>1.6 || @.n=='x')].n", r#""Bar""#),
        (r#"$.l[?(@.n =~ "(?i)^b" && @.p == 3.0)].p"#, "3"),
        (r#"$[?(@[*].n == "Bar")][0].p"#, "1.5"),
        ("$[?(2 < @..p && @[0:2].p != 3)][2]", "4"),
        ("$[?(@[?(@.* == 'foo')].p == 1.5)][2]", "4"),
        (r#"$[?(@[*].n == "@[*]==")]"#, ""),
        ("$.l[?@.n].*", r#""foo" 1.5 "Bar" 3"#),
    ] {
        let found = Path::parse(path.as_bytes()).unwrap().select(&document, 0).unwrap();
        assert_eq!(
            Vec::from_iter(found.iter().map(|it| text(it.value))).join(" "),
            expected,
            "{path}"
        );
    }
    assert!(
        ["", "$.", "$[", "$.a b", "$[?(@.a"].iter().all(|it| Path::parse(it.as_bytes()).is_err())
    );
}

#[test]
fn a_repeated_name_keeps_its_position_and_gets_the_last_value() {
    for others in [0, 31, 40] {
        let others: String = (0..others).map(|n| format!(r#""{n}":0,"#)).collect();
        let parsed = Json::parse(format!(r#"{{"a":1,{others}"b":2,"a":3}}"#).as_bytes()).unwrap();
        assert_eq!(text(&parsed), format!(r#"{{"a":3,{others}"b":2}}"#));
    }
}

#[test]
fn a_record_allocates_only_its_containers() {
    let record = br#"{"id":1,"name":"user 1","address":{"city":"Oslo"},"tags":["a","b"]}"#;
    assert_eq!(Json::parse(record).unwrap().content_bytes(), 208 + 64 + 64);
}
