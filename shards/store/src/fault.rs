//! Fault injection, with which `tests/mutants` checks that the simulator finds bugs.
//!
//! Faults exist only in a build with `--cfg corelane_faults`, where `CORELANE_FAULT` names the
//! active one. In every other build [`is_active`] is `false` at compile time.

#![forbid(unsafe_code)]

/// Whether the named fault is injected. Always `false` in a build without `corelane_faults`.
#[cfg(not(corelane_faults))]
#[inline(always)]
pub const fn is_active(_: &str) -> bool {
    false
}

/// Whether `CORELANE_FAULT` names this fault.
#[cfg(corelane_faults)]
pub fn is_active(name: &str) -> bool {
    static ACTIVE: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    ACTIVE.get_or_init(|| std::env::var("CORELANE_FAULT").unwrap_or_default()) == name
}
