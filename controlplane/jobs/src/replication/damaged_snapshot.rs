//! Reads the jobs and tasks in a damaged snapshot of the Raft group, for `salvage`.
//!
//! A snapshot has only one checksum. So this keeps each change and task that still decodes, and damage
//! within a value goes unnoticed.

use std::collections::HashSet;

use crate::state::{Change, RunId, State};
use crate::tasks::{Rows, TaskChange};

/// The end of the JSON in a snapshot with tasks.
const JSON_END: &[u8] = b"]}\0";
const LENGTH_BYTES: usize = size_of::<u32>();
/// No chunk of rows is longer. Four bytes of JSON are, when read as a length.
const MAX_CHUNK_BYTES: usize = 8 << 20;

/// A length and the rows of one job.
struct Chunk<'a> {
    job: &'a str,
    /// The length of the whole chunk.
    length: usize,
}

impl<'a> Chunk<'a> {
    /// The chunk with which `bytes` seem to begin.
    fn at(bytes: &'a [u8]) -> Option<Self> {
        let (length, rows) = bytes.split_first_chunk()?;
        let length = u32::from_le_bytes(*length) as usize;
        if !(1..=MAX_CHUNK_BYTES).contains(&length) {
            return None;
        }

        let job = Rows::job_of(rows.get(..length).unwrap_or(rows))?;
        Some(Self { job, length: LENGTH_BYTES + length })
    }
}

pub(super) fn read(snapshot: &[u8]) -> State {
    let mut state = State::default();
    let mut rest = read_changes(snapshot, &mut state);
    let mut seen = HashSet::new();

    // If the counters are lost, any plausible number may be that of a task.
    let counted = state.next_run().0 - 1;
    let last_run = RunId(if counted > 0 { counted } else { u32::MAX.into() });

    while !rest.is_empty() {
        let end = chunk_end(rest, &state);

        // A wrong length would otherwise give this job the tasks of one whose name is lost.
        let own_end = Chunk::at(rest).map_or(end, |chunk| chunk.length.min(end));
        let stored = rest.get(LENGTH_BYTES..own_end).unwrap_or_default();
        if let Some(rows) = Rows::recover(stored, last_run, &mut seen) {
            state.apply(Change::Task(TaskChange::Add { rows }));
        }
        rest = &rest[end..];
    }
    state
}

/// The end of the first chunk: by its length if another follows there, or else by the next known job.
fn chunk_end(bytes: &[u8], state: &State) -> usize {
    if let Some(chunk) = Chunk::at(bytes)
        && let Some(next) = bytes.get(chunk.length..)
        && (next.is_empty() || Chunk::at(next).is_some())
    {
        return chunk.length;
    }

    let next_known = (1..bytes.len()).find(|at| is_of_known_job(&bytes[*at..], state));
    next_known.unwrap_or(bytes.len())
}

/// Applies the changes that decode, and returns the bytes after the JSON.
fn read_changes<'a>(snapshot: &'a [u8], state: &mut State) -> &'a [u8] {
    let mut at = 0;

    while at < snapshot.len() && !is_of_known_job(&snapshot[at..], state) {
        // More zeros are a lost block within the JSON.
        if let Some(rows) = snapshot[at..].strip_prefix(JSON_END)
            && !rows.starts_with(&[0; LENGTH_BYTES])
        {
            return rows;
        }

        match change_at(snapshot, at) {
            Some((change, end)) => {
                state.apply(change);
                at = end;
            }
            None => at += 1,
        }
    }
    &snapshot[at..]
}

/// The change that begins at `start`, and its end. It must be in a list, since the body of a task can
/// look like a change. Damage may have hit one of its sides. A body with a list of changes still passes,
/// if damage hides both the end of the JSON and the first chunk.
fn change_at(snapshot: &[u8], start: usize) -> Option<(Change, usize)> {
    let (before, text) = snapshot.split_at(start);
    if !text.starts_with(b"{") {
        return None;
    }

    let mut changes = serde_json::Deserializer::from_slice(text).into_iter::<Change>();
    let change = changes.next()?.ok()?;
    let end = start + changes.byte_offset();

    let continues_list = before.ends_with(b"},") || before.ends_with(br#""changes":["#);
    let is_continued = snapshot[end..].starts_with(b",{") || snapshot[end..].starts_with(JSON_END);
    (continues_list || is_continued).then_some((change, end))
}

fn is_of_known_job(bytes: &[u8], state: &State) -> bool {
    Chunk::at(bytes).is_some_and(|chunk| state.job(chunk.job).is_some())
}

#[cfg(test)]
mod tests {
    use raft::StateMachine;

    use super::super::attachments;
    use super::super::group::JobsMachine;
    use super::*;
    use crate::{NewTask, Scheduler};

    const JOBS: [&str; 2] = ["mail", "report"];
    const TASKS_PER_JOB: usize = 6;

    fn snapshot() -> (State, Vec<u8>) {
        let document = |name| {
            format!(
                "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\n\
                 spec: {{http: {{url: 'http://a/'}}}}\n"
            )
        };
        let jobs = documents::load_text("a.yaml", &JOBS.map(document).concat(), 1).unwrap().jobs;
        let now = "2027-01-01T00:00:00Z".parse().unwrap();
        let mut scheduler = Scheduler::new(State::default(), jobs, 1, now);

        let task = NewTask { body: Some(r#"{"remove":"mail"}"#.into()), ..NewTask::default() };
        for job in JOBS {
            scheduler.enqueue_tasks(job, &vec![task.clone(); TASKS_PER_JOB], now).unwrap();
        }

        let state = scheduler.state().clone();
        let changes: Vec<_> = state.snapshot_without_tasks().collect();
        let mut bytes =
            format!(r#"{{"epoch":1,"changes":{}}}"#, serde_json::json!(changes)).into_bytes();
        attachments::append(&mut bytes, state.tasks().snapshot()).unwrap();

        JobsMachine::default().restore(&bytes).expect("the format of a snapshot");
        (state, bytes)
    }

    #[test]
    fn a_wrong_byte_loses_at_most_one_chunk_and_mostly_one_task() {
        let (state, intact) = snapshot();
        assert_eq!(read(&intact), state);

        let mut large_losses = 0;
        for at in 0..intact.len() {
            let mut bytes = intact.clone();
            bytes[at] ^= 1 << (at % 8);

            let lost = (2 * TASKS_PER_JOB).checked_sub(read(&bytes).tasks().usage().tasks);
            assert!(lost.is_some_and(|lost| lost <= TASKS_PER_JOB), "byte {at}: {lost:?}");
            large_losses += usize::from(lost > Some(2));
        }
        assert!(large_losses < intact.len() / 20, "{large_losses} of {}", intact.len());
    }

    #[test]
    fn the_body_of_a_task_is_not_applied_as_a_change() {
        let (_, intact) = snapshot();
        let json_end = intact.windows(JSON_END.len()).position(|it| it == JSON_END).unwrap();

        for at in json_end..intact.len() {
            for length in [1, 16] {
                let mut bytes = intact.clone();
                bytes[at..intact.len().min(at + length)].fill(0xff);

                let state = read(&bytes);
                assert!(JOBS.iter().all(|job| state.job(job).is_some()), "{length} bytes at {at}");
            }
        }
    }
}
