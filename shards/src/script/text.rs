//! A script's text: its name, and what its first line says (`#!lua flags=no-writes`).
//!
//! Owns the flags and the words in which a wrong first line is refused, both Valkey's (eval.c).

#![forbid(unsafe_code)]

use std::sync::Arc;

use super::reach::Reach;
use super::sha1::{Sha, digest};
use crate::command::CommandError;

/// What a script says of itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScriptFlags {
    /// Whether it says anything: scripts without a first line of that kind have older rules.
    pub declared: bool,
    /// It writes nothing.
    pub no_writes: bool,
    /// It may run where there is no memory.
    pub allow_oom: bool,
    /// It does not run on a cluster.
    pub no_cluster: bool,
    /// On a cluster it may touch keys of several slots.
    pub allow_cross_slot: bool,
}

/// A script as all shards know it.
#[derive(Debug)]
pub struct Script {
    /// Its name.
    pub sha: Sha,
    /// What the client has sent.
    pub text: Box<[u8]>,
    /// Bytes of the first line that are not Lua.
    pub shebang: usize,
    /// What it says of itself.
    pub flags: ScriptFlags,
    /// Which keys it can touch.
    pub reach: Reach,
    /// For a function: the code of its library. `text` is then the function's name.
    pub library: Option<Arc<Script>>,
}

impl Script {
    /// Reads a text.
    ///
    /// # Errors
    /// When its first line begins with `#!` and is none that is known.
    pub fn read(text: &[u8]) -> Result<Self, CommandError> {
        let (shebang, flags) = read_shebang(text)?;
        Ok(Self {
            sha: digest(text),
            shebang,
            flags,
            reach: Reach::of(&text[shebang..]),
            text: text.into(),
            library: None,
        })
    }

    /// The Lua in it. The end of the first line stays, so that lines keep their numbers.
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
                "allow-stale" => {} // no node is a replica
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
    fn first_lines() {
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
