//! Validates the responses that a simulated client receives, and the way its connection ends.

use driver::sim::{Net, Read};
use shards::time::Nanos;

use super::super::reader::{Framing, Kind, Message};
use super::super::request_log::{Attempt, End, Outcome, RequestLog, UP, brief, content};
use super::super::server::tunnelled;
use super::Client;

impl Client {
    /// Parses and validates the next response that the simulated client has received. Returns
    /// `false` if it is not complete yet.
    pub(super) fn process_input(
        &mut self,
        log: &mut RequestLog,
        now: Nanos,
    ) -> Result<bool, String> {
        let Some(n) = self.waiting.front().copied() else {
            if log.drains {
                self.reader.inbox().clear(); // a draining node may respond before any request
            }
            return if self.reader.is_empty() {
                Ok(false)
            } else {
                Err("an answer to nothing".into())
            };
        };
        let request = &log.entries[n].request;
        let kind = Kind::Response { to_head: request.method == "HEAD" && !request.bad };
        if !self.reader.advance(kind)? {
            return Ok(false);
        }
        if self.reported {
            return Err(format!("an answer to {n} after the last one"));
        }
        let message = self.reader.take(kind)?;
        let status = message.status();
        if let 100..=199 = status {
            log.interims.1 += 1;
            if log.entries[n].request.old {
                return Err(format!("{status} to HTTP/1.0"));
            }
            if status == 100 {
                self.hold = None;
            }
            if status == 101 {
                self.waiting.pop_front();
                self.check(log, n, &message)?;
                log.ended(n, Outcome::Answered(101), now);
                self.tunnel = Some(n);
                self.out.extend(content(n, UP, tunnelled(n)));
            }
            return Ok(true);
        }
        self.answered(log, now, n, &message)?;
        Ok(true)
    }

    /// Validates a complete final (non-1xx) response, and records the request's outcome.
    fn answered(
        &mut self,
        log: &mut RequestLog,
        now: Nanos,
        n: usize,
        message: &Message,
    ) -> Result<(), String> {
        self.waiting.pop_front();
        if message.field("X-Answer").is_some() {
            self.check(log, n, message)?;
            log.ended(n, Outcome::Answered(message.status()), now);
        } else {
            self.own(log, now, n, message)?;
            log.ended(n, Outcome::Own(message.status()), now);
        }
        let entry = &log.entries[n];
        // The proxy need not read the request body after an early response.
        let whole = entry.attempts.last().is_some_and(|last| last.asked_whole);
        self.early |= entry.request.len > 0 && !whole;
        let unread = entry.all_at.is_none() || entry.request.len > 0;
        let until_close = message.framing == Framing::UntilClose;
        if message.closes() || until_close {
            let request = &entry.request;
            let reason =
                request.bad || request.closes || request.old || unread || self.finished.is_some();
            let reason = reason || message.status() == 408;
            if !reason && !until_close && !log.drains {
                return Err(format!("answer to {n} closes without a reason"));
            }
            self.reported = true;
        }
        self.hold = None;
        self.last &= !entry.request.expects && !entry.request.upgrade || self.reported;
        self.last |= entry.request.old || entry.request.closes;
        Ok(())
    }

    fn check(&self, log: &RequestLog, n: usize, message: &Message) -> Result<(), String> {
        let named = message.field("X-Answer").unwrap_or("none");
        log.answer_holds(n, named, message.status(), &message.content, message.whole)
    }

    fn own(
        &self,
        log: &mut RequestLog,
        now: Nanos,
        n: usize,
        message: &Message,
    ) -> Result<(), String> {
        let text = String::from_utf8_lossy(&message.content).into_owned();
        let cause = text.split("urn:corelane:").nth(1).and_then(|rest| rest.split('"').next());
        let request = &log.entries[n].request;
        let cause = match cause {
            Some(cause) => cause.to_owned(),
            None if request.method == "HEAD" => {
                *log.causes.entry("head".into()).or_default() += 1;
                return Ok(()); // its status is among the counts
            }
            None => return Err(format!("whose answer is this to {n}? {message:?}")),
        };
        if request.bad {
            let is_error_and_closes = (400..=505).contains(&message.status()) && message.closes();
            *log.causes.entry(cause.clone()).or_default() += 1;
            return if is_error_and_closes {
                Ok(())
            } else {
                Err(format!("{n} is bad: {message:?}"))
            };
        }
        log.own_answer(n, &cause, now)
    }

    /// Validates an EOF or reset that the simulated client has received from the proxy.
    pub(super) fn ended(
        &mut self,
        net: &mut Net,
        log: &mut RequestLog,
        state: Read,
    ) -> Result<(), String> {
        let now = net.now().mono;
        if state == Read::Ended && self.tunnel.is_none() {
            while self.hear_end(log, now)? {}
        }
        let partial = self.reader.message.take();
        if let (Some(message), Some(n)) = (&partial, self.waiting.front().copied()) {
            let own = message.field("X-Answer").is_none();
            if message.status() >= 200 {
                if !own {
                    self.check(log, n, message)?;
                }
                self.waiting.pop_front();
                log.ended(n, Outcome::Cut(message.status()), now);
                self.may_be_cut(log, n, now, own)?;
                self.reported = true;
            }
        }
        if let Some(n) = self.waiting.front().copied()
            && !self.may_be_lost(log, n, now, state)
        {
            let entry = &log.entries[n];
            return Err(format!(
                "closed without an answer to {n} ({state:?}): {:?}, {:?}",
                entry.request,
                entry.attempts.iter().map(brief).collect::<Vec<_>>()
            ));
        }
        self.leave(net, log);
        Ok(())
    }

    /// Handles a response whose body is delimited by EOF.
    fn hear_end(&mut self, log: &mut RequestLog, now: Nanos) -> Result<bool, String> {
        let whole = self.reader.message.as_ref().is_some_and(|m| m.whole);
        if whole { self.process_input(log, now) } else { Ok(false) }
    }

    /// Checks that the response to request `n` was truncated for a valid reason.
    fn may_be_cut(&self, log: &RequestLog, n: usize, now: Nanos, own: bool) -> Result<(), String> {
        let entry = &log.entries[n];
        let last = entry.attempts.last();
        let server = last.is_some_and(is_broken);
        let timed = log.may_have_timed_out(n, now);
        // An unfinished request body may cause the whole connection to be aborted.
        let unsent = entry.all_at.is_none() || entry.request.len > 0;
        if server && !own || timed || self.waited(now, 5) || unsent || self.finished.is_some() {
            return Ok(());
        }
        Err(format!("the response to {n} was truncated: {:?}", last.map(brief)))
    }

    /// Returns whether request `n` may validly end without any response.
    fn may_be_lost(&self, log: &RequestLog, n: usize, now: Nanos, state: Read) -> bool {
        let entry = &log.entries[n];
        let request = &entry.request;
        let unsent = entry.head_at.is_none() || request.len > 0 && entry.all_at.is_none();
        let ended = self.finished.is_some_and(|at| now.since(at) >= Nanos::SECOND);
        // The proxy signals a truncated close-delimited response with a reset, which may discard
        // the whole response.
        let torn = state == Read::Reset
            && (request.old || request.bad || request.closes || request.len > 0);
        // That reset also discards the unread responses that precede it in a pipeline.
        let is_torn_later = state == Read::Reset
            && self.waiting.iter().any(|later| {
                let later = &log.entries[*later];
                later.request.old && later.attempts.last().is_some_and(is_broken)
            });
        // A timeout also discards a partial response.
        let timed = log.may_have_timed_out(n, now);
        self.reported
            || timed
            || self.early
            || request.dead
            || ended
            || torn
            || is_torn_later
            || self.finished.is_some() && unsent
            || self.waited(now, 5)
            || log.drains
    }
}

/// Whether the backend's response was invalid or incomplete.
fn is_broken(attempt: &Attempt) -> bool {
    !attempt.sound || attempt.end == End::Reset || attempt.end == End::Closed && !attempt.said_all
}
