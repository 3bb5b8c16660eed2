//! Handles connections that the server shuts down gracefully, as with HTTP/2's GOAWAY.
//!
//! The requests that the server has not processed are sent again, and keep their due time.

use driver::Driver;
use shards::time::Nanos;

use super::Engine;
use super::link::Waiting;
use crate::clients::Client;

impl<D: Driver, C: Client> Engine<'_, D, C> {
    /// Removes the unprocessed requests from a draining connection, and replaces the connection
    /// once it is idle.
    pub(super) fn drain(&mut self, index: usize, now: Nanos) {
        let link = &mut self.links[index];
        for waiting in std::mem::take(&mut link.waiting) {
            if C::is_unprocessed(&link.reader, waiting.in_flight) {
                self.retries.push_back(waiting);
            } else {
                link.waiting.push_back(waiting);
            }
        }
        if link.waiting.is_empty() {
            self.reconnect(index, now);
        }
    }

    /// Resends unprocessed requests while connections have capacity.
    pub(super) fn send_retries(&mut self, now: Nanos) -> Result<(), String> {
        while let Some(&Waiting { in_flight, due, .. }) = self.retries.front()
            && let Some(index) = self.next_ready()
        {
            self.retries.pop_front();
            // `write` counts the request once more.
            self.outstanding -= 1;
            self.record.counts.sent -= 1;
            self.client.repeat(in_flight);
            self.write(index, Some(due), now)?;
            self.flush(index);
            self.mark_ready(index, now);
        }
        Ok(())
    }
}
