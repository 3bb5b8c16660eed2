//! Commands that change the state of a client connection.

pub(super) mod client;
pub(super) mod client_filter;
pub(super) mod handshake;
pub(super) mod hello;
pub(super) mod pause;
pub(super) mod pubsub;
pub(super) mod tracking;
pub(super) mod transaction;
