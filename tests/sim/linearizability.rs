//! Linearizability checker for the history of operations on one key.
//!
//! Uses the search of Wing and Gong (1993) with the memoization of Lowe (2017): each pair of placed
//! operations and resulting state is visited once. Operations of one connection keep their order.
//! An operation with an unknown outcome may take effect at any time after its call, or never.
//! Rejected operations are not part of the history.

use std::collections::HashSet;

use super::trace::displayed;

/// An operation on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    Get,
    Set(Vec<u8>),
    SetIfNone(Vec<u8>),
    GetSet(Vec<u8>),
    GetDel,
    Del,
    Append(Vec<u8>),
    Incr,
    Len,
}

/// The reply that a client observed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Seen {
    Nil,
    Ok,
    Int(i64),
    Bytes(Vec<u8>),
    Error,
}

/// An operation in a history, with its call and reply times.
#[derive(Clone, Debug)]
pub struct Op {
    pub connection: usize,
    pub kind: Kind,
    pub called: u64,
    /// Time and value of the reply, or `None` if the outcome is unknown.
    pub done: Option<(u64, Seen)>,
}

/// Result of the linearizability search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Linearizable,
    Impossible,
    /// The search exceeded its budget.
    Undecided,
}

type State = Option<Vec<u8>>;

/// Applies an operation to a key's state. Returns the new state and the reply.
fn apply(state: &State, kind: &Kind) -> (State, Seen) {
    let bytes = |state: &State| state.clone().map_or(Seen::Nil, Seen::Bytes);
    match kind {
        Kind::Get => (state.clone(), bytes(state)),
        Kind::Set(value) => (Some(value.clone()), Seen::Ok),
        Kind::SetIfNone(value) => match state {
            None => (Some(value.clone()), Seen::Ok),
            Some(_) => (state.clone(), Seen::Nil),
        },
        Kind::GetSet(value) => (Some(value.clone()), bytes(state)),
        Kind::GetDel => (None, bytes(state)),
        Kind::Del => (None, Seen::Int(state.is_some().into())),
        Kind::Append(more) => {
            let mut all = state.clone().unwrap_or_default();
            all.extend_from_slice(more);
            let len = all.len() as i64;
            (Some(all), Seen::Int(len))
        }
        Kind::Incr => {
            let text = state.as_deref().unwrap_or(b"0");
            let number = std::str::from_utf8(text).ok().and_then(|text| text.parse::<i64>().ok());
            match number.and_then(|n| n.checked_add(1)) {
                Some(n) => (Some(n.to_string().into_bytes()), Seen::Int(n)),
                None => (state.clone(), Seen::Error),
            }
        }
        Kind::Len => (state.clone(), Seen::Int(state.as_ref().map_or(0, Vec::len) as i64)),
    }
}

/// Searches for a linearization of the operations on a key that is initially absent.
pub fn check(mut ops: Vec<Op>, budget: usize) -> Verdict {
    // Reads with an unknown result constrain nothing.
    ops.retain(|op| op.done.is_some() || !matches!(op.kind, Kind::Get | Kind::Len));
    ops.sort_by_key(|op| op.called);
    Search { ops: &ops, seen: HashSet::new(), budget }.run()
}

/// Formats the last operations up to the first reply that makes the history non-linearizable.
pub fn explain(ops: &[Op], budget: usize) -> String {
    let mut replies: Vec<u64> = ops.iter().filter_map(|op| Some(op.done.as_ref()?.0)).collect();
    replies.sort_unstable();
    let until = |end: u64| -> Vec<Op> {
        let called = ops.iter().filter(|op| op.called <= end).cloned();
        let known = |op: Op| Op { done: op.done.filter(|(at, _)| *at <= end), ..op };
        called.map(known).collect()
    };
    let fails = |end: &u64| check(until(*end), budget) == Verdict::Impossible;
    let first = replies.partition_point(|end| !fails(end));
    let mut history = until(replies.get(first).copied().unwrap_or(u64::MAX));
    history.sort_by_key(|op| op.done.as_ref().map_or(u64::MAX, |(at, _)| *at));
    let lines: Vec<String> = history.iter().rev().take(40).map(describe_op).collect();
    lines.into_iter().rev().collect::<Vec<_>>().join("\n")
}

fn describe_op(op: &Op) -> String {
    let short = |text: String| text.chars().take(70).collect::<String>();
    let text = |bytes: &[u8]| displayed(&bytes[..bytes.len().min(20)]);
    let kind = match &op.kind {
        Kind::Set(value) => format!("Set {}", text(value)),
        Kind::SetIfNone(value) => format!("SetIfNone {}", text(value)),
        Kind::GetSet(value) => format!("GetSet {}", text(value)),
        Kind::Append(value) => format!("Append {}", text(value)),
        other => format!("{other:?}"),
    };
    let seen = match &op.done {
        None => "unknown".to_owned(),
        Some((at, Seen::Bytes(value))) => format!("{at}: {}", text(value)),
        Some((at, seen)) => format!("{at}: {seen:?}"),
    };
    short(format!("  connection {:2} {:6} {kind} -> {seen}", op.connection, op.called))
}

struct Search<'a> {
    ops: &'a [Op],
    seen: HashSet<(Vec<u64>, State)>,
    budget: usize,
}

/// A state of the linearizability search: the operations ordered so far, the resulting value and
/// the remaining choices.
struct Node {
    placed: Vec<u64>,
    state: State,
    choices: Vec<usize>,
    /// Whether every operation that got a reply has been placed in the linearization.
    is_complete: bool,
}

impl Search<'_> {
    fn run(&mut self) -> Verdict {
        let mut path = vec![self.node(vec![0; self.ops.len().div_ceil(64)], None)];
        while let Some(node) = path.last_mut() {
            if node.is_complete {
                return Verdict::Linearizable;
            }
            let Some(choice) = node.choices.pop() else {
                path.pop();
                continue;
            };
            let op = &self.ops[choice];
            let (state, response) = apply(&node.state, &op.kind);
            if op.done.as_ref().is_some_and(|(_, seen)| *seen != response) {
                continue;
            }
            let mut placed = node.placed.clone();
            placed[choice / 64] |= 1 << (choice % 64);
            if !self.seen.insert((placed.clone(), state.clone())) {
                continue;
            }
            if self.seen.len() > self.budget {
                return Verdict::Undecided;
            }
            path.push(self.node(placed, state));
        }
        Verdict::Impossible
    }

    /// Builds a node of the linearizability search. Its choices are the operations not yet ordered
    /// that could come next: those that were called before the earliest remaining reply, and are
    /// first on their connection.
    fn node(&self, placed: Vec<u64>, state: State) -> Node {
        // Operations are placed nearly in the order of their calls, so the first words are full.
        let full = placed.iter().take_while(|word| **word == u64::MAX).count();
        let rest = self.ops.iter().enumerate().skip(full * 64);
        let mut first_reply = u64::MAX;
        let mut choices: Vec<usize> = Vec::new();
        let mut connections: Vec<usize> = Vec::new();
        for (n, op) in rest.filter(|(n, _)| !is_placed(&placed, *n)) {
            // Operations are sorted by call time, so no later one can qualify.
            if op.called > first_reply {
                break;
            }
            if let Some((reply, _)) = &op.done {
                first_reply = first_reply.min(*reply);
            }
            if !connections.contains(&op.connection) {
                choices.push(n);
                if op.done.is_some() {
                    connections.push(op.connection);
                }
            }
        }
        // Try operations with an unknown outcome last.
        choices.sort_by_key(|n| (self.ops[*n].done.is_some(), std::cmp::Reverse(*n)));
        Node { placed, state, choices, is_complete: first_reply == u64::MAX }
    }
}

fn is_placed(placed: &[u64], n: usize) -> bool {
    placed[n / 64] >> (n % 64) & 1 != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `connection called replied kind seen`, where `replied` is `-` for an unknown outcome.
    fn op(text: &str) -> Op {
        let words: Vec<&str> = text.split(' ').collect();
        let value = |at: usize| words[at].as_bytes().to_vec();
        let kind = match words[3] {
            "get" => Kind::Get,
            "del" => Kind::Del,
            "incr" => Kind::Incr,
            set => Kind::Set(set.strip_prefix("set=").unwrap().as_bytes().to_vec()),
        };
        let seen = match words[4] {
            "nil" => Seen::Nil,
            "ok" => Seen::Ok,
            number if number.starts_with(':') => Seen::Int(number[1..].parse().unwrap()),
            _ => Seen::Bytes(value(4)),
        };
        let done = words[2].parse().ok().map(|at: u64| (at, seen));
        Op { connection: words[0].parse().unwrap(), kind, called: words[1].parse().unwrap(), done }
    }

    #[track_caller]
    fn expect(history: &[&str], verdict: Verdict) {
        let ops: Vec<Op> = history.iter().map(|text| op(text)).collect();
        assert_eq!(check(ops, 10_000), verdict, "{history:?}");
    }

    #[test]
    fn accepts_linearizable_histories() {
        expect(&[], Verdict::Linearizable);
        expect(&["1 0 9 set=a ok", "2 1 2 get nil", "2 3 4 get a"], Verdict::Linearizable);
        expect(&["1 0 9 set=a ok", "2 1 8 set=b ok", "3 9 10 get a"], Verdict::Linearizable);
        expect(&["1 0 1 incr :1", "2 2 3 incr :2", "3 0 5 incr :3"], Verdict::Linearizable);
        // The SET has an unknown outcome, so it may or may not be observed.
        expect(&["1 0 - set=a ok", "2 5 6 get nil", "2 7 8 get a"], Verdict::Linearizable);
        expect(&["1 0 - set=a ok", "2 5 6 get nil"], Verdict::Linearizable);
        // Pipelined operations of one connection take effect in order.
        expect(&["1 0 5 set=a ok", "1 1 6 set=b ok", "2 7 8 get b"], Verdict::Linearizable);
    }

    #[test]
    fn rejects_non_linearizable_histories() {
        // An acknowledged write is not visible.
        expect(&["1 0 1 set=a ok", "2 2 3 get nil"], Verdict::Impossible);
        // A write is observed and then disappears.
        expect(&["1 0 9 set=a ok", "2 1 2 get a", "2 3 4 get nil"], Verdict::Impossible);
        // Two INCRs return the same value.
        expect(&["1 0 5 incr :1", "2 1 6 incr :1"], Verdict::Impossible);
        // A value is read before its write was called.
        expect(&["1 0 1 get a", "2 2 3 set=a ok"], Verdict::Impossible);
        // A write with an unknown outcome cannot take effect twice.
        expect(
            &["1 0 - set=a ok", "2 5 6 get a", "2 7 8 get nil", "2 9 10 get a"],
            Verdict::Impossible,
        );
        // Two writes of one connection are reordered.
        expect(&["1 0 5 set=a ok", "1 1 6 set=b ok", "2 7 8 get a"], Verdict::Impossible);
        // A deleted value reappears without a write.
        expect(&["1 0 1 set=a ok", "2 2 3 del :1", "3 4 5 get a"], Verdict::Impossible);
    }

    #[test]
    fn finds_a_violation_at_the_end_of_a_long_history() {
        let mut ops: Vec<Op> = Vec::new();
        for n in 0..400u64 {
            let (at, connection) = (n / 4 * 10, (n % 4) as usize);
            let done = Some((at + 9, Seen::Ok));
            let kind = Kind::Set(n.to_string().into_bytes());
            ops.push(Op { connection, kind, called: at + n % 4, done });
        }
        let last = |value: &str| Op {
            connection: 9,
            kind: Kind::Get,
            called: 5_000,
            done: Some((5_001, Seen::Bytes(value.as_bytes().to_vec()))),
        };
        let with = |op: Op| ops.iter().cloned().chain([op]).collect::<Vec<_>>();
        assert_eq!(check(with(last("398")), 1_000_000), Verdict::Linearizable);
        assert_eq!(check(with(last("395")), 1_000_000), Verdict::Impossible);
    }

    #[test]
    fn exceeding_the_budget_is_undecided() {
        let mut ops: Vec<Op> = (0..40)
            .map(|n| Op { connection: n, kind: Kind::Append(vec![n as u8]), called: 0, done: None })
            .collect();
        let done = Some((2, Seen::Int(99)));
        ops.push(Op { connection: 99, kind: Kind::Len, called: 1, done });
        assert_eq!(check(ops, 1_000), Verdict::Undecided);
    }
}
