//! The proxy port's part in a stop or an upgrade: it stops a client's commands, and gives up its
//! socket once the started ones have their replies. `shard::drain` does the rest.
//!
//! Only the primary knows whether a blocked command has got an element. So the proxy half-closes the
//! command's link, and the primary then sends the reply or closes the link.

use driver::conn::Keyed;
use driver::{ConnKey, Driver};

use super::RespProxy;
use super::client::{Client, CloseReason};
use super::links::Links;
use crate::shard::{Context, DrainScope, ReceivedInput};

/// The drain of one client of the proxy port.
#[derive(Debug, Default)]
pub(super) struct ClientDrain {
    input: ReceivedInput,
    has_stopped_commands: bool,
    /// The link that was half-closed to end the client's blocked command.
    cancelled_link: Option<ConnKey>,
}

impl ClientDrain {
    pub(super) fn has_stopped_commands(&self) -> bool {
        self.has_stopped_commands
    }

    /// Whether the end of `link` means that its blocked command had no effect.
    pub(super) fn has_cancelled(&self, link: ConnKey) -> bool {
        self.cancelled_link == Some(link)
    }
}

impl Client {
    /// Advances the client's drain. Returns whether it awaits no further reply.
    fn step_drain(&mut self, driver: &mut impl Driver, links: &Links, scope: DrainScope) -> bool {
        let end = self.drain.input.end(self.input.received, driver.recv_pending(self.key()));
        let started = self.input.received - self.input.len() as u64;

        if scope == DrainScope::Started || started >= end || self.session.is_blocking {
            self.drain.has_stopped_commands = true;
            self.session.is_closing = true;
        }

        if self.session.is_blocking {
            return self.cancel_wait(driver, links);
        }
        self.session.is_closing && self.round.is_empty()
    }

    /// Ends a blocked command without a reply, unless it has had an effect. Returns whether it has
    /// ended.
    fn cancel_wait(&mut self, driver: &mut impl Driver, links: &Links) -> bool {
        // WAIT has no effect, and neither has a command that waits for its next attempt.
        let link = self.session.last_private_link.and_then(|key| links.table.peek(key));
        let may_have_effect = self.round.is_waiting() && self.round.ends_with_keys();
        let Some(link) = link.filter(|link| may_have_effect && link.pipeline.is_ready()) else {
            return !may_have_effect;
        };

        if link.pipeline.has_sent_all() && !self.drain.has_cancelled(link.key) {
            driver.shutdown_write(link.key);
            self.drain.cancelled_link = Some(link.key);
        }
        false
    }
}

impl RespProxy {
    /// Ends the clients after their commands in `scope`, because the node stops.
    pub(crate) fn drain<D: Driver>(&mut self, cx: &mut Context<'_, D>, scope: DrainScope) {
        let is_paused = cx.shard.pause.at(cx.now).is_some();
        let mut drained = Vec::new();

        for client in self.requesters.clients.iter_mut() {
            // The Redis server has dropped the commands that CLIENT PAUSE held, and would do so again.
            let is_held = is_paused && client.round.awaits_only_retries();
            if client.step_drain(cx.driver, &self.links, scope) || is_held {
                drained.push(client.key());
            }
        }

        drained.into_iter().for_each(|key| self.close(cx, key, CloseReason::Drained));
    }

    /// Ends all clients without waiting for their commands. Returns how many awaited a reply.
    pub(crate) fn abort_clients<D: Driver>(&mut self, cx: &mut Context<'_, D>) -> usize {
        let clients = &self.requesters.clients;
        let in_doubt = clients.iter().filter(|client| client.round.is_waiting()).count();
        let keys: Vec<ConnKey> = clients.iter().map(Keyed::key).collect();

        self.links.reset_pending(cx.driver);
        keys.into_iter().for_each(|key| self.close(cx, key, CloseReason::Drained));

        in_doubt
    }
}
