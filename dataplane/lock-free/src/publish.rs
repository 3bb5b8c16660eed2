//! Publishes generations of an immutable value to all shards.
//!
//! Nothing blocks, and values are never dropped on a subscriber's thread. Publishers, on the
//! control plane, drop them.
//!
//! ```text
//!              update                  an epoch passes                no users, collect
//!   current ------------> unlinked --------------------> retired ---------------------> freed
//!                        (deferred)   (on any pinning thread)     (in a list: `retired`)
//! ```
//!
//! A subscriber loads one pointer per turn. Only if the generation has changed does it pin an epoch
//! (crossbeam-epoch), just long enough to increment the new generation's reference count. Once the
//! epoch has passed, every thread that found the old node has counted itself, so the count alone
//! decides when it can be freed. Crossbeam runs deferred work on any pinning thread, including
//! shards, so that work only pushes the node onto a list that publishers drain.
//!
//! The collector is private: foreign pins cannot delay it, and the last publisher runs its
//! remaining work. Each pin registers again, since a subscriber can move between threads and a
//! registration cannot. So a refresh with a new generation allocates about 4 KiB.

mod current;
mod retired;

use std::error::Error;
use std::fmt;

use crate::channel::sync::Arc;
use current::{Current, Guard};

/// Maximum number of live versions of a published value: the current one, and old ones that shards
/// still hold. Shards refresh every event loop iteration, so more than two indicate a stuck shard.
/// Eight leave time to notice that before updates fail.
pub const GENERATIONS: usize = 8;

/// The sequence number of a published value, starting at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Generation(pub u64);

/// The error of [`Publisher::update`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateError<E> {
    /// The limit of [`GENERATIONS`] unfreed versions of the value is reached, because a stuck shard
    /// still holds old ones or, briefly, because of concurrent publishers.
    TooManyLive,
    /// The `change` closure failed.
    Change(E),
}

/// Publishes new versions of a value to subscribers, RCU-style, and frees old ones. Clones are
/// equivalent.
///
/// Publishers should outlive their subscribers. When the last one drops, versions that subscribers
/// still hold are leaked, since they would otherwise be freed on a shard thread.
pub struct Publisher<T: Send + Sync + 'static>(Arc<Root<T>>);

/// A shard's handle on a published value. It holds one version of the value until it is refreshed.
pub struct Subscriber<T: Send + Sync + 'static> {
    guard: Guard<T>,
    current: Arc<Current<T>>,
}

/// Creates a publisher with `first` as the first version of its value.
#[must_use]
pub fn publication<T: Send + Sync + 'static>(first: T) -> Publisher<T> {
    Publisher(Arc::new(Root(Arc::new(Current::new(first)))))
}

impl<T: Send + Sync + 'static> Publisher<T> {
    /// Creates a subscriber that holds the current version of the value.
    #[must_use]
    pub fn subscribe(&self) -> Subscriber<T> {
        let current = Arc::clone(self.current());
        Subscriber { guard: current.acquire(), current }
    }

    /// Publishes the result of applying `change` to the current value. If another publisher wins
    /// the race, `change` is called again on the newer value.
    ///
    /// # Errors
    /// [`UpdateError::TooManyLive`] if too many generations are live, or the error of `change`.
    /// Nothing is published in either case.
    pub fn update<E>(
        &self,
        mut change: impl FnMut(&T) -> Result<T, E>,
    ) -> Result<Generation, UpdateError<E>> {
        let place = self.current();
        place.collect();
        let room = place.reserve().ok_or(UpdateError::TooManyLive)?;
        loop {
            let old = place.acquire();
            let value = change(&old.value).map_err(UpdateError::Change)?;
            let generation = Generation(old.generation.0 + 1);
            if place.replace(&old, value, generation) {
                room.take();
                return Ok(generation);
            }
        }
    }

    /// Frees the versions of the value that are neither current nor held by a subscriber. `update`
    /// also does this first.
    pub fn collect(&self) {
        self.current().collect();
    }

    /// Number of versions of the value that are not freed yet, including those that an `update` is
    /// about to publish.
    #[must_use]
    pub fn live(&self) -> usize {
        self.current().live()
    }

    fn current(&self) -> &Arc<Current<T>> {
        &self.0.0
    }
}

impl<T: Send + Sync + 'static> Clone for Publisher<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T: Send + Sync + 'static> Subscriber<T> {
    /// The version of the published value that this subscriber holds.
    #[must_use]
    pub fn get(&self) -> &T {
        &self.guard.value
    }

    /// The sequence number of the published value that this subscriber holds.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.guard.generation
    }

    /// Switches to the latest published value, and returns whether it is a new one. Costs one
    /// atomic load if not.
    #[inline]
    pub fn refresh(&mut self) -> bool {
        if self.current.is_current(&self.guard) {
            return false;
        }

        self.acquire_latest();
        true
    }

    #[cold]
    #[inline(never)]
    fn acquire_latest(&mut self) {
        self.guard = self.current.acquire();
    }
}

/// The state shared by all publishers, dropped with the last one.
struct Root<T: Send + Sync + 'static>(Arc<Current<T>>);

impl<T: Send + Sync + 'static> Drop for Root<T> {
    fn drop(&mut self) {
        match Arc::get_mut(&mut self.0) {
            Some(place) => place.clear(),
            None => self.0.collect(),
        }
    }
}

impl<E: fmt::Display> fmt::Display for UpdateError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooManyLive => write!(
                f,
                "at most {GENERATIONS} generations may exist, and shards still hold the old ones"
            ),
            Self::Change(error) => error.fmt(f),
        }
    }
}

impl<E: Error> Error for UpdateError<E> {}

#[cfg(test)]
#[cfg(all(loom, crossbeam_loom))]
mod models;

#[cfg(test)]
#[cfg(not(loom))]
mod tests;
