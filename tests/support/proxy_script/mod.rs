//! Scripted proxy tests, in which the test plays both client and backend: a text format and its
//! player.
//!
//! The player runs over any [`play::Transport`]: the sockets of a running node, or the simulated
//! network. The module `format` describes the syntax.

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
