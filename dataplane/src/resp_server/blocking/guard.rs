//! Lets the home of a blocked command see at once that its client on another shard has stopped waiting.
//!
//! The message that ends a wait can be overtaken by a later push, since a home reads the operation
//! log before its messages. So the home also gives the client's shard a guard, and pops nothing for a
//! client whose guard was dropped. The message still follows, and removes the waiter.

#![forbid(unsafe_code)]

use std::sync::{Arc, Weak};

/// Held by a connection while it wants the reply of a command that is blocked on another shard.
#[derive(Debug, Default)]
pub struct WaitGuard(Arc<()>);

impl WaitGuard {
    pub(super) fn observer(&self) -> GuardObserver {
        GuardObserver(Arc::downgrade(&self.0))
    }
}

/// The home's view of a [`WaitGuard`].
pub(super) struct GuardObserver(Weak<()>);

impl GuardObserver {
    pub(super) fn is_dropped(&self) -> bool {
        self.0.strong_count() == 0
    }
}
