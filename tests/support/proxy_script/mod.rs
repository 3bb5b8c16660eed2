//! Conversations through the proxy: one text format, and one player of it.
//!
//! Owns what a conversation is and what holds in each; the bytes go over whatever
//! [`play::Transport`] is given: sockets of a running node, or the simulated network. The format is
//! told in `format`.

pub mod format;
pub mod manifests;
pub mod matching;
pub mod messages;
pub mod play;
pub mod server;
pub mod sockets;
pub mod text;

pub use format::{Case, File, parse};
pub use play::{Delivery, play};
