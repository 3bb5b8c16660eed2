//! Names the field at which the JSON of a request is invalid.

use serde::de::DeserializeOwned;

/// An error of `serde_json`, after the path of its field.
#[derive(Debug, thiserror::Error)]
#[error("{}{cause}", field.as_ref().map(|path| format!("{path}: ")).unwrap_or_default())]
pub struct JsonError {
    field: Option<String>,
    cause: serde_json::Error,
}

impl JsonError {
    /// Finds the field of the error `cause`, with which `json` has failed to parse as a `T`. It
    /// parses the text again, since tracking the path would slow valid requests.
    #[must_use]
    pub fn locate<T: DeserializeOwned>(json: &[u8], cause: serde_json::Error) -> Self {
        let mut input = serde_json::Deserializer::from_slice(json);
        let located = serde_path_to_error::deserialize::<_, T>(&mut input).err();

        let located = located.filter(|it| cause.is_data() && it.path().iter().next().is_some());
        Self { field: located.map(|it| it.path().to_string().escape_debug().to_string()), cause }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::JobRequest;

    #[test]
    fn a_wrong_type_is_reported_with_its_field() {
        for (json, expected) in [
            (r#"{"enqueue": {"job": "a", "tasks": [{}, {"id": 7}]}}"#, "enqueue.tasks[1].id: inv"),
            (r#"{"cancel": "7"}"#, "cancel: invalid type"),
            (r#"{"cancel": "#, "EOF while"),
        ] {
            let cause = serde_json::from_str::<JobRequest>(json).unwrap_err();

            let message = JsonError::locate::<JobRequest>(json.as_bytes(), cause).to_string();
            assert!(message.starts_with(expected), "{message}");
        }
    }
}
