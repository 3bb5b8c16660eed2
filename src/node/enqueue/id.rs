//! The ID of an enqueued request: its field in a JSON body, and its form among the IDs of all consumers.

use std::fmt;

use jobs::MAX_ID_BYTES;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::Value;
use sha2::{Digest, Sha256};

/// The ID under which a job knows the request `id` of `consumer`; `None` if `id` is invalid.
///
/// | request | ID of its task |
/// | --- | --- |
/// | anonymous | `ID`; a leading `@` is doubled |
/// | of a consumer | `@CONSUMER:ID`, with the consumer percent-encoded |
/// | too long in that form | `@#` and the SHA-256 of that form |
pub(super) fn task_id(consumer: &[u8], id: &str) -> Option<String> {
    if !(1..=MAX_ID_BYTES).contains(&id.len()) {
        return None;
    }

    let scoped = match consumer {
        [] if id.starts_with('@') => format!("@{id}"),
        [] => id.into(),
        _ => format!("@{}:{id}", consumer.iter().copied().map(encoded).collect::<String>()),
    };
    if scoped.len() > MAX_ID_BYTES {
        return Some(format!("@#{}", hex::encode(Sha256::digest(scoped))));
    }
    Some(scoped)
}

fn encoded(byte: u8) -> String {
    if byte.is_ascii_alphanumeric() || b"-._".contains(&byte) {
        char::from(byte).into()
    } else {
        format!("%{byte:02X}")
    }
}

/// The string or integer that the member names `path` lead to in a JSON document.
pub(super) fn json_field(body: &str, path: &[String]) -> Option<String> {
    let mut input = serde_json::Deserializer::from_str(body.trim_start_matches('\u{feff}'));

    match FieldAt(path).deserialize(&mut input).ok()? {
        Value::String(text) => Some(text),
        // Other numbers are rounded, so that different ones could become one ID.
        Value::Number(number) if !number.is_f64() => Some(number.to_string()),
        _ => None,
    }
}

/// Reads only the value at a path. The rest of the document may have any depth and lone surrogates,
/// which [`Value`] rejects.
struct FieldAt<'a>(&'a [String]);

impl<'de> DeserializeSeed<'de> for FieldAt<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<Value, D::Error> {
        if self.0.is_empty() { Value::deserialize(input) } else { input.deserialize_map(self) }
    }
}

impl<'de> Visitor<'de> for FieldAt<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Value, A::Error> {
        let mut found = Value::Null;
        while let Some(name) = members.next_key::<String>()? {
            if name == self.0[0] {
                found = members.next_value_seed(FieldAt(&self.0[1..]))?;
            } else {
                members.next_value::<IgnoredAny>()?;
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn no_caller_can_use_up_the_id_of_another() {
        assert_eq!(task_id(b"", "evt_1").unwrap(), "evt_1");
        assert_eq!(task_id(b"ann", "7").unwrap(), "@ann:7");

        let long = "x".repeat(MAX_ID_BYTES);
        let hashed = task_id(b"ann", &long).unwrap();
        let requests = [
            ("ann", "a:7"),
            ("ann:a", "7"),
            ("", "@ann:a:7"),
            ("@ann", "a:7"),
            ("", "ann:a:7"),
            ("ann", &long),
            ("ben", &long),
            ("", &hashed),
        ];
        let ids = requests.map(|(consumer, id)| task_id(consumer.as_bytes(), id).unwrap());

        assert_eq!(ids.iter().collect::<HashSet<_>>().len(), requests.len(), "{ids:?}");
        assert!(ids.iter().all(|id| id.len() <= MAX_ID_BYTES));
        assert_eq!([task_id(b"ann", ""), task_id(b"", &(long + "x"))], [None, None]);
    }

    #[test]
    fn only_a_string_or_an_integer_at_the_path_is_an_id() {
        let deep = format!(r#"{{"a":{}{},"data":{{"id":"x"}}}}"#, "[".repeat(999), "]".repeat(999));

        for (body, expected) in [
            (r#"{"id":"outer","data":{"x":{"id":1},"id":"é\u00e9"}}"#, Some("éé")),
            (
                r#"{"text":"\ud83d","data":{"id":18446744073709551615}}"#,
                Some("18446744073709551615"),
            ),
            (&deep, Some("x")),
            (r#"{"data":{"id":18446744073709551616}}"#, None),
            (r#"{"data":{"id":null}}"#, None),
            (r#"{"data":[{"id":"x"}]}"#, None),
            ("data.id=x", None),
        ] {
            let path = ["data", "id"].map(String::from);
            assert_eq!(json_field(body, &path).as_deref(), expected, "{body}");
        }
    }
}
