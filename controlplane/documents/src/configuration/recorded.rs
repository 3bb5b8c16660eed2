//! Undo records of revisions, packed in memory because one revision may create 100,000 jobs.

use std::fmt;

use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::job_compression::{decompress, shorten};
use crate::packed_map::{put_bytes, put_number, take_bytes, take_number};
use crate::resources::set::serialized::{SerializedDocument, SerializedKey};
use crate::resources::{JOB, Key, ReadOnce, Stored};

/// Undo record of one document in a revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recorded {
    /// The changed document.
    pub key: Key,
    /// The previous version; `None` if the revision created the document.
    pub before: Option<Stored>,
    /// Whether the document exists after the revision.
    pub present: bool,
}

/// Formats a change as in `Service web created`.
impl fmt::Display for Recorded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let done = match (&self.before, self.present) {
            (None, _) => "created",
            (Some(_), true) => "configured",
            (Some(_), false) => "deleted",
        };
        write!(f, "{} {done}", self.key)
    }
}

/// An ordered, packed list of [`Recorded`].
#[derive(Clone, Default, PartialEq, Eq)]
pub struct RecordedList {
    packed: Vec<u8>,
    bytes: usize,
}

/// Form of a [`Recorded`] in files and snapshots.
#[derive(Deserialize)]
struct SerializedRecord<'a> {
    #[serde(borrow)]
    key: SerializedKey<'a>,
    #[serde(borrow)]
    before: Option<SerializedDocument<'a>>,
    present: bool,
}

/// Flag in the first byte of a packed record: the document exists after the revision.
const PRESENT: u8 = 1;
const HAS_BEFORE: u8 = 2;
const IS_JOB: u8 = 4;
const IN_DEFAULT: u8 = 8;

impl fmt::Debug for RecordedList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl RecordedList {
    /// Appends a record.
    pub(super) fn push(&mut self, Recorded { key, before, present }: &Recorded) {
        let (key, before) = (key.into(), before.as_ref().map(Into::into));
        self.add(&SerializedRecord { key, before, present: *present });
    }

    fn add(&mut self, SerializedRecord { key, before, present }: &SerializedRecord<'_>) {
        let flag = |flag: u8, is_set: bool| if is_set { flag } else { 0 };
        let (is_job, in_default) = (key.kind == JOB, key.namespace == "default");
        let out = &mut self.packed;
        out.push(
            flag(PRESENT, *present)
                | flag(HAS_BEFORE, before.is_some())
                | flag(IS_JOB, is_job)
                | flag(IN_DEFAULT, in_default),
        );
        if !is_job {
            put_bytes(key.kind.as_bytes(), out);
        }
        if !in_default {
            put_bytes(key.namespace.as_bytes(), out);
        }
        put_bytes(key.name.as_bytes(), out);
        if let Some(SerializedDocument { text, created, changed }) = before {
            let mut short = Vec::new();
            shorten(text, &mut short);
            put_number(*created, out);
            put_number(*changed, out);
            put_bytes(&short, out);
            self.bytes += text.len();
        }
    }

    /// Releases spare capacity after the last record.
    pub(super) fn close(&mut self) {
        self.packed.shrink_to_fit();
    }

    /// Total size of the previous document versions, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Unpacks the records in order.
    pub fn iter(&self) -> impl Iterator<Item = Recorded> {
        let mut rest = &self.packed[..];
        std::iter::from_fn(move || take(&mut rest))
    }
}

fn take(rest: &mut &[u8]) -> Option<Recorded> {
    let (flags, after) = rest.split_first()?;
    *rest = after;
    let has = |flag: u8| flags & flag != 0;
    let mut word = |known: Option<&str>| match known {
        Some(known) => known.to_owned(),
        None => String::from_utf8_lossy(take_bytes(rest)).into_owned(),
    };
    let kind = word(has(IS_JOB).then_some(JOB));
    let namespace = word(has(IN_DEFAULT).then_some("default"));
    let key = Key { kind, namespace, name: word(None) };
    let before = has(HAS_BEFORE).then(|| {
        let (created, changed) = (take_number(rest), take_number(rest));
        let text = decompress(take_bytes(rest)).into();
        Stored { text, created, changed, read: ReadOnce::default() }
    });
    Some(Recorded { key, before, present: has(PRESENT) })
}

impl Serialize for RecordedList {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter())
    }
}

impl<'de> Deserialize<'de> for RecordedList {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct List;

        impl<'de> Visitor<'de> for List {
            type Value = RecordedList;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a list of document changes")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut all: A) -> Result<RecordedList, A::Error> {
                let mut list = RecordedList::default();
                while let Some(record) = all.next_element::<SerializedRecord<'de>>()? {
                    list.add(&record);
                }
                list.close();
                Ok(list)
            }
        }
        deserializer.deserialize_seq(List)
    }
}
