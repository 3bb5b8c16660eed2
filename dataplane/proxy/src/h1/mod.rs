//! HTTP/1.1 connections to clients and to backends.

pub(super) mod backend;
mod backend_close;
mod backend_input;
pub(super) mod client;
mod client_close;
mod client_input;
mod client_output;
mod fastcgi;
mod half_close;
mod splice;
mod tunnel;

use driver::ConnKey;
use driver::conn::Table;

/// All HTTP/1 connections of a shard.
#[derive(Debug, Default)]
pub(super) struct Connections {
    pub(super) clients: Table<client::ClientConn>,
    pub(super) backends: Table<backend::BackendConn>,
    /// Clients whose buffered input is to be parsed again.
    pub(super) resumed: Vec<ConnKey>,
}
