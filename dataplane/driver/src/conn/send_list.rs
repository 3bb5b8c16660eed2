//! The connections that have output to flush at the end of an event loop iteration.

#![forbid(unsafe_code)]

use crate::driver::{ConnKey, Driver};

/// Connections with pending output, each listed once by
/// [`SendState::enlist`](super::SendState::enlist).
#[derive(Debug, Default)]
pub struct SendList(Vec<ConnKey>);

impl SendList {
    #[inline]
    pub(super) fn push(&mut self, key: ConnKey) {
        self.0.push(key);
    }

    /// Number of listed connections.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether no connection is listed.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes the list of connections with pending output, and tells the driver how many sends to
    /// expect.
    #[inline]
    pub fn begin_flush<D: Driver>(&mut self, driver: &mut D) -> Vec<ConnKey> {
        driver.hint_sends(self.0.len());
        std::mem::take(&mut self.0)
    }

    /// Ends a partial flush. `kept` is the rest of the vector from [`Self::begin_flush`], whose
    /// connections must still be marked as listed.
    pub fn put_back(&mut self, mut kept: Vec<ConnKey>) {
        kept.append(&mut self.0);
        self.0 = kept;
    }

    /// Gives back the emptied vector that [`Self::begin_flush`] returned, so that its allocation is
    /// reused.
    #[inline]
    pub fn end_flush(&mut self, served: Vec<ConnKey>) {
        debug_assert!(served.is_empty(), "they have been drained");
        if self.0.is_empty() {
            self.0 = served;
        }
    }
}
