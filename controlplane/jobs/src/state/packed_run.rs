//! The compact encoding of an ended run in memory. It is never stored or sent, so it may change.

use documents::packed_map::{put_number, take_number};
use jiff::{SignedDuration, Timestamp};

use super::run::{AttemptHistory, Cause, Ending, FencingToken, Phase, Run, WorkerId};
use crate::run_result::RunResult;

/// Maximum size of the output in a packed run, which each read copies. All longer ones together are
/// bounded by the budget of the state.
const MAX_OUTPUT_BYTES: usize = 256;

const CAUSES: [Cause; 3] = [Cause::Schedule, Cause::Request, Cause::Backfill];

// The flags for the optional fields, above the two bits of the cause.
const CANCELLED: u8 = 4;
const TOKEN: u8 = 8;
const TRIES: u8 = 16;
const AFTER: u8 = 32;
const RESULT: u8 = 64;
const OMITTED: u8 = 128;

/// Encodes a run, unless the scheduler has to find it without its number. That is so for an active
/// run, a step, an item, a task, a lost attempt, and an open failure of a backfill.
pub(super) fn pack(run: &Run) -> Option<Vec<u8>> {
    let Run {
        ref job,
        scheduled,
        cause,
        phase: Phase::Ended(ending, ended),
        token,
        tries,
        failures,
        cancelled,
        open: false,
        ref detail,
        ref workers,
        session,
        part: None,
        after,
        ref parameters,
        ref result,
        wait: None,
        workspace: None,
        pipeline: None,
        task: None,
        losses: 0,
        is_demoted: false,
        is_dismissed: false,
        repeats_failure: false,
    } = *run
    else {
        return None;
    };
    let is_large = |it: &RunResult| !it.values.is_empty() || it.output.len() > MAX_OUTPUT_BYTES;
    if ending == Ending::Unknown
        || cause == Cause::Backfill && run.needs_attention()
        || result.as_deref().is_some_and(is_large)
    {
        return None;
    }

    let omitted = result.as_ref().and_then(|result| result.omitted);
    let flag = |flag: u8, is_set: bool| if is_set { flag } else { 0 };
    let flags = CAUSES.iter().position(|it| *it == cause)? as u8
        | flag(CANCELLED, cancelled)
        | flag(TOKEN, token.is_some())
        | flag(TRIES, tries.is_some())
        | flag(AFTER, after.is_some())
        | flag(RESULT, result.is_some())
        | flag(OMITTED, omitted.is_some());

    let mut out = Writer(Vec::with_capacity(128));
    out.0.extend([flags, ending as u8]);
    out.text(job);
    out.signed(scheduled.as_second());
    out.signed(scheduled.subsec_nanosecond().into());
    out.time(ended, scheduled)?;
    out.number(failures.into());
    out.number(session);
    out.text(detail);

    out.number(workers.len() as u64);
    workers.iter().for_each(|worker| out.number(worker.0));
    out.number(parameters.len() as u64);
    parameters.iter().flat_map(|(name, value)| [name, value]).for_each(|text| out.text(text));

    if let Some(token) = token {
        out.number(token.0);
    }
    if let Some(AttemptHistory { count, first, latest }) = tries {
        out.number(count.into());
        out.time(first, scheduled)?;
        out.time(latest, first)?;
    }
    if let Some(after) = after {
        out.time(after, scheduled)?;
    }
    if let Some(result) = result {
        out.text(&result.output);
    }
    if let Some(omitted) = omitted {
        out.number(omitted);
    }
    Some(out.0)
}

/// Decodes the result of [`pack`].
pub(super) fn unpack(packed: &[u8]) -> Option<Run> {
    let (&[flags, ending], rest) = packed.split_first_chunk()?;
    let has = |flag: u8| flags & flag != 0;
    let mut input = Reader(rest);

    let job = input.text()?.into();
    let scheduled = Timestamp::new(input.signed(), input.signed() as i32).ok()?;
    let mut run = Run::new(job, scheduled, *CAUSES.get(usize::from(flags & 3))?);
    run.phase = Phase::Ended(*Ending::ALL.get(usize::from(ending))?, input.time(scheduled)?);
    run.cancelled = has(CANCELLED);
    run.failures = input.number() as u32;
    run.session = input.number();
    run.detail = input.text()?.into();

    run.workers = (0..input.number()).map(|_| WorkerId(input.number())).collect();
    for _ in 0..input.number() {
        run.parameters.insert(input.text()?.into(), input.text()?.into());
    }

    run.token = has(TOKEN).then(|| FencingToken(input.number()));
    if has(TRIES) {
        let count = input.number() as u32;
        let first = input.time(scheduled)?;
        run.tries = Some(AttemptHistory { count, first, latest: input.time(first)? });
    }
    if has(AFTER) {
        run.after = Some(input.time(scheduled)?);
    }
    if has(RESULT) {
        let output = input.text()?.into();
        let omitted = has(OMITTED).then(|| input.number());
        run.result = Some(RunResult { output, omitted, ..RunResult::default() }.into());
    }
    Some(run)
}

struct Writer(Vec<u8>);

impl Writer {
    fn number(&mut self, number: u64) {
        put_number(number, &mut self.0);
    }

    /// Zigzag encoding keeps small negative numbers short.
    fn signed(&mut self, number: i64) {
        self.number((number << 1 ^ number >> 63) as u64);
    }

    fn text(&mut self, text: &str) {
        self.number(text.len() as u64);
        self.0.extend_from_slice(text.as_bytes());
    }

    /// `None` if the times are centuries apart.
    fn time(&mut self, at: Timestamp, base: Timestamp) -> Option<()> {
        self.signed(at.duration_since(base).as_nanos().try_into().ok()?);
        Some(())
    }
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn number(&mut self) -> u64 {
        take_number(&mut self.0)
    }

    fn signed(&mut self) -> i64 {
        let folded = self.number();
        (folded >> 1) as i64 ^ -((folded & 1) as i64)
    }

    fn text(&mut self) -> Option<&'a str> {
        let length = self.number() as usize;
        std::str::from_utf8(self.0.split_off(..length)?).ok()
    }

    fn time(&mut self, base: Timestamp) -> Option<Timestamp> {
        base.checked_add(SignedDuration::from_nanos(self.signed())).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_round_trip() {
        let at = |text: &str| text.parse::<Timestamp>().unwrap();
        let started = at("2027-01-01T02:00:00.001234567Z");
        let typical = Run {
            phase: Phase::Ended(Ending::Succeeded, at("2027-01-01T02:00:00.051234567Z")),
            token: Some(FencingToken(3_000_000)),
            tries: Some(AttemptHistory { count: 1, first: started, latest: started }),
            detail: "200 OK".into(),
            workers: vec![WorkerId(0)],
            session: u64::MAX,
            after: Some(at("2026-12-31T02:00:00Z")),
            ..Run::new("report-123456".into(), at("2027-01-01T02:00:00Z"), Cause::Schedule)
        };
        assert!(pack(&typical).unwrap().len() <= 70, "there may be millions of these");

        let unusual = Run {
            scheduled: at("1969-12-31T23:59:58.5Z"),
            cause: Cause::Backfill,
            cancelled: true,
            failures: u32::MAX,
            parameters: [("A".into(), "ü".into()), ("B".into(), String::new())].into(),
            result: Some(RunResult { omitted: Some(0), ..RunResult::default() }.into()),
            ..typical.clone()
        };
        for run in [&typical, &unusual] {
            assert_eq!(unpack(&pack(run).unwrap()).as_ref(), Some(run));
        }

        for ending in Ending::ALL {
            let phase = Phase::Ended(ending, started);
            let run = Run { phase, ..Run::new("a".into(), started, Cause::Request) };
            let expected = (ending != Ending::Unknown).then_some(run.clone());
            assert_eq!(pack(&run).and_then(|packed| unpack(&packed)), expected);
        }
        assert_eq!(pack(&Run { scheduled: Timestamp::MAX, ..typical }), None);
    }
}
