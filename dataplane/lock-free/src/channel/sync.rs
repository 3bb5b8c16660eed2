//! Synchronization primitives from `std`, or from loom when its models are built.
//!
//! Loom's types work only inside a model. So a `--cfg loom` build omits the tests on real threads,
//! and non-test code uses `std` even there.

#![forbid(unsafe_code)]

#[cfg(all(test, loom))]
use loom::sync;
#[cfg(not(all(test, loom)))]
use std::sync;

pub(crate) use sync::Arc;
pub(crate) use sync::atomic::{AtomicBool, AtomicPtr, AtomicU64, AtomicUsize, Ordering, fence};
