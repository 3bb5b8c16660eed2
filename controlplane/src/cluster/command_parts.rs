//! Commits a configuration change that is too large for one Raft entry, such as the restore of a
//! large graph of jobs.
//!
//! The entries carry consecutive parts of the command's JSON, and the last one runs the command. So
//! the change stays atomic, and a writer that fails halfway has changed nothing.

use std::sync::Arc;

use net::runtime::random;
use raft::peer::time_for;
use serde::{Deserialize, Serialize};

use super::ClusterError;
use super::features::{Feature, FeatureError};
use super::machine::{Command, Response};
use super::member::Member;

/// Size of the largest command that is sent whole. Parts raise the feature level, which an
/// ordinary `apply` must not do.
const MAX_WHOLE_BYTES: usize = if cfg!(test) { 8 << 10 } else { 128 << 20 };
/// Size of a part. With the escapes of JSON, its entry has at most twice as much.
const PART_BYTES: usize = if cfg!(test) { 2 << 10 } else { 32 << 20 };

const COMMAND_PARTS: Feature = Feature { name: "a change of more than 128 MiB", level: 8 };

/// A part of the JSON of a [`Command`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CommandPart {
    /// A random number that all parts of a command share.
    id: u64,
    index: usize,
    is_last: bool,
    text: Arc<str>,
}

/// The committed parts of a command that lacks its last one. A newer command replaces them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct PartialCommand {
    id: u64,
    texts: Vec<Arc<str>>,
}

/// The effect of [`PartialCommand::add`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Assembly {
    Incomplete,
    /// The JSON of the whole command.
    Complete(String),
    /// The earlier parts are gone: the command has run, or another change came between.
    Superseded,
}

impl PartialCommand {
    pub(super) fn is_empty(&self) -> bool {
        self.texts.is_empty()
    }

    /// Adds a part. A writer that got no response commits the same part again.
    pub(super) fn add(&mut self, part: CommandPart) -> Assembly {
        if part.index == 0 && part.id != self.id {
            *self = Self { id: part.id, texts: Vec::new() };
        }
        if part.id != self.id || part.index > self.texts.len() {
            return Assembly::Superseded;
        }

        if part.index == self.texts.len() {
            self.texts.push(part.text);
        }
        match part.is_last {
            true => Assembly::Complete(std::mem::take(self).texts.concat()),
            false => Assembly::Incomplete,
        }
    }
}

/// Divides `json` into parts of about equal size. A short last part would run the whole command on
/// the thread that sends heartbeats.
fn divide(json: &str, id: u64, max_bytes: usize) -> impl Iterator<Item = CommandPart> {
    let count = json.len().div_ceil(max_bytes);
    let part_bytes = json.len().div_ceil(count);
    let start_of = move |index: usize| json.floor_char_boundary(index * part_bytes);

    (0..count).map(move |index| CommandPart {
        id,
        index,
        is_last: index + 1 == count,
        text: json[start_of(index)..start_of(index + 1)].into(),
    })
}

impl Member {
    /// Commits a command of any size that changes the configuration of the revision `base`. Then
    /// gives this node time to apply it, in proportion to its size.
    pub(super) async fn commit_configuration(
        &self,
        command: Command,
        base: u64,
    ) -> Result<Response, ClusterError> {
        let json = serde_json::to_string(&command);
        let json = json.map_err(|error| ClusterError::Failed(error.to_string()))?;
        let only_deletes = matches!(&command, Command::Write(change) if change.documents.iter().all(|it| it.text.is_none()));
        drop(command);

        if !only_deletes {
            self.check_room_of_members(json.len()).await?;
        }

        let response = match json.len() > MAX_WHOLE_BYTES {
            true => self.commit_parts(&json, base).await?,
            false => self.commit_encoded(json.as_bytes(), json.len()).await?,
        };

        // Only these responses show that a later revision is committed, which ends the wait.
        if matches!(response, Response::Revision(_) | Response::Stale) {
            let mut replicated = self.replicated.clone();
            let applied = replicated.wait_for(|state| state.configuration.revision() > base);
            let _ = tokio::time::timeout(time_for(json.len()), applied).await;
        }
        Ok(response)
    }

    async fn commit_parts(&self, json: &str, base: u64) -> Result<Response, ClusterError> {
        self.require_feature(COMMAND_PARTS).await.map_err(|error| match error {
            FeatureError::Cluster(error) => error,
            error => ClusterError::Failed(error.to_string()),
        })?;

        for part in divide(json, random(), PART_BYTES) {
            let is_last = part.is_last;
            let work_bytes = if is_last { json.len() } else { part.text.len() };
            let entry = serde_json::to_vec(&Command::Part(part));
            let entry = entry.map_err(|error| ClusterError::Failed(error.to_string()))?;

            match self.commit_encoded(&entry, work_bytes).await? {
                Response::Done if !is_last => {}
                // The later revision may be this command's, if its last part was committed twice.
                Response::Superseded(revision) if is_last && revision > base => {
                    return Ok(Response::Stale);
                }
                Response::Superseded(_) => break,
                response => return Ok(response),
            }
        }
        Err(ClusterError::Failed("another change has interfered; try again".into()))
    }
}

#[cfg(test)]
mod tests {
    use documents::configuration::{Change, DocumentChange};
    use documents::resources::Key;
    use raft::StateMachine;

    use super::super::machine::ConfigMachine;
    use super::*;

    fn write(name: &str) -> Command {
        let key = Key { kind: "Service".into(), namespace: "default".into(), name: name.into() };
        Command::Write(Change {
            base: 0,
            id: 0,
            at_ms: 0,
            by: String::new(),
            from: String::new(),
            what: String::new(),
            documents: vec![DocumentChange::to(key, "\"€".repeat(50).into())],
        })
    }

    fn parts(id: u64, command: &Command) -> Vec<Command> {
        let json = serde_json::to_string(command).unwrap();
        divide(&json, id, 40).map(Command::Part).collect()
    }

    fn apply(machine: &mut ConfigMachine, command: &Command) -> Response {
        serde_json::from_slice(&machine.apply(&serde_json::to_vec(command).unwrap())).unwrap()
    }

    fn snapshot(machine: &ConfigMachine) -> Vec<u8> {
        let mut bytes = Vec::new();
        machine.snapshot()(&mut bytes).unwrap();
        bytes
    }

    fn snapshot_after(command: &Command) -> Vec<u8> {
        let mut machine = ConfigMachine::new(None).0;
        apply(&mut machine, command);
        snapshot(&machine)
    }

    #[test]
    fn the_last_part_runs_the_command_once_despite_repeats_and_snapshots() {
        let mut machine = ConfigMachine::new(None).0;
        let parts = parts(1, &write("a"));
        let (last, earlier) = parts.split_last().unwrap();

        for part in earlier.iter().flat_map(|part| [part, part]) {
            assert_eq!(apply(&mut machine, part), Response::Done);

            let (mut restarted, state) = ConfigMachine::new(None);
            restarted.restore(&snapshot(&machine)).unwrap();
            assert_eq!(state.borrow().configuration.revision(), 0);
            machine = restarted;
        }

        assert_eq!(apply(&mut machine, last), Response::Revision(1));
        assert_eq!(apply(&mut machine, last), Response::Superseded(1));
        assert_eq!(snapshot(&machine), snapshot_after(&write("a")));
    }

    #[test]
    fn the_next_change_drops_abandoned_parts() {
        let abandoned = parts(1, &write("a"));

        let (mut source, state) = ConfigMachine::new(None);
        apply(&mut source, &write("b"));
        let adopt = Command::Adopt((*state.borrow().configuration).clone());

        for next in [vec![write("b")], parts(2, &write("b")), vec![adopt]] {
            let mut machine = ConfigMachine::new(None).0;
            apply(&mut machine, &abandoned[0]);

            for command in &next {
                let revision = match apply(&mut machine, command) {
                    Response::Revision(revision) => revision,
                    _ => 0,
                };
                assert_eq!(apply(&mut machine, &abandoned[1]), Response::Superseded(revision));
            }
            assert_eq!(snapshot(&machine), snapshot_after(&write("b")));
        }
    }

    /// The sample's first line is a snapshot with the first parts, and each further one is a part.
    #[test]
    fn the_parts_that_an_earlier_release_has_stored_are_completed() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/released/a714e517/parts.jsonl");
        let sample = std::fs::read_to_string(path).unwrap();
        let (stored, entries) = sample.split_once('\n').unwrap();

        let (mut machine, state) = ConfigMachine::new(None);
        machine.restore(stored.as_bytes()).unwrap();
        assert_eq!(state.borrow().configuration.revision(), 0);

        for entry in entries.lines() {
            machine.apply(entry.as_bytes());
        }
        assert_eq!(snapshot(&machine), snapshot_after(&write("a")));
    }
}
