//! An allocator that reports to [`base::audit`], for builds with debug assertions.
//!
//! Unsafe because it implements `GlobalAlloc`.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::backtrace::Backtrace;
use std::fs::File;
use std::io::Write;

use base::audit;

use crate::allocator::Allocator;

/// Names the file to which the audit appends its findings. Without it, the audit is off.
const FILE_VARIABLE: &str = "CORELANE_TEST_AUDIT";

/// The [`Allocator`], with the audit.
#[derive(Debug)]
pub struct AuditedAllocator;

/// Turns the audit on if the environment asks for it. The file then exists, even without a finding.
pub fn enable_if_requested() {
    if open_file().is_some() {
        audit::enable(report);
    }
}

fn open_file() -> Option<File> {
    File::options().create(true).append(true).open(std::env::var_os(FILE_VARIABLE)?).ok()
}

fn report(bytes: usize) {
    let Some(mut file) = open_file() else { return };

    let stack = Backtrace::force_capture();
    let finding = format!("{} KiB were allocated without asking:\n{stack}\n", bytes >> 10);
    let _ = file.write_all(finding.as_bytes());
}

// SAFETY: each call goes to the other allocator unchanged. The audit allocates only to report, and
// is off meanwhile.
unsafe impl GlobalAlloc for AuditedAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        audit::allocated(layout.size());
        // SAFETY: as our caller promised.
        unsafe { Allocator.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        audit::allocated(layout.size());
        // SAFETY: as our caller promised.
        unsafe { Allocator.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        audit::freed(layout.size());
        // SAFETY: as our caller promised.
        unsafe { Allocator.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        audit::resized(layout.size(), size);
        // SAFETY: as our caller promised.
        unsafe { Allocator.realloc(pointer, layout, size) }
    }
}
