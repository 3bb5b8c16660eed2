//! The JSON commands, with the replies of RedisJSON.
//!
//! A JSONPath gets an array with one result for each match, in which values of another type are
//! null. A legacy path (one without a leading `$`) gets a single result, or an error.
#![forbid(unsafe_code)]

pub(crate) mod documents;
pub(crate) mod edits;
pub(crate) mod reads;

use base::room::{self, Need};
use store::json::{Json, JsonError, Location, MAX_BYTES, MAX_DEPTH, Match, Path};
use store::notify::EventClass;
use store::pace;
use store::{Change, Collection, Document, Edit, Key};

use crate::command::{CommandError, Context};
use crate::reply::Reply;

type Done = Result<(), CommandError>;

/// The memory of an edit in the journal, besides its value.
const EDIT_BYTES: usize = 128;

const NO_KEY: CommandError =
    CommandError::Text("ERR could not perform this operation on a key that doesn't exist");

impl From<JsonError> for CommandError {
    fn from(error: JsonError) -> Self {
        match error {
            JsonError::NoRoom => Self::NoRoom,
            _ => Self::Other(format!("ERR {error}")),
        }
    }
}

fn no_path(path: &Path<'_>) -> CommandError {
    CommandError::Other(format!("ERR Path '{}' does not exist", path.display()))
}

/// The error for a legacy JSON path (one without a leading `$`) that selects no value of the type
/// that a command needs.
fn no_path_or(path: &Path<'_>, reason: &str) -> CommandError {
    CommandError::Other(format!("ERR Path '{}' does not exist or {reason}", path.display()))
}

/// The edits that one JSON command will make to one document. All are validated before the first is
/// applied.
struct Plan<'a> {
    edits: Vec<(Location, Edit<'a>)>,
    /// An upper bound of the document's memory after the edits.
    bytes: usize,
    /// The memory that applying the edits takes.
    growth: usize,
}

impl<'a> Plan<'a> {
    fn new(document: Option<&Document>) -> Self {
        Self { edits: Vec::new(), bytes: document.map_or(0, Document::bytes), growth: 0 }
    }

    fn add(&mut self, location: Location, edit: Edit<'a>) -> Result<(), JsonError> {
        pace::item();

        let before = self.bytes;
        self.bytes = match &edit {
            Edit::Set(value) if location.is_empty() => value.content_bytes(),
            Edit::Set(value) => self.bytes + value.content_bytes(),
            Edit::Insert(name, value) => self.bytes + name.len() + value.content_bytes(),
            Edit::Splice(_, items) => {
                self.bytes
                    + items.iter().map(|it| size_of::<Json>() + it.content_bytes()).sum::<usize>()
            }
            Edit::Append(text) => self.bytes + text.len(),
            Edit::Remove | Edit::RemoveChildren(_) => self.bytes.min(MAX_BYTES),
        };
        if self.bytes > MAX_BYTES {
            return Err(JsonError::TooLarge);
        }
        if location.len() + edit.depth() > MAX_DEPTH {
            return Err(JsonError::TooDeep);
        }
        // A path with many matches copies a value many times, and so do the journal and replicas.
        let steps = self.growth / room::STEP_BYTES;
        self.growth += EDIT_BYTES + 4 * self.bytes.saturating_sub(before);
        if self.growth / room::STEP_BYTES > steps
            && !self.edits.is_empty()
            && !room::has(Need::Work, self.growth)
        {
            return Err(JsonError::NoRoom);
        }

        self.edits.push((location, edit));
        Ok(())
    }

    /// Merges the removals from each array or object into one edit, so that the remaining elements
    /// move only once.
    fn join_removals(&mut self) {
        let mut parents = std::collections::BTreeMap::<Location, Vec<u32>>::new();
        self.edits.retain(|(location, edit)| match (edit, location.split_last()) {
            (Edit::Remove, Some((position, parent))) => {
                pace::lookup();
                parents.entry(parent.to_vec()).or_default().push(*position);
                false
            }
            _ => {
                pace::item();
                true
            }
        });
        for (parent, mut positions) in parents {
            pace::item();
            pace::sort_unstable_by(&mut positions, u32::cmp);
            self.edits.push((parent, Edit::RemoveChildren(positions)));
        }
    }
}

/// Removes the JSON path matches that duplicate another match or are nested within one.
fn outermost(mut matches: Vec<Match<'_>>) -> Vec<Match<'_>> {
    pace::sort_by(&mut matches, |a, b| a.location.cmp(&b.location));
    matches.dedup_by(|later, earlier| {
        pace::item();
        later.location.starts_with(&earlier.location)
    });
    matches
}

impl<'a> Context<'a> {
    /// Parses the JSON path at argument `number`. Defaults to the root in RedisJSON's legacy syntax
    /// (`.`).
    fn json_path(&self, number: usize) -> Result<Path<'a>, JsonError> {
        Path::parse(self.args.get(number).unwrap_or(b"."))
    }

    /// The key's document, if it exists, together with the reply buffer.
    fn document(&mut self, key: Key<'_>) -> Result<(Option<&Document>, &mut Reply), CommandError> {
        let (view, reply) = self.read::<Document>(key)?;
        Ok((view.map(|view| view.document()), reply))
    }

    fn limit_json_arguments(&self, max: usize) -> Done {
        if self.args.len() > max { Err(self.wrong_number()) } else { Ok(()) }
    }

    /// Applies the planned edits to the key's JSON document. Returns whether there were any.
    fn edit_document(&mut self, key: Key<'_>, mut plan: Plan<'_>) -> Result<bool, CommandError> {
        if plan.edits.is_empty() {
            return Ok(false);
        }
        self.shard.check_new_formats()?;
        plan.join_removals();
        // From the end of the document and from the inside, so that no edit moves a later one.
        pace::sort_by(&mut plan.edits, |a, b| b.0.cmp(&a.0));
        self.change(key, |document: &mut Change<'_, Document>| {
            plan.edits.into_iter().for_each(|(location, edit)| _ = document.edit(&location, edit));
        })?;
        let event = if self.spec.name == "json.forget" { "json.del" } else { self.spec.name };
        self.notify(key, EventClass::Module, event);
        Ok(true)
    }
}
