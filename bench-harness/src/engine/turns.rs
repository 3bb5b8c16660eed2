//! Lets several closed loops take turns, so that only one of their servers is busy at a time.
//!
//! The loads share a start time and nothing else: each finds its turns by the clock.

use shards::time::Nanos;

/// The turns of one load among several.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Turns {
    pub(crate) length: Nanos,
    /// The position of this load in each cycle of turns.
    pub(crate) position: u64,
    /// The number of loads.
    pub(crate) loads: u64,
}

impl Turns {
    /// The time of the whole cycles that give each load at least `own_time`.
    pub(crate) fn wall_time(&self, own_time: Nanos) -> Nanos {
        Nanos(own_time.0.div_ceil(self.length.0).saturating_mul(self.cycle().0))
    }

    /// The longest part of a turn that is left for its last replies.
    pub(crate) fn max_drain_time(&self) -> Nanos {
        Nanos(self.length.0 / 2)
    }

    fn cycle(&self) -> Nanos {
        Nanos(self.loads * self.length.0)
    }

    /// The time since the start of this load's latest turn, `elapsed` after the common start.
    fn offset(&self, elapsed: Nanos) -> Nanos {
        let later_turns = self.loads - self.position;
        Nanos((elapsed.0 + later_turns * self.length.0) % self.cycle().0)
    }
}

/// Decides when a load thread may send.
#[derive(Debug)]
pub(super) struct TurnGate {
    turns: Turns,
    /// The part of a turn in which requests are sent. The rest is as long as the last replies of the
    /// previous turn took, so that a slow server does not work into the next one's turn.
    send_time: Nanos,
    awaits_last_replies: bool,
}

impl TurnGate {
    pub(super) fn new(turns: Turns) -> Self {
        Self { turns, send_time: turns.length, awaits_last_replies: false }
    }

    /// Returns the time until the next turn, or `None` if the thread may send now.
    pub(super) fn time_until_turn(&mut self, elapsed: Nanos, outstanding: u64) -> Option<Nanos> {
        let offset = self.turns.offset(elapsed);
        if offset < self.send_time {
            self.awaits_last_replies = true;
            return None;
        }

        if self.awaits_last_replies && outstanding == 0 {
            let drain_time = offset.since(self.send_time).min(self.turns.max_drain_time());

            self.send_time = self.turns.length.since(drain_time);
            self.awaits_last_replies = false;
        }

        Some(self.turns.cycle().since(offset))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gate(position: u64) -> TurnGate {
        TurnGate::new(Turns { length: Nanos(50), position, loads: 3 })
    }

    #[test]
    fn exactly_one_load_sends_at_a_time() {
        let mut gates = [0, 1, 2].map(gate);

        for elapsed in 0..600 {
            for (position, gate) in (0..).zip(&mut gates) {
                let may_send = gate.time_until_turn(Nanos(elapsed), 0).is_none();
                assert_eq!(may_send, elapsed / 50 % 3 == position, "at {elapsed}");
            }
        }
    }

    #[test]
    fn a_turn_leaves_time_for_its_last_replies() {
        let mut gate = gate(0);
        assert_eq!(gate.time_until_turn(Nanos(49), 8), None);
        assert_eq!(gate.time_until_turn(Nanos(55), 4), Some(Nanos(95)));
        assert_eq!(gate.time_until_turn(Nanos(60), 0), Some(Nanos(90)));

        assert_eq!(gate.time_until_turn(Nanos(189), 8), None);
        assert_eq!(gate.time_until_turn(Nanos(190), 8), Some(Nanos(110)));
    }

    #[test]
    fn a_stall_costs_at_most_half_of_the_next_turn() {
        let mut gate = gate(0);
        gate.time_until_turn(Nanos(0), 0);
        gate.time_until_turn(Nanos(140), 0);

        assert_eq!(gate.time_until_turn(Nanos(174), 8), None);
        assert!(gate.time_until_turn(Nanos(175), 8).is_some());
    }

    #[test]
    fn all_loads_get_the_same_number_of_turns() {
        let turns = gate(1).turns;
        let times = [0, 50, 51].map(|own_time| turns.wall_time(Nanos(own_time)).0);

        assert_eq!(times, [0, 150, 300]);
    }
}
