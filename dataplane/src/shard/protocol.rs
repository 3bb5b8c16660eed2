//! The interface between the event loop and a protocol.

#![forbid(unsafe_code)]

use std::io;

use driver::Listener;
use driver::{Driver, Event, Socket, Wait};
use shards::ids::{ClientId, ShardId};
use shards::reply_queue::EncodedReply;
use shards::time::Now;

use super::Context;
use super::message::AcceptedConn;

/// A protocol server, such as the Redis server or the HTTP proxy, that a shard's event loop drives.
/// It is dispatched statically, never as `dyn`.
pub(crate) trait Protocol<D: Driver> {
    /// The messages between this protocol's instances on different shards.
    type Message;

    /// Admits a new client and assigns its ID, or rejects it. Runs on the accepting shard, which
    /// may not be the serving one.
    fn admit(
        &mut self,
        cx: &mut Context<'_, D>,
        socket: Socket,
        listener: Listener,
        draining: bool,
    ) -> Option<(Socket, ClientId)>;

    /// Starts serving an admitted client on this shard.
    fn adopt(&mut self, cx: &mut Context<'_, D>, conn: AcceptedConn);

    /// Handles an event of one of the protocol's connections, which may already be closed.
    ///
    /// # Errors
    /// When the driver fails as a whole.
    fn event(&mut self, cx: &mut Context<'_, D>, event: Event) -> io::Result<()>;

    /// Handles a message from this protocol's instance on another shard.
    fn message(&mut self, cx: &mut Context<'_, D>, from: ShardId, message: Self::Message);

    /// Does the event loop iteration's work after all events have been delivered: executes
    /// requests, fires timers, and sends once per connection.
    ///
    /// # Errors
    /// When the driver fails as a whole.
    fn work(&mut self, cx: &mut Context<'_, D>) -> io::Result<()>;

    /// Returns how long the shard's event loop may sleep before this protocol has work to do.
    fn wait(&self, now: Now) -> Wait;

    /// Closes idle clients, because the node is shutting down.
    fn drain(&mut self, cx: &mut Context<'_, D>);
}

/// The reply to a command that another shard executed.
pub(crate) enum RemoteReply<'a> {
    /// A reply that arrived together with the other replies to its batch of commands.
    Ready(EncodedReply<'a>),
    /// A placeholder for a reply that was not ready when the other shard answered the batch of
    /// commands. The reply arrives separately as `Late`.
    Deferred,
    /// A reply that was not ready when the other shard answered the batch of commands, and was sent
    /// separately. It may overtake its `Deferred` placeholder.
    Late(EncodedReply<'a>),
}
