//! Denies a request if its script has read the path, and would decide otherwise about a path to which
//! a backend may resolve it.
//!
//! These trial runs follow the real one at once. Like that one, they can pause and wait for lookups.

use std::task::{Poll, ready};

use super::replay::CommandMatch;
use super::runtime::ScriptRuntime;
use super::state::Run;
use super::trial::{TrialError, TrialRun};
use crate::error::ProxyError;
use crate::policy::judged_paths::other_readings;
use crate::rule_phases::PhaseContext;
use crate::views::{ClientRequest, RequestTarget};

/// Another path in the place of a variable that the script has read.
#[derive(PartialEq, Eq)]
enum Reading {
    /// In place of `path`.
    Path(Vec<u8>),
    /// In place of the path of `request.uri`.
    Uri(Vec<u8>),
}

/// How far the readings of one run have been judged.
#[derive(Default)]
pub(super) struct Readings {
    passed: Vec<Reading>,
    /// The trial run that waits, and its reading.
    waiting: Option<Box<(Reading, TrialRun)>>,
}

impl Readings {
    pub(super) fn end_trial(&mut self) {
        self.waiting = None;
    }

    /// Whether a trial run with `path` in place of `path` has taken the course of the real one.
    pub(super) fn has_passed_path(&self, path: &[u8]) -> bool {
        self.passed.iter().any(|reading| matches!(reading, Reading::Path(own) if own == path))
    }
}

impl Reading {
    fn all(cx: &PhaseContext<'_>, run: &Run) -> Vec<Self> {
        let request = cx.client_request();
        let mut all = Vec::new();

        if run.edits.reads.path {
            let paths = other_readings(request.path, cx.routed.preserved_path());
            all.extend(paths.into_iter().map(Self::Path));
        }

        if run.edits.reads.uri {
            let sent = request.uri.path;
            let mut scratch = Vec::new();
            let normal = http_codec::path::routable(sent, &mut scratch).unwrap_or(sent);
            let spelling = (normal != sent).then_some(sent);

            all.extend(other_readings(normal, spelling).into_iter().map(Self::Uri));
            all.extend(spelling.map(|_| Self::Uri(normal.to_vec())));
        }
        all
    }

    fn apply<'a>(&'a self, request: ClientRequest<'a>) -> ClientRequest<'a> {
        match self {
            Self::Path(path) => ClientRequest { path, ..request },
            Self::Uri(path) => {
                ClientRequest { uri: RequestTarget { path, ..request.uri }, ..request }
            }
        }
    }
}

impl ScriptRuntime {
    /// Begins or continues the trial runs of a run that has ended.
    pub(super) fn judge_readings(
        &mut self,
        cx: &PhaseContext<'_>,
        run: &mut Run,
    ) -> Poll<Result<(), ProxyError>> {
        let reads = run.edits.reads;
        if !(reads.path || reads.uri) || run.edits.response_headers().is_some() {
            return Poll::Ready(Ok(()));
        }

        for reading in Reading::all(cx, run) {
            if !run.readings.passed.contains(&reading) {
                ready!(self.judge_reading(cx, run, reading))?;
            }
        }
        Poll::Ready(Ok(()))
    }

    #[cold]
    fn judge_reading(
        &mut self,
        cx: &PhaseContext<'_>,
        run: &mut Run,
        reading: Reading,
    ) -> Poll<Result<(), ProxyError>> {
        let lua = &*run.filter;

        // A reload may have changed the readings.
        let waiting = run.readings.waiting.take().filter(|waiting| waiting.0 == reading);
        let mut trial = match waiting {
            Some(waiting) => waiting.1,
            None => self.begin_trial(lua, run.edits.start.clone(), CommandMatch::Harmless)?,
        };

        let request = reading.apply(cx.client_request());
        let outcome = self.poll_trial(cx, &mut trial, lua, request, &run.log, run.deadline);
        let Poll::Ready(result) = outcome else {
            run.readings.waiting = Some(Box::new((reading, trial)));
            return Poll::Pending;
        };

        result.map_err(TrialError::cause)?;
        if !trial.edits.has_same_course(&run.edits) {
            return Poll::Ready(Err(ProxyError::Denied));
        }
        run.readings.passed.push(reading);
        Poll::Ready(Ok(()))
    }
}
