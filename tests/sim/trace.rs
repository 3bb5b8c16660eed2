//! The trace of a run: a hash of all events and, optionally, the last events as text.
//!
//! Runs are reproducible from their seed, so text is only recorded when a failed run is repeated.

use std::collections::VecDeque;
use std::fmt;

/// Maximum number of text lines retained.
const KEPT: usize = 500;

/// The record of a simulation run: a hash of its events, its step count and an optional text log.
pub struct Trace {
    hash: u64,
    pub steps: u64,
    lines: Option<VecDeque<String>>,
}

impl Trace {
    pub fn new(in_words: bool) -> Self {
        Self { hash: 0xcbf2_9ce4_8422_2325, steps: 0, lines: in_words.then(VecDeque::new) }
    }

    /// Adds numbers to the simulation's event hash, which shows whether two runs were identical.
    pub fn mix(&mut self, numbers: &[u64]) {
        for number in numbers {
            for byte in number.to_le_bytes() {
                // FNV-1a.
                self.hash = (self.hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
            }
        }
    }

    /// Adds received bytes to the simulation's event hash, which shows whether two runs were
    /// identical.
    pub fn mix_bytes(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.hash = (self.hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        }
    }

    /// Appends a line to the text log, if that is enabled.
    pub fn notify(&mut self, line: fmt::Arguments<'_>) {
        if let Some(lines) = &mut self.lines {
            if lines.len() == KEPT {
                lines.pop_front();
            }
            lines.push_back(format!("{:6} {line}", self.steps));
        }
    }

    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the retained text log.
    pub fn last_lines(&self) -> String {
        let lines = self.lines.iter().flatten().cloned();
        lines.collect::<Vec<_>>().join("\n")
    }
}

/// Escapes and truncates a request or reply for the trace.
pub fn displayed(bytes: &[u8]) -> String {
    let short = &bytes[..bytes.len().min(60)];
    let text: String =
        short.iter().flat_map(|b| std::ascii::escape_default(*b)).map(char::from).collect();
    if bytes.len() > 60 { format!("{text}... ({} bytes)", bytes.len()) } else { text }
}
