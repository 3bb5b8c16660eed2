//! Lock-free channels and configuration publishing between threads.
//!
//! All of it is checked with loom models and a thread sanitizer. It is a separate crate so that
//! those checks build nothing else.

pub mod channel;
pub mod publish;
