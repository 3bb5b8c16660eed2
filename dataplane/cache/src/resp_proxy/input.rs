//! The unparsed requests of a proxied client. No I/O.

use shards::command::{Args, Span};
use shards::settings::Settings;

use super::plan::{PlanOutcome, Planner};
use crate::relay::send_buffer::recycle;
use crate::resp::{Parser, ParserLimits, Step};

#[derive(Default)]
pub(super) struct RequestBuffer {
    bytes: Vec<u8>,
    /// Offset in `bytes` of the first request that has not yet been accepted for execution.
    start: usize,
    /// Number of bytes that the client has sent.
    pub(super) received: u64,
    parser: Parser,
    spans: Vec<Span>,
    /// Whether the last attempt to parse ended at an incomplete request.
    pub(super) needs_more: bool,
}

impl RequestBuffer {
    pub(super) fn len(&self) -> usize {
        self.bytes.len() - self.start
    }

    pub(super) fn extend(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        self.received += bytes.len() as u64;
        self.needs_more = false;
    }

    /// Parses buffered requests and passes them to `planner`, until its batch of commands is
    /// complete or the input is used up.
    pub(super) fn fill_round(&mut self, planner: &mut Planner<'_>, settings: &Settings) {
        self.needs_more = false;
        while !planner.is_complete() && self.plan_request(planner, settings) {}
        if self.len() == 0 {
            recycle(&mut self.bytes);
            recycle(&mut self.spans);
            (self.start, self.parser) = (0, Parser::new());
        } else if self.start >= self.len() {
            self.bytes.drain(..self.start);
            self.parser.rebase(std::mem::take(&mut self.start), &mut self.spans);
        }
    }

    /// Parses the client's next request and passes it to `planner`. Returns whether it was added to
    /// the current batch of commands.
    #[inline]
    fn plan_request(&mut self, planner: &mut Planner<'_>, settings: &Settings) -> bool {
        let limits = match planner.session.is_authenticated() {
            true => ParserLimits {
                args: i32::MAX as u32,
                bulk: settings.proto_max_bulk_len,
                large: u32::MAX,
                unauthenticated: false,
            },
            false => ParserLimits::UNAUTHENTICATED,
        };
        let (end, planned) = match self.parser.advance(&self.bytes, limits, &mut self.spans) {
            Ok(Step::Request { end }) => (end, plan(planner, &self.bytes, &self.spans)),
            Ok(Step::Unquoted { end, bytes, spans }) => (end, plan(planner, &bytes, &spans)),
            Ok(Step::More | Step::Large { .. }) => {
                self.needs_more = true;
                return false;
            }
            Err(error) => {
                planner.reply(|out| out.error(format!("ERR {error}").as_bytes()));
                planner.session.is_closing = true;
                return false;
            }
        };
        self.spans.clear();
        match planned {
            PlanOutcome::Added => self.start = end,
            PlanOutcome::Deferred => self.parser.skip_to(self.start),
        }
        planned == PlanOutcome::Added
    }
}

#[inline]
fn plan(planner: &mut Planner<'_>, bytes: &[u8], spans: &[Span]) -> PlanOutcome {
    let args = Args::new(bytes, spans, &[]);
    let Some(name) = args.get(0) else { return PlanOutcome::Added };
    // A web page could make a browser send commands in the body of an HTTP request.
    if name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:") {
        planner.session.is_closing = true;
        return PlanOutcome::Added;
    }
    planner.plan(&args)
}
