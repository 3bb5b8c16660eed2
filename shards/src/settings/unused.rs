//! Parameters that CONFIG accepts without an effect.

#![forbid(unsafe_code)]

/// A parameter that tunes Valkey's internals. Its value is stored for CONFIG GET and has no effect.
pub struct Unused {
    pub(super) name: &'static str,
    pub(super) default: u32,
    /// The maximum value; `None` for a `yes` or `no` parameter.
    pub(super) max: Option<u32>,
    /// Whether the value is a number of bytes, which may have a unit.
    pub(super) in_bytes: bool,
}

impl Unused {
    /// The parameter's name.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Formats a value for CONFIG GET.
    pub(super) fn show(&self, value: u32) -> Vec<u8> {
        match self.max {
            Some(_) => value.to_string().into(),
            None if value != 0 => "yes".into(),
            None => "no".into(),
        }
    }
}

const fn number(name: &'static str, default: u32, max: u32) -> Unused {
    Unused { name, default, max: Some(max), in_bytes: false }
}

const fn bytes(name: &'static str, default: u32) -> Unused {
    Unused { name, default, max: Some(u32::MAX), in_bytes: true }
}

const fn switch(name: &'static str, default: bool) -> Unused {
    Unused { name, default: default as u32, max: None, in_bytes: false }
}

/// All parameters without an effect, sorted by name.
pub const UNUSED: [Unused; 20] = [
    bytes("active-defrag-ignore-bytes", 100 << 20),
    number("active-expire-effort", 1, 10),
    switch("activedefrag", false),
    switch("activerehashing", true),
    bytes("auto-aof-rewrite-min-size", 64 << 20),
    number("auto-aof-rewrite-percentage", 100, i32::MAX as u32),
    switch("dynamic-hz", true),
    number("hz", 10, 500),
    switch("lazyfree-lazy-eviction", true),
    switch("lazyfree-lazy-expire", true),
    switch("lazyfree-lazy-server-del", true),
    switch("lazyfree-lazy-user-del", true),
    switch("lazyfree-lazy-user-flush", true),
    number("maxmemory-eviction-tenacity", 10, 100),
    number("min-io-threads-avoid-copy-reply", 7, i32::MAX as u32),
    number("min-string-size-avoid-copy-reply", 16_384, i32::MAX as u32),
    number("min-string-size-avoid-copy-reply-threaded", 65_536, i32::MAX as u32),
    switch("no-appendfsync-on-rewrite", false),
    number("prefetch-batch-max-size", 16, 128),
    switch("rdbcompression", true),
];

/// The index of the named parameter in [`UNUSED`].
pub(super) const fn place(name: &str) -> usize {
    let mut n = 0;
    while n < UNUSED.len() {
        let (a, b) = (UNUSED[n].name.as_bytes(), name.as_bytes());
        let mut at = 0;
        while at < a.len() && at < b.len() && a[at] == b[at] {
            at += 1;
        }
        if at == a.len() && at == b.len() {
            return n;
        }
        n += 1;
    }
    panic!("unknown parameter")
}
