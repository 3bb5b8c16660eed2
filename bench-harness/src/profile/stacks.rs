//! Folds `perf script` output into time per stack.
//!
//! On-CPU, each sample counts for one sampling period. Off-CPU, the time until a thread runs again
//! is attributed to the stack at which it was switched out.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, BufRead};

/// Microseconds per stack. A key is the thread name and the frames, outermost first, joined by `;`.
pub(crate) type Folded = BTreeMap<String, u64>;

/// On-CPU and off-CPU stacks.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Stacks {
    pub(crate) on: Folded,
    pub(crate) off: Folded,
}

/// State of the `perf script` output parser.
#[derive(Default)]
struct Reader {
    stacks: Stacks,
    /// The event whose frames come next.
    event: Option<Event>,
    /// Frames of the current event, innermost first.
    frames: Vec<String>,
    /// Switched-out threads by ID, with the time and stack of the switch.
    away: HashMap<u32, (u64, String)>,
}

struct Event {
    thread: String,
    tid: u32,
    at_us: u64,
    kind: Kind,
}

enum Kind {
    /// A CPU sample and its period in microseconds.
    Sample(u64),
    /// The thread is switched out. `runnable` is set if it was preempted.
    Leaves { runnable: bool },
}

/// Parses the output of `perf script --show-switch-events`.
///
/// # Errors
/// Returns any I/O error from reading `script`.
pub(crate) fn fold(script: impl BufRead) -> io::Result<Stacks> {
    let mut reader = Reader::default();
    for line in script.lines() {
        reader.line(&line?);
    }
    reader.finish_event();
    Ok(reader.stacks)
}

impl Reader {
    fn line(&mut self, line: &str) {
        if line.starts_with(['\t', ' ']) && self.event.is_some() {
            self.frames.extend(frame(line));
            return;
        }
        self.finish_event();
        let Some((thread, tid, at_us, rest)) = head(line) else { return };
        if rest.starts_with("PERF_RECORD_SWITCH IN") {
            if let Some((since, stack)) = self.away.remove(&tid) {
                *self.stacks.off.entry(stack).or_default() += at_us.saturating_sub(since);
            }
            return;
        }
        let kind = if rest.contains("sched_switch:") {
            Some(Kind::Leaves { runnable: rest.contains("prev_state=R") })
        } else {
            // `PERIOD cpu-clock:`, the period in nanoseconds.
            let period = rest.split_whitespace().next().and_then(|ns| ns.parse::<u64>().ok());
            period.map(|ns| Kind::Sample(ns / 1_000))
        };
        self.event = kind.map(|kind| Event { thread: thread.to_owned(), tid, at_us, kind });
    }

    fn finish_event(&mut self) {
        let Some(event) = self.event.take() else { return };
        let mut stack = event.thread;
        for frame in self.frames.drain(..).rev() {
            stack.push(';');
            stack += &frame;
        }
        match event.kind {
            Kind::Sample(us) => *self.stacks.on.entry(stack).or_default() += us,
            Kind::Leaves { runnable } => {
                if runnable {
                    stack += ";[others had the core]";
                }
                self.away.insert(event.tid, (event.at_us, stack));
            }
        }
    }
}

/// Parses `THREAD TID [CPU] SECONDS.MICROSECONDS: REST`. Thread names may contain spaces.
fn head(line: &str) -> Option<(&str, u32, u64, &str)> {
    let colon = line.match_indices(": ").find_map(|(at, _)| {
        let time = line[..at].rsplit(' ').next()?;
        let (seconds, us) = time.split_once('.')?;
        let digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
        let at_us = (digits(seconds) && us.len() == 6 && digits(us))
            .then(|| Some(seconds.parse::<u64>().ok()? * 1_000_000 + us.parse::<u64>().ok()?));
        Some((at, time, at_us??))
    });
    let (at, time, at_us) = colon?;
    let mut before = line[..at - time.len()].trim_end();
    if before.ends_with(']') {
        before = before.rsplit_once('[')?.0.trim_end();
    }
    let (thread, tid) = before.rsplit_once(' ')?;
    Some((thread.trim(), tid.parse().ok()?, at_us, line[at + 2..].trim_start()))
}

/// Parses `ADDRESS FUNCTION+0xOFFSET (OBJECT)` and returns the function name, or the object name if
/// there is no symbol. Returns `None` if both are unknown, as at the end of a stack without frame
/// pointers.
fn frame(line: &str) -> Option<String> {
    let (_, rest) = line.trim().split_once(' ')?;
    let (function, object) = rest.rsplit_once(" (").unwrap_or((rest, ""));
    let function = function.rsplit_once("+0x").map_or(function, |(name, _)| name);
    if function == "[unknown]" {
        let object = object.trim_end_matches(')').rsplit('/').next().unwrap_or_default();
        if object == "[unknown]" {
            return None;
        }
        return Some(if object.starts_with('[') { object.into() } else { format!("[{object}]") });
    }
    Some(tidy(function))
}

/// Shortens a symbol to its path by removing the Rust hash suffix and the `impl` type and trait.
/// Also replaces `;`, which separates frames in a folded stack.
fn tidy(function: &str) -> String {
    let mut name = match function.rsplit_once("::h") {
        Some((name, hash)) if hash.len() == 16 && hash.bytes().all(|b| b.is_ascii_hexdigit()) => {
            name.to_owned()
        }
        _ => function.to_owned(),
    };
    while let Some(at) = name.find("::<impl ") {
        let Some(end) = end_of_brackets(&name[at + 2..]) else { break };
        name.replace_range(at..at + 2 + end, "");
    }
    // `<TYPE as TRAIT>::function`
    if name.starts_with('<')
        && let Some(end) = end_of_brackets(&name)
    {
        let inner = &name[1..end - 1];
        let kind = inner.split_once(" as ").map_or(inner, |(kind, _)| kind);
        name = format!("{kind}{}", &name[end..]);
    }
    name.replace(';', ":")
}

/// Returns the offset just past the `>` that matches the `<` at the start of `text`.
fn end_of_brackets(text: &str) -> Option<usize> {
    let mut depth = 0;
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            b'<' => depth += 1,
            b'>' if !text[..at].ends_with('-') => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return Some(at + 1);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCRIPT: &str = "\
shard 0 77   10.000000: PERF_RECORD_SWITCH IN         
shard 0 77   10.000100:    1003009          cpu-clock: 
\tffffffff81 tcp_sendmsg+0x1b ([kernel.kallsyms])
\t     55d01 corelane::serve::h0123456789abcdef+0x28 (/usr/bin/corelane)
\t         0 [unknown] (/usr/lib/libc.so.6)
\t         0 [unknown] ([unknown])

shard 0 77 [001]    10.000200: sched:sched_switch: prev_comm=shard 0 prev_pid=77 prev_prio=120 prev_state=S ==> next_comm=x: y
\tffffffff82 schedule+0x23 ([kernel.kallsyms])

shard 0 77   10.000201: PERF_RECORD_SWITCH OUT        
shard 0 77   10.050200: PERF_RECORD_SWITCH IN         
shard 0 77 [001]    10.050300: sched:sched_switch: prev_comm=shard 0 prev_pid=77 prev_prio=120 prev_state=R ==> next_comm=x
\tffffffff82 schedule+0x23 ([kernel.kallsyms])

shard 0 77   10.050301: PERF_RECORD_SWITCH OUT preempt
shard 0 77   10.050400: PERF_RECORD_SWITCH IN         
";

    #[test]
    fn folds_on_cpu_and_off_cpu_time() {
        let stacks = fold(SCRIPT.as_bytes()).unwrap();
        let folded = |pairs: &[(&str, u64)]| {
            pairs.iter().map(|(stack, us)| ((*stack).to_owned(), *us)).collect::<Folded>()
        };
        assert_eq!(
            stacks.on,
            folded(&[("shard 0;[libc.so.6];corelane::serve;tcp_sendmsg", 1_003)])
        );
        let off = [("shard 0;schedule", 50_000), ("shard 0;schedule;[others had the core]", 100)];
        assert_eq!(stacks.off, folded(&off));
    }

    #[test]
    fn skips_non_event_lines() {
        assert_eq!(
            fold(&b"# comment\n\n\tframe without event\nx: y\n"[..]).unwrap(),
            Stacks::default()
        );
    }
    #[test]
    fn shortens_symbols_to_paths() {
        for (function, name) in [
            ("tcp_sendmsg", "tcp_sendmsg"),
            ("a::b::<impl a::Server<D>>::run", "a::b::run"),
            ("<a::Uring as a::Driver>::send::h0123456789abcdef", "a::Uring::send"),
            ("<a::Thread>::new::start", "a::Thread::new::start"),
            ("<a::F<fn(u8) -> u8> as a::G>::call", "a::F<fn(u8) -> u8>::call"),
            ("std::operator<(int)", "std::operator<(int)"),
        ] {
            assert_eq!(tidy(function), name);
        }
    }
}
