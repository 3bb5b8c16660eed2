//! `rename-command`: gives commands other names for clients and scripts, or disables them.

#![forbid(unsafe_code)]

use std::sync::OnceLock;

use super::lookup::builtin;
use super::spec::CommandSpec;

/// The renames of this process. Like the table of commands, they never change once shards run.
static RENAMES: OnceLock<Renames> = OnceLock::new();

/// Why a command cannot be renamed, in the words of Redis.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RenameError {
    /// The old name is not in use.
    #[error("No such command in rename-command")]
    Unknown,
    /// The new name is in use.
    #[error("Target command name already exists")]
    Taken,
}

/// The commands that do not have their own names.
#[derive(Clone, Debug, Default)]
pub struct Renames(Vec<(&'static CommandSpec, Option<Box<[u8]>>)>);

impl Renames {
    /// Renames the command that is called `old` at present. An empty name disables it.
    ///
    /// # Errors
    /// If there is no such command, or the new name is in use.
    pub fn add(&mut self, old: &[u8], new: &[u8]) -> Result<(), RenameError> {
        let spec = self.find(old).ok_or(RenameError::Unknown)?;
        if self.find(new).is_some_and(|other| other.name != spec.name) {
            return Err(RenameError::Taken);
        }
        self.0.retain(|(other, _)| other.name != spec.name);
        self.0.push((spec, (!new.is_empty()).then(|| new.into())));
        Ok(())
    }

    /// The name by which the node can call `command` itself. A disabled one gets the name `secret`.
    pub fn internal_name(&mut self, command: &str, secret: &[u8]) -> Vec<u8> {
        match self.0.iter_mut().find(|(spec, _)| spec.name == command) {
            Some((_, name)) => name.get_or_insert_with(|| secret.into()).to_vec(),
            None => command.into(),
        }
    }

    /// Applies the renames to all shards of this process. Only the first call has an effect.
    pub fn install(self) {
        if !self.0.is_empty() {
            RENAMES.get_or_init(|| self);
        }
    }

    #[cold]
    fn find(&self, name: &[u8]) -> Option<&'static CommandSpec> {
        let has_name =
            |new: &Option<Box<[u8]>>| new.as_ref().is_some_and(|it| it.eq_ignore_ascii_case(name));
        match self.0.iter().find(|(_, new)| has_name(new)) {
            Some((spec, _)) => Some(spec),
            None => builtin(name).filter(|spec| self.0.iter().all(|(it, _)| it.name != spec.name)),
        }
    }
}

/// Finds a top-level command by the name that clients use, ignoring case.
#[inline]
pub fn lookup(name: &[u8]) -> Option<&'static CommandSpec> {
    match RENAMES.get() {
        None => builtin(name),
        Some(renames) => renames.find(name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renames_apply_in_their_order() {
        let mut renames = Renames::default();
        for (old, new) in [("FLUSHALL", ""), ("get", "tmp"), ("SET", "GET"), ("tmp", "Read")] {
            assert_eq!(renames.add(old.as_bytes(), new.as_bytes()), Ok(()));
        }
        assert_eq!(renames.add(b"flushall", b"x"), Err(RenameError::Unknown));
        assert_eq!(renames.add(b"del", b"READ"), Err(RenameError::Taken));
        let found = ["flushall", "", "read", "get", "set", "tmp", "del"]
            .map(|name| renames.find(name.as_bytes()).map(|spec| spec.name));
        assert_eq!(found, [None, None, Some("get"), Some("set"), None, None, Some("del")]);
        assert_eq!(renames.internal_name("flushall", b"secret"), b"secret");
        assert_eq!(renames.find(b"secret").map(|spec| spec.name), Some("flushall"));
    }
}
