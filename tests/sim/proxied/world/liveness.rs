//! Liveness checks for an idle simulation. Every waiting client must be blocked by a stalling peer,
//! which then resumes or times out.

use shards::time::Nanos;

use super::super::client::Client;
use super::super::request_log::brief;
use super::super::server::{Calls, Conn};
use super::World;

/// The longest time that a request and its response may take before one of the proxy's timeouts
/// must fire, plus a margin. The worst case is a client that stops reading: the proxy notices that
/// within 60 s, and then waits another 60 s.
const MAX_EXCHANGE_TIME: Nanos = Nanos(125 * Nanos::SECOND.0);

/// A stalling peer that can be resumed.
enum Staller {
    Client(usize),
    Conn(usize, usize),
    Ignored(usize),
}

impl World<'_> {
    /// Unblocks a simulation in which nothing can proceed: releases delayed traffic, resumes a
    /// stalling peer, or advances time.
    pub(super) fn when_nothing_moves(&mut self) -> Result<(), String> {
        if !self.held.is_empty() || !self.stalled.is_empty() {
            self.held.clear();
            self.stalled.clear();
            return Ok(());
        }
        for client in &self.clients {
            if client.waits() && !self.is_excused(client) {
                return Err(self.stuck(client));
            }
        }
        self.nothing_is_overdue()?;
        let dalliers = self.stallers();
        let next = self.node.next_deadline();
        let urges = next.is_none() || self.log.healed.is_some() || self.rng.chance(self.plan.urges);
        if !dalliers.is_empty() && urges {
            let n = self.rng.below(dalliers.len());
            self.urge(&dalliers[n]);
            return Ok(());
        }
        let Some(at) = next else {
            return Err("nothing can happen any more".into());
        };
        let span = at.since(self.now());
        self.trace.notify(format_args!("-- {span:?} pass"));
        self.node.net.borrow_mut().advance(Nanos(span.0.max(1)));
        Ok(())
    }

    /// Checks that no waiting client has outlasted its timeout.
    fn nothing_is_overdue(&mut self) -> Result<(), String> {
        let now = self.now();
        self.clients.iter_mut().for_each(|client| client.rest(&self.log, now));
        for client in &self.clients {
            let due = client.due(&self.log).is_some_and(|due| due < now);
            let quiet = now.since(self.quiet_since) > MAX_EXCHANGE_TIME;
            if client.waits_for_answer() && (due || quiet) {
                let span = client.due(&self.log).map(|due| now.since(due));
                return Err(format!(
                    "no time-out has ended this, {span:?} late: {}",
                    self.stuck(client)
                ));
            }
        }
        Ok(())
    }

    /// Returns whether a stalling peer explains why `client` is waiting.
    fn is_excused(&self, client: &Client) -> bool {
        let Some(n) = client.at_hand() else { return client.dallies() };
        let servers = self.log.servers_of(n, self.now());
        let net = self.node.net.borrow();
        // Bytes that a backend has not read may contain this request.
        let stalls = |conn: &Conn| {
            let unread = net.is_readable(conn.link) && servers.contains(&conn.server);
            conn.stalled && (unread || conn.request() == Some(n))
        };
        client.dallies()
            || client.has_broken_off(&self.log)
            || self.servers.iter().any(|server| server.conns.iter().any(stalls))
            || servers.iter().any(|server| !self.servers[*server].ignored.is_empty())
    }

    fn stallers(&self) -> Vec<Staller> {
        let clients = self.clients.iter().enumerate().filter(|(_, client)| client.dallies());
        let mut all: Vec<Staller> = clients.map(|(n, _)| Staller::Client(n)).collect();
        for (n, server) in self.servers.iter().enumerate() {
            let stalled = server.conns.iter().enumerate().filter(|(_, conn)| conn.stalled);
            all.extend(stalled.map(|(m, _)| Staller::Conn(n, m)));
            all.extend(server.ignored.first().map(|_| Staller::Ignored(n)));
        }
        all
    }

    fn urge(&mut self, dallier: &Staller) {
        match dallier {
            Staller::Client(n) => self.clients[*n].go_on(),
            Staller::Conn(n, m) => self.servers[*n].conns[*m].stalled = false,
            Staller::Ignored(n) => {
                let server = &mut self.servers[*n];
                let link = server.ignored.remove(0);
                server.called.push(link);
                server.calls = Calls::Taken;
            }
        }
    }

    fn stuck(&self, client: &Client) -> String {
        let n = client.at_hand();
        let entry = n.map(|n| &self.log.entries[n]);
        format!(
            "nothing can move, and client {} waits for {n:?}: {:?}, {:?}\n{:#?}",
            client.number,
            entry.map(|entry| &entry.request),
            entry.map(|entry| entry.attempts.iter().map(brief).collect::<Vec<_>>()),
            self.node.outstanding()
        )
    }
}
