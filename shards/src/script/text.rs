//! A script's source, its SHA-1 and its shebang line (`#!lua flags=no-writes`).
//!
//! The flags and the errors for an invalid shebang follow Valkey's (eval.c).

#![forbid(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::key_analysis::{Reach, is_brief};
use super::sha1::{Sha, digest};
use crate::command::{Args, CommandError};

/// The flags that a script declares in its shebang line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScriptFlags {
    /// Whether the script has a shebang. Scripts without one follow the older, laxer rules.
    pub declared: bool,
    /// `no-writes`: the script is read-only.
    pub no_writes: bool,
    /// `allow-oom`: the script may run while used memory exceeds `maxmemory`.
    pub allow_oom: bool,
    /// `no-cluster`: the script must not run in cluster mode.
    pub no_cluster: bool,
    /// `allow-cross-slot-keys`: in cluster mode, the script may access keys of several slots.
    pub allow_cross_slot: bool,
}

/// An immutable script, shared by all shards.
#[derive(Debug)]
pub struct Script {
    /// SHA-1 of the source.
    pub sha: Sha,
    /// The source as the client sent it.
    pub text: Box<[u8]>,
    /// Length of the shebang line, or 0.
    pub shebang: usize,
    /// Flags declared in the shebang.
    pub flags: ScriptFlags,
    /// The keys that the script can access.
    pub reach: Reach,
    /// Whether the script only uses its declared keys and ends soon, so that it need not yield.
    pub is_brief: bool,
    /// For a function: the code of its library. `text` is then the function's name.
    pub library: Option<Arc<Script>>,
    /// Whether the script mentions or has called CL.THROTTLE or INFO. These commands may need every
    /// shard, including shards that store no keys.
    pub(super) needs_other_shards: AtomicBool,
}

/// Whether `text` contains the name of CL.THROTTLE, in any case.
fn names_throttle(text: &[u8]) -> bool {
    memchr::memchr_iter(b'.', text).any(|dot| {
        let word = dot.checked_sub(2).and_then(|start| text.get(start..dot + 9));
        word.is_some_and(|word| word.eq_ignore_ascii_case(b"cl.throttle"))
    })
}

fn contains(text: &[u8], name: &[u8]) -> bool {
    text.windows(name.len()).any(|word| word.eq_ignore_ascii_case(name))
}

/// Whether Lua code contains the name of CL.THROTTLE, or a call of INFO, in any case.
pub(super) fn names_node_command(code: &[u8]) -> bool {
    let compact: Vec<u8> =
        code.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
    names_throttle(code) || contains(&compact, b"('info'") || contains(&compact, b"(\"info\"")
}

impl Script {
    /// Parses the shebang, and hashes and analyzes the source.
    ///
    /// # Errors
    /// Fails if the shebang line is invalid.
    pub fn read(text: &[u8]) -> Result<Self, CommandError> {
        let (shebang, flags) = read_shebang(text)?;
        let (reach, names_node) = (Reach::of(&text[shebang..]), names_node_command(text));
        Ok(Self {
            sha: digest(text),
            shebang,
            flags,
            reach,
            is_brief: reach == Reach::Keys && !names_node && is_brief(&text[shebang..]),
            text: text.into(),
            library: None,
            needs_other_shards: names_node.into(),
        })
    }

    /// Whether this invocation of the script may call CL.THROTTLE or INFO. Unless static analysis
    /// has found only literal command names, the name may also come from an argument.
    pub(crate) fn may_use_other_shards(&self, args: &Args<'_>) -> bool {
        self.library.as_deref().unwrap_or(self).needs_other_shards.load(Ordering::Relaxed)
            || self.reach == Reach::Anything && args.from(3).any(names_throttle)
    }

    /// Records that the script has called CL.THROTTLE through a computed name, so that later calls
    /// are routed to the shards that the command needs.
    pub(crate) fn require_other_shards(&self) {
        self.library.as_deref().unwrap_or(self).needs_other_shards.store(true, Ordering::Relaxed);
    }

    /// The Lua code after the shebang. The newline is kept, so that line numbers stay correct.
    pub fn code(&self) -> &[u8] {
        &self.text[self.shebang..]
    }
}

fn refused(text: &str, what: &str) -> CommandError {
    CommandError::Other(format!("ERR {text}{what}"))
}

fn read_shebang(text: &[u8]) -> Result<(usize, ScriptFlags), CommandError> {
    let mut flags = ScriptFlags::default();
    if !text.starts_with(b"#!") {
        return Ok((0, flags));
    }
    let end = text.iter().position(|byte| *byte == b'\n');
    let end = end.ok_or(CommandError::Text("ERR Invalid script shebang"))?;
    let line = String::from_utf8_lossy(&text[..end]).into_owned();
    let mut words = line.split_ascii_whitespace();
    match words.next() {
        Some("#!lua") => {}
        Some(word) => {
            let engine = word.strip_prefix("#!").unwrap_or(word);
            return Err(refused(&format!("Could not find scripting engine '{engine}'"), ""));
        }
        None => return Err(CommandError::Text("ERR Invalid engine in script shebang")),
    }
    flags.declared = true;
    for word in words {
        let Some(names) = word.strip_prefix("flags=") else {
            return Err(refused("Unknown lua shebang option: ", word));
        };
        for name in names.split(',').filter(|_| !names.is_empty()) {
            match name {
                "no-writes" => flags.no_writes = true,
                "allow-oom" => flags.allow_oom = true,
                "no-cluster" => flags.no_cluster = true,
                "allow-cross-slot-keys" => flags.allow_cross_slot = true,
                "allow-stale" => {} // accepted and ignored
                _ => return Err(refused("Unexpected flag in script shebang: ", name)),
            }
        }
    }
    Ok((end, flags))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_shebang_flags() {
        let read = |text: &str| Script::read(text.as_bytes()).map(|script| script.flags);
        let none = ScriptFlags::default();
        let declared = ScriptFlags { declared: true, ..none };
        assert_eq!(read("return 1"), Ok(none));
        assert_eq!(read("#!lua\nreturn 1"), Ok(declared));
        assert_eq!(
            read("#!lua flags=no-writes,allow-oom\nreturn 1"),
            Ok(ScriptFlags { no_writes: true, allow_oom: true, ..declared })
        );
        let refused = |text: &str| read(text).unwrap_err().text();
        assert_eq!(refused("#!lua"), "ERR Invalid script shebang");
        assert_eq!(refused("#!py\n"), "ERR Could not find scripting engine 'py'");
        assert_eq!(refused("#!lua x=1\n"), "ERR Unknown lua shebang option: x=1");
        assert_eq!(refused("#!lua flags=a\n"), "ERR Unexpected flag in script shebang: a");
        let script = Script::read(b"#!lua\nreturn 1").unwrap();
        assert_eq!(script.code(), b"\nreturn 1");
    }
}
