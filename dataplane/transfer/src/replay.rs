//! Applies the commands of a replication stream to the target of `import --follow`, in their order.

use base::ids::SlotId;
use base::slot::slot_of;
use redis::Value;
use shards::command::{OwnedArgs, lookup, resolve};

use super::destination::{Destination, Unit};
use super::expiry_hold::ExpiryHold;
use super::flush_guard::{FlushGuard, is_flush};
use super::psync::PsyncError;
use crate::restore::rewrite::client_commands;
use crate::restore::words::{Words, is, is_any, number};

/// The slots of a command's keys.
fn slots(command: &Words) -> Vec<SlotId> {
    let owned = OwnedArgs::of(&command.iter().map(Vec::as_slice).collect::<Vec<_>>());
    let args = owned.as_args();
    let spec = lookup(&command[0]).map(|spec| resolve(spec, &args));
    let spec = spec.filter(|spec| spec.takes(command.len()));
    spec.into_iter().flat_map(|spec| spec.keys.of(&args)).map(|n| slot_of(&command[n])).collect()
}

/// Batches the source's commands for the destination.
pub(super) struct Replay<'a> {
    pub(super) destination: &'a mut Destination,
    hold: &'a mut ExpiryHold,
    guard: FlushGuard,
    /// The database that the replication stream has selected.
    db: u32,
    units: Vec<Unit>,
    /// Indexes of the queued commands or transactions that change an expiry time. Their keys exist
    /// on the source, so a reply of 0 reveals a key that is missing on the destination.
    expiry_changes: Vec<usize>,
    /// Number of expiry changes whose key was missing on the destination.
    pub(super) missing_keys: u64,
}

impl<'a> Replay<'a> {
    /// Creates a replay of a stream that starts in database `db`.
    pub(super) fn new(
        destination: &'a mut Destination,
        hold: &'a mut ExpiryHold,
        guard: FlushGuard,
        db: u32,
    ) -> Self {
        destination.needs_order = true;
        Self {
            destination,
            hold,
            guard,
            db,
            units: Vec::new(),
            expiry_changes: Vec::new(),
            missing_keys: 0,
        }
    }

    /// Queues one command or transaction. For a cluster, a transaction that spans several slots is
    /// split into single commands.
    pub(super) fn add(&mut self, commands: Vec<Words>) -> Result<(), String> {
        let mut commands: Vec<Words> = commands.into_iter().flat_map(client_commands).collect();
        if let Some(flush) = commands.iter().find(|command| is_flush(command)) {
            self.check_flush(flush)?;
        }
        commands.iter_mut().for_each(|command| self.hold.apply(command));
        while commands.first().is_some_and(|command| is(command, "SELECT")) {
            self.select(&commands.remove(0))?;
        }
        let is_cluster = self.destination.is_cluster();
        let slot_lists: Vec<Vec<SlotId>> = commands
            .iter()
            .map(|command| if is_cluster { slots(command) } else { Vec::new() })
            .collect();
        let first = slot_lists.iter().flatten().next().copied();
        let has_one_slot = slot_lists
            .iter()
            .all(|slots| !slots.is_empty() && slots.iter().all(|slot| Some(*slot) == first));
        if commands.len() > 1 && (has_one_slot || !is_cluster) {
            let last_select = commands.iter().rfind(|command| is(command, "SELECT")).cloned();
            self.push(first, commands);
            let Some(select) = last_select else { return Ok(()) };
            // The transaction changes the connection's database, which the destination must know.
            self.select(&select)?;
            return self.destination.select(self.db);
        }
        for (command, slots) in commands.into_iter().zip(slot_lists) {
            let step = if is_any(&command[0], &["MSET", "MSETNX"]) { 2 } else { 1 };
            if is(&command, "SELECT") {
                self.select(&command)?;
            } else if slots.len() > 1 && is_any(&command[0], &["MSET", "MSETNX", "DEL", "UNLINK"]) {
                for (args, slot) in command[1..].chunks(step).zip(slots) {
                    self.push(Some(slot), vec![[&command[..1], args].concat()]);
                }
            } else {
                self.push(slots.first().copied(), vec![command]);
            }
        }
        Ok(())
    }

    /// Applies the earlier writes, and fails if `command` could delete what this import has not copied.
    fn check_flush(&mut self, command: &Words) -> Result<(), String> {
        self.flush()?;

        self.guard.check(command).map_err(|refusal| {
            format!(
                "the source has run {}, which is not replayed, because {refusal}. The target keeps its \
                 keys, and lacks all later writes",
                String::from_utf8_lossy(&command.join(&b' ')).to_uppercase()
            )
        })
    }

    fn push(&mut self, slot: Option<SlotId>, commands: Vec<Words>) {
        if matches!(&commands[..], [only] if is_any(&only[0], &["PEXPIREAT", "PERSIST"])) {
            self.expiry_changes.push(self.units.len());
        }
        // One server gets all units in one pipeline, and any one primary can publish.
        let is_anywhere = !self.destination.is_cluster() || is(&commands[0], "PUBLISH");
        self.units.push(Unit::atomic(slot.or(is_anywhere.then_some(SlotId::FIRST)), commands));
    }

    fn select(&mut self, command: &Words) -> Result<(), String> {
        self.flush()?;
        let db = command.get(1).and_then(|db| number(db)?.try_into().ok());
        self.db = db.ok_or_else(|| PsyncError::Protocol.to_string())?;
        Ok(())
    }

    /// Sends the queued commands and checks their replies.
    pub(super) fn flush(&mut self) -> Result<(), String> {
        if self.units.is_empty() {
            return Ok(());
        }
        self.destination.select(self.db)?;
        let replies = self.destination.run(&std::mem::take(&mut self.units));
        let replies = replies
            .map_err(|error| format!("a command of the source cannot be applied: {error}"))?;
        self.missing_keys +=
            self.expiry_changes.drain(..).filter(|n| replies[*n] == Value::Int(0)).count() as u64;
        Ok(())
    }
}
