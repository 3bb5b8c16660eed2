//! The settings that make a job a step of a pipeline: `withItemsFrom`, `waitFor`, and volumes.

use std::path::Path;
use std::time::Duration;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::secret_ref::SecretKeyRef;
use super::spec::JobName;

/// Maximum number of items in the list of one `withItemsFrom`.
const MAX_ITEMS: usize = 10_000;
const MAX_ITEM_BYTES: usize = 4_096;

/// The pipeline settings of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pipeline {
    /// The source of the job's items (`withItemsFrom`).
    pub items_from: Option<ItemSource>,
    /// The conditions that each run waits for (`waitFor`).
    pub wait_for: Option<WaitFor>,
    /// Whether the steps of each dependency graph run share a workspace directory. Set only on the
    /// graph's root job.
    pub has_workspace: bool,
    /// Whether dependent jobs may get output values in which a Secret was masked
    /// (`allowMaskedOutputs`).
    pub allows_masked_outputs: bool,
}

/// The output value of an upstream job that holds, as a JSON array, the items that a job fans out
/// over (`withItemsFrom`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ItemSource {
    /// The upstream job whose output holds the list of items.
    pub job: JobName,
    /// The key in the upstream step's `CORELANE_OUTPUT`.
    pub value: String,
}

/// The conditions that a run waits for without occupying a worker or a concurrency slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitFor {
    /// Jobs with other schedules, whose corresponding runs must succeed before this job's first
    /// attempt.
    pub jobs: Vec<JobName>,
    /// For a job whose command or request is a check that is repeated until it succeeds: the delay
    /// after each failed check. `None` for other jobs.
    pub interval: Option<Duration>,
    /// The time after which a run that still waits ends as `TimedOut`.
    pub timeout: Duration,
}

/// An entry of `command.volumes`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Volume {
    /// The files to mount.
    pub source: VolumeSource,
    /// The path in the container.
    pub mount_path: String,
    /// Whether the container cannot write to the volume. Secrets are always read-only.
    pub is_read_only: bool,
}

/// The origin of a volume's files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum VolumeSource {
    /// A file or directory of the worker.
    HostPath(String),
    /// A directory with one file for each key of the named Secret.
    Secret(String),
    /// A file with one value of a Secret.
    SecretKey(SecretKeyRef),
    /// A named directory in the workspace that the steps of a dependency graph's run share.
    Workspace(String),
}

impl Volume {
    /// The worker's path that the volume mounts, if it has one.
    #[must_use]
    pub fn host_path(&self) -> Option<&String> {
        if let VolumeSource::HostPath(path) = &self.source { Some(path) } else { None }
    }
}

/// Whether `path` is one of the `allowed` paths, or lies below one. Links are not resolved.
pub fn is_allowed_path(path: impl AsRef<Path>, allowed: &[impl AsRef<Path>]) -> bool {
    allowed.iter().any(|directory| path.as_ref().starts_with(directory))
}

/// Why a value cannot be the list of `withItemsFrom`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ListError {
    #[error("was not produced")]
    Missing,
    #[error("is no JSON array: {0}")]
    NotArray(String),
    #[error("has more than {MAX_ITEMS} items")]
    TooManyItems,
    #[error("has an item (index {0}) with NUL or with more than {MAX_ITEM_BYTES} bytes")]
    InvalidItem(usize),
    #[error("has an item (index {0}) with a control character, which cannot be in a header")]
    InvalidHeader(usize),
}

/// Appends the elements of a JSON array to `items`: strings as they are, and other values as JSON.
pub fn append_items(
    list: &str,
    is_for_http: bool,
    items: &mut Vec<String>,
) -> Result<(), ListError> {
    let elements: Vec<IgnoredAny> = serde_json::from_str(list).map_err(|error| {
        // The message of a type error would quote the whole value.
        ListError::NotArray(match error.is_data() {
            true => r#"expected a list, as in ["a", "b"]"#.into(),
            false => error.to_string(),
        })
    })?;
    if items.len() + elements.len() > MAX_ITEMS {
        return Err(ListError::TooManyItems);
    }
    for element in split_array(list) {
        let item = match element.starts_with('"') {
            true => serde_json::from_str(&element)
                .map_err(|error| ListError::NotArray(error.to_string()))?,
            false => element,
        };
        if item.len() > MAX_ITEM_BYTES || item.contains('\0') {
            return Err(ListError::InvalidItem(items.len()));
        }
        if is_for_http && http::header::HeaderValue::from_bytes(item.as_bytes()).is_err() {
            return Err(ListError::InvalidHeader(items.len()));
        }
        items.push(item);
    }
    Ok(())
}

/// Splits a valid JSON array into its elements, without the whitespace between tokens. Parsing the
/// elements would round long numbers and reorder the members of objects.
fn split_array(array: &str) -> Vec<String> {
    let (mut elements, mut element) = (Vec::new(), String::new());
    let (mut depth, mut is_in_string, mut is_escaped) = (0, false, false);
    for char in array.trim_start().chars().skip(1) {
        match char {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '"' => is_in_string = !is_in_string,
            _ if is_in_string => {}
            ',' | ']' if depth == 0 => {
                elements.extend(Some(std::mem::take(&mut element)).filter(|it| !it.is_empty()));
                continue;
            }
            '[' | '{' => depth += 1,
            ']' | '}' => depth -= 1,
            _ if char.is_ascii_whitespace() => continue,
            _ => {}
        }
        element.push(char);
    }
    elements
}

#[cfg(test)]
mod tests {
    use super::*;

    fn items(list: &str, is_for_http: bool) -> Result<Vec<String>, ListError> {
        let mut items = Vec::new();
        append_items(list, is_for_http, &mut items).map(|()| items)
    }

    #[test]
    fn strings_stay_text_and_other_elements_become_json() {
        let list = r#"["a b", 7, {"k": [null]}, "", "x\ny"]"#;
        assert_eq!(items(list, false).unwrap(), ["a b", "7", r#"{"k":[null]}"#, "", "x\ny"]);
        let exact = ["12345678901234567890123", "1.10", r#"{"b":"\\","a":"\"], "}"#];
        assert_eq!(items(&format!(" [ {} ] ", exact.join(" , ")), false).unwrap(), exact);
        assert_eq!(items(list, true), Err(ListError::InvalidHeader(4)));
        assert_eq!(items(r#"["a", "\u0000"]"#, false), Err(ListError::InvalidItem(1)));
        for list in ["", "a,b", "{}", r#""a""#, "[1] [2]", "[1,", r#"["\udc80"]"#] {
            assert!(matches!(items(list, false), Err(ListError::NotArray(_))), "{list}");
        }
        let zeros = |count| format!("[{}]", vec!["0"; count].join(","));
        assert_eq!(items(&zeros(MAX_ITEMS), false).map(|it| it.len()), Ok(MAX_ITEMS));
        assert_eq!(items(&zeros(MAX_ITEMS + 1), false), Err(ListError::TooManyItems));
    }

    #[test]
    fn allowed_paths_match_whole_components() {
        let is_allowed = |path| is_allowed_path(path, &["/srv/data/"]);
        assert_eq!(
            ["/srv/data", "/srv/data/a", "/srv/database", "/srv"].map(is_allowed),
            [true, true, false, false]
        );
    }
}
