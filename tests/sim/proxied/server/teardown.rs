//! Closing and upgrading of simulated backend connections.

use driver::sim::{Net, Read};

use super::super::plan::Event;
use super::super::request_log::{DOWN, End, RequestLog, content};
use super::super::response::{Action, Dice};
use super::{Conn, tunnelled};

impl Conn {
    /// Handles the proxy closing its connection to the simulated backend.
    pub(super) fn proxy_left(&mut self, net: &mut Net, log: &mut RequestLog, state: Read) {
        let tunnel = self.tunnel.is_some() && state == Read::Ended;
        if tunnel && (self.unwritten() || !self.finished) {
            if !self.unwritten() {
                net.finish(self.link);
                self.finished = true;
            }
            return;
        }
        if let Some((n, a)) = self.at.take() {
            let attempt = &mut log.entries[n].attempts[a];
            if attempt.end == End::Open {
                attempt.end = End::Left;
            }
        }
        net.finish(self.link);
        self.gone = true;
    }

    pub(super) fn begin_tunnel(&mut self, log: &mut RequestLog) {
        let Some((n, _)) = self.at.take() else { return };
        log.note(Event::Upgrade);
        self.tunnel = Some(n);
        let mut response = self.response.take().expect("it has been given");
        response.bytes = content(n, DOWN, tunnelled(n));
        (self.response, self.written) = (Some(response), 0);
    }

    /// Closes or resets the connection.
    pub(super) fn end(
        &mut self,
        net: &mut Net,
        log: &mut RequestLog,
        dice: &mut Dice<'_>,
        action: Action,
        whole: bool,
    ) {
        let reset = action == Action::Reset;
        if let Some((n, a)) = self.at.take() {
            let end = if reset { End::Reset } else { End::Closed };
            log.entries[n].attempts[a].end = end;
        }
        if reset || !whole {
            *log.broken.entry(self.server).or_default() += 1;
        }
        log.note(if reset { Event::Resets } else { Event::Closes });
        if reset {
            let lose = dice.rng.chance(50);
            net.reset(self.link, lose);
        } else {
            net.finish(self.link);
        }
        self.gone = true;
    }

    /// Ends an idle connection by closing it, resetting it, or sending junk first.
    pub(super) fn do_idly(&mut self, net: &mut Net, log: &mut RequestLog, dice: &mut Dice<'_>) {
        log.note(Event::IdleEnd);
        *log.broken.entry(self.server).or_default() += 1;
        match dice.rng.below(3) {
            0 => net.finish(self.link),
            1 => {
                // A reset may discard the last response.
                if let Some((n, a)) = self.before {
                    log.entries[n].attempts[a].end = End::Reset;
                }
                let lose = dice.rng.chance(50);
                net.reset(self.link, lose);
            }
            _ => {
                *log.junk.entry(self.server).or_default() += 1;
                net.write(self.link, b"junk\r\n\r\n");
                net.finish(self.link);
            }
        }
        self.gone = true;
    }
}
