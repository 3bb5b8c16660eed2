//! Builds those responses of the admin port that grow with what the node holds. They ask for room as they
//! grow. A short response never asks, so that a full node can still be inspected.

use std::io::{self, Write};

use base::room::{Need, Reservation, STEP_BYTES};
use serde::Serialize;
use serde_json::Value;

/// A node of a `BTreeMap`, which even the smallest object of a [`Value`] takes.
const BYTES_PER_OBJECT: usize = 640;
const BYTES_PER_FIELD: usize = 128;

/// Error for a response that does not fit into the node's memory.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the node has no memory left for a response of this size; `corelane status --budgets` shows its use"
)]
pub(crate) struct NoRoom;

/// Counts the allocations for one response, and asks for room once for each [`STEP_BYTES`].
#[derive(Debug, Default)]
pub(crate) struct Growth {
    unasked_bytes: usize,
    /// The latest step, which the kernel's figure may not have yet.
    reservation: Reservation,
}

impl Growth {
    /// Announces `bytes` that the caller allocates before its next call.
    pub(crate) fn add(&mut self, bytes: usize) -> Result<(), NoRoom> {
        self.unasked_bytes = self.unasked_bytes.saturating_add(bytes);
        if self.unasked_bytes < STEP_BYTES {
            return Ok(());
        }

        self.reservation = Reservation::default();
        self.reservation = Reservation::new(Need::Work, self.unasked_bytes).ok_or(NoRoom)?;
        self.unasked_bytes = 0;
        Ok(())
    }

    /// Announces that the JSON `text` is parsed into a [`Value`].
    pub(crate) fn add_tree(&mut self, text: &str) -> Result<(), NoRoom> {
        let cost = |byte| match byte {
            b'{' => BYTES_PER_OBJECT,
            b'[' | b',' => BYTES_PER_FIELD,
            _ => 1,
        };

        self.add(text.bytes().map(cost).sum())
    }
}

/// The body of a response. A list is written element by element, so that only its text stays in memory.
#[derive(Debug, Default)]
pub(crate) struct ResponseBuffer {
    bytes: Vec<u8>,
    growth: Growth,
}

impl ResponseBuffer {
    /// Returns `value` as a line of JSON.
    pub(crate) fn json(value: &impl Serialize) -> Result<Vec<u8>, NoRoom> {
        let mut buffer = Self::default();

        buffer.element(value)?;
        Ok(buffer.finish_line())
    }

    /// Returns `value` as indented JSON.
    pub(crate) fn pretty_json(value: &impl Serialize) -> Result<Vec<u8>, NoRoom> {
        let mut buffer = Self::default();

        serde_json::to_writer_pretty(&mut buffer, value).map_err(|_| NoRoom)?;
        Ok(buffer.finish_line())
    }

    /// Appends `bytes` as they are.
    pub(crate) fn append(&mut self, bytes: &[u8]) -> Result<(), NoRoom> {
        self.growth.add(bytes.len())?;
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    /// Begins a JSON object whose last field is a list. `empty` is that object without elements.
    pub(crate) fn begin_list(&mut self, empty: &impl Serialize) -> Result<(), NoRoom> {
        self.element(empty)?;
        debug_assert!(self.bytes.ends_with(b"[]}"));

        self.bytes.truncate(self.bytes.len() - "]}".len());
        Ok(())
    }

    /// Appends an element to the open list.
    pub(crate) fn element(&mut self, value: &impl Serialize) -> Result<(), NoRoom> {
        if self.bytes.last().is_some_and(|last| *last != b'[') {
            self.append(b",")?;
        }

        // Only the writer can fail: all maps of the API types have string keys.
        serde_json::to_writer(self, value).map_err(|_| NoRoom)
    }

    /// Ends the open list and its object. Those of `last_fields` that are not null follow the list.
    pub(crate) fn end_list(&mut self, last_fields: &[(&str, Value)]) -> Result<(), NoRoom> {
        self.append(b"]")?;

        for (name, value) in last_fields.iter().filter(|(_, value)| !value.is_null()) {
            self.append(format!(r#","{name}":{value}"#).as_bytes())?;
        }
        self.append(b"}")
    }

    /// Returns the body with a final line break.
    pub(crate) fn finish_line(mut self) -> Vec<u8> {
        self.bytes.push(b'\n');
        self.bytes
    }
}

impl Write for ResponseBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.append(bytes).map_err(|NoRoom| io::ErrorKind::OutOfMemory)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use base::room::{self, Room};
    use serde_json::json;

    use super::*;

    /// Runs `work` on a node that has no room for anything.
    pub(crate) fn on_full_node<T>(work: impl FnOnce() -> T) -> T {
        let full =
            || Some(Room { free: 0, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 });
        room::with_source(full, work)
    }

    #[test]
    fn a_full_node_rejects_only_long_responses() {
        let long = vec!["word"; STEP_BYTES];

        assert_eq!(on_full_node(|| ResponseBuffer::json(&["word"])).unwrap(), b"[\"word\"]\n");
        assert_eq!(on_full_node(|| ResponseBuffer::json(&long)), Err(NoRoom));
        assert_eq!(on_full_node(|| ResponseBuffer::pretty_json(&long)), Err(NoRoom));
        assert_eq!(ResponseBuffer::json(&long).unwrap().len(), 7 * STEP_BYTES + 2);
    }

    #[test]
    fn a_short_text_of_many_objects_needs_room_for_its_tree() {
        let text = format!("[{}]", [r#"{"a":1}"#; 200].join(","));

        assert_eq!(on_full_node(|| Growth::default().add(text.len())), Ok(()));
        assert_eq!(on_full_node(|| Growth::default().add_tree(&text)), Err(NoRoom));
    }

    #[test]
    fn lists_can_be_empty_or_nested_and_have_fields_after_them() {
        let mut buffer = ResponseBuffer::default();
        buffer.begin_list(&json!({"a": "[", "outer": []})).unwrap();

        for len in [0, 2] {
            buffer.begin_list(&json!({"inner": []})).unwrap();
            (0..len).for_each(|number| buffer.element(&number).unwrap());
            buffer.end_list(&[]).unwrap();
        }
        buffer.end_list(&[("absent", Value::Null), ("z", "\"".into())]).unwrap();

        let expected = json!({"a": "[", "outer": [{"inner": []}, {"inner": [0, 1]}], "z": "\""});
        assert_eq!(buffer.finish_line(), format!("{expected}\n").into_bytes());
    }
}
