//! One task in memory: its unchanging data, and the progress of its attempts, each packed into one
//! shared allocation. Both forms are also stored (docs/internals/storage-format.md).

use std::sync::Arc;

use documents::packed_map::{put_number, take_number};
use documents::schedule::{JobName, Variables};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::{
    AttemptHistory, Cause, Ending, FencingToken, Phase, Run, RunId, Wait, WorkerId,
};

/// Maximum length of the status message that a task keeps between attempts.
const MAX_DETAIL_BYTES: usize = 120;

/// Precedes the body in the packed [`Fields`].
const BODY_TAG: u8 = 1;
/// Precedes a priority other than 0 in the packed [`Fields`]. Requires feature level 6.
const PRIORITY_TAG: u8 = 2;
/// Precedes the headers in the packed [`Fields`], if there are any. Requires feature level 6.
const HEADERS_TAG: u8 = 3;

/// Takes the place of the ending in the progress of a task that waits without its priority. Earlier
/// releases know no such ending, and so read a waiting task.
const DEMOTED: u64 = 64;

/// The precedence of a task among those of its job. Higher numbers start first.
pub(super) type Priority = u16;

/// Milliseconds since 1970.
pub(super) type Millis = u64;

/// Rounds down.
pub(super) fn millis(at: Timestamp) -> Millis {
    u64::try_from(at.as_millisecond()).unwrap_or(0)
}

/// Rounds up, so that nothing starts early.
pub(super) fn millis_not_before(at: Timestamp) -> Millis {
    millis(at) + u64::from(at.subsec_nanosecond() % 1_000_000 > 0)
}

pub(super) fn timestamp(at: Millis) -> Timestamp {
    i64::try_from(at)
        .ok()
        .and_then(|at| Timestamp::from_millisecond(at).ok())
        .unwrap_or(Timestamp::MAX)
}

pub(super) fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    put_number(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

pub(super) fn take_bytes<'a>(rest: &mut &'a [u8]) -> &'a [u8] {
    let len = (take_number(rest) as usize).min(rest.len());
    rest.split_off(..len).unwrap_or_default()
}

/// What an attempt gets from its task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskInput {
    /// The value of `Corelane-Task-Id`.
    pub id: String,
    /// The value of `Corelane-Task-Name`: the application's ID, percent-encoded, or else the number
    /// of the run. `None` from a scheduler of an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The request's body or the command's standard input, if the task has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body: Option<Arc<str>>,
    /// The task's headers. A worker gets them among those of the job, so that one of any release
    /// sends them.
    #[serde(skip)]
    pub headers: Variables,
}

/// The unchanging data of a task.
pub(super) struct Fields<'a> {
    pub(super) created: Millis,
    pub(super) delay: Millis,
    /// The application's ID; empty if there is none.
    pub(super) id: &'a [u8],
    /// Each name and each value, followed by NUL.
    pub(super) parameters: &'a [u8],
    pub(super) priority: Priority,
    /// Packed like `parameters`.
    pub(super) headers: &'a [u8],
    pub(super) body: Option<&'a [u8]>,
}

impl Fields<'_> {
    pub(super) fn pack(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.counted_bytes() + 24);
        put_number(self.created, &mut out);
        put_number(self.delay, &mut out);
        put_bytes(self.id, &mut out);
        put_bytes(self.parameters, &mut out);
        if self.priority > 0 {
            out.push(PRIORITY_TAG);
            put_number(self.priority.into(), &mut out);
        }
        if !self.headers.is_empty() {
            out.push(HEADERS_TAG);
            put_bytes(self.headers, &mut out);
        }
        if let Some(body) = self.body {
            out.push(BODY_TAG);
            out.extend_from_slice(body);
        }
        out
    }

    /// The time at which the task is first due. A salvaged task can have any delay.
    pub(super) fn due(&self) -> Millis {
        self.created.saturating_add(self.delay)
    }

    /// The size that counts towards the limits.
    pub(super) fn counted_bytes(&self) -> usize {
        self.id.len()
            + self.parameters.len()
            + self.headers.len()
            + self.body.map_or(0, <[u8]>::len)
    }
}

/// Packs parameters or headers.
pub(super) fn pack_pairs(pairs: &Variables) -> Vec<u8> {
    let texts = pairs.iter().flat_map(|(name, value)| [name, value]);
    texts.flat_map(|text| text.bytes().chain([0])).collect()
}

/// Reverses [`pack_pairs`].
pub(super) fn unpack_pairs(packed: &[u8]) -> Variables {
    let mut texts = packed.split(|byte| *byte == 0).map(|it| String::from_utf8_lossy(it).into());
    std::iter::from_fn(|| texts.next().zip(texts.next())).collect()
}

/// Whether a task is a run, and its progress if it is not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    New,
    Started,
    /// The result of [`pack_progress`].
    Parked(Arc<[u8]>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Task {
    /// The result of [`Fields::pack`].
    pub(super) packed: Arc<[u8]>,
    pub(super) stage: Stage,
}

impl Task {
    pub(super) fn fields(&self) -> Fields<'_> {
        let rest = &mut &*self.packed;
        let (created, delay) = (take_number(rest), take_number(rest));
        let (id, parameters) = (take_bytes(rest), take_bytes(rest));

        let mut priority = 0;
        if let Some(after_tag) = rest.strip_prefix(&[PRIORITY_TAG]) {
            *rest = after_tag;
            priority = take_number(rest) as Priority;
        }

        let mut headers = &[][..];
        if let Some(after_tag) = rest.strip_prefix(&[HEADERS_TAG]) {
            *rest = after_tag;
            headers = take_bytes(rest);
        }

        Fields { created, delay, id, parameters, priority, headers, body: rest.get(1..) }
    }

    /// The time at which the task is due or has failed, with its ending. `None` while it is a run.
    pub(super) fn position(&self) -> Option<(Millis, Option<Ending>)> {
        match &self.stage {
            Stage::New => Some((self.fields().due(), None)),
            Stage::Started => None,
            Stage::Parked(progress) => Some(take_position(&mut &**progress)),
        }
    }

    /// The priority with which the task waits.
    pub(super) fn current_priority(&self) -> Priority {
        match &self.stage {
            Stage::Parked(progress) if is_demoted(progress) => 0,
            _ => self.fields().priority,
        }
    }

    pub(super) fn input(&self, run: RunId) -> TaskInput {
        let Fields { created, id, headers, body, .. } = self.fields();
        let name = match id {
            [] => run.0.to_string(),
            id => net::percent::encode(&String::from_utf8_lossy(id)),
        };

        // The numbers of runs start over when a backup is restored.
        let id = format!("{created:x}-{}", run.0);
        TaskInput {
            id,
            name: Some(name),
            body: body.map(|body| String::from_utf8_lossy(body).into()),
            headers: unpack_pairs(headers),
        }
    }

    /// The run that the task is, or would be now.
    pub(super) fn run(&self, job: &JobName) -> Run {
        let fields = self.fields();
        let mut run = Run::new(job.clone(), timestamp(fields.due()), Cause::Request);
        run.task = Some(String::from_utf8_lossy(fields.id).into());
        run.parameters = unpack_pairs(fields.parameters);
        if let Stage::Parked(progress) = &self.stage {
            unpack_progress(progress, &mut run);
        }
        run
    }
}

fn take_position(rest: &mut &[u8]) -> (Millis, Option<Ending>) {
    let (at, ending) = (take_number(rest), (take_number(rest) as usize).checked_sub(1));
    (at, ending.and_then(|index| Ending::ALL.get(index)).copied())
}

fn is_demoted(mut progress: &[u8]) -> bool {
    take_number(&mut progress);
    take_number(&mut progress) == DEMOTED
}

/// Packs the progress of a run that waits or has ended.
pub(super) fn pack_progress(run: &Run) -> Arc<[u8]> {
    let (at, ending) = match run.phase {
        Phase::Waiting(at) => (millis_not_before(at), if run.is_demoted { DEMOTED } else { 0 }),
        Phase::Running => (0, 0),
        Phase::Ended(ending, at) => (millis(at), ending as u64 + 1),
    };
    let mut numbers = vec![at, ending, run.failures.into(), run.token.map_or(0, |token| token.0)];
    match run.tries {
        Some(it) => numbers.extend([it.count.into(), millis(it.first), millis(it.latest)]),
        None => numbers.push(0),
    }
    match run.wait {
        Some(it) => numbers.extend([u64::from(it.checks) + 1, millis(it.since)]),
        None => numbers.push(0),
    }
    let mut out = Vec::new();
    numbers.into_iter().for_each(|number| put_number(number, &mut out));
    put_bytes(&run.detail.as_bytes()[..run.detail.floor_char_boundary(MAX_DETAIL_BYTES)], &mut out);
    run.workers.iter().for_each(|worker| put_number(worker.0, &mut out));
    out.into()
}

fn unpack_progress(mut rest: &[u8], run: &mut Run) {
    run.is_demoted = is_demoted(rest);

    let rest = &mut rest;
    let (at, ending) = take_position(rest);
    run.phase = ending.map_or(Phase::Waiting(timestamp(at)), |it| Phase::Ended(it, timestamp(at)));
    run.failures = take_number(rest) as u32;
    run.token = Some(FencingToken(take_number(rest))).filter(|token| token.0 > 0);
    run.tries = Some(take_number(rest) as u32).filter(|count| *count > 0).map(|count| {
        let (first, latest) = (timestamp(take_number(rest)), timestamp(take_number(rest)));
        AttemptHistory { count, first, latest }
    });
    let checks = (take_number(rest) as u32).checked_sub(1);
    run.wait = checks.map(|checks| Wait { checks, since: timestamp(take_number(rest)) });
    run.detail = String::from_utf8_lossy(take_bytes(rest)).into();
    while !rest.is_empty() {
        run.workers.push(WorkerId(take_number(rest)));
    }
}
