//! `corelane cluster verify`: requests one range of slots after the other, and sums up the results.

use std::time::Duration;

use base::ids::SLOTS;
use clap::Args;
use controlplane::api::{CallError, Client};
use controlplane::cluster::verify::{CopyId, CopyReport, CopyRole, VerifiedRange, VerifyRequest};
use controlplane::table::table;
use serde::Serialize;

use super::error::CommandError;
use super::{Format, Server, show};

/// The number of keys that one request should compare, which takes a few seconds.
const RANGE_KEYS: u64 = 250_000;
const FIRST_RANGE_SLOTS: u16 = 64;
const MAX_RANGE_SLOTS: u16 = 2_048;
/// Attempts for a range with an error or a difference. A failover or a resync can cause either.
const ATTEMPTS: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_millis(700);
const SLOTS_CHANGED: &str =
    "its slots have changed meanwhile; repeat this when `corelane status` shows no move or resync";

/// Flags of `corelane cluster verify`.
#[derive(Debug, Args)]
pub(super) struct VerifyOptions {
    /// Output format.
    #[arg(short = 'o', long = "output", value_name = "FORMAT", value_enum, default_value_t = Format::Table)]
    output: Format,
    /// Short for `-o json`.
    #[arg(long, conflicts_with = "output")]
    json: bool,
    /// Also compare values over 1 MiB that keep changing. A shard pauses while it copies one.
    #[arg(long)]
    copy_large_values: bool,
    #[command(flatten)]
    server: Server,
}

/// Why the copies are not known to be equal.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Mismatch {
    #[error("the copies differ")]
    Differs,
    #[error("only {compared} of {SLOTS} slots were compared: {reason}")]
    Aborted { compared: u16, reason: String },
    #[error("{0} was not compared completely")]
    Incomplete(CopyId),
    #[error("the cache lacks {0} of its configured copies")]
    MissingCopies(usize),
    #[error("the cache has only one copy of each key, so nothing was compared")]
    SingleCopy,
    #[error(
        "slots with a large value that keeps changing were not compared: {}; --copy-large-values \
         compares them, but pauses their shards",
        runs(.0)
    )]
    ChangingSlots(Vec<u16>),
}

/// The results of all ranges so far.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Verification {
    /// Whether all slots of all copies were compared, and none differs.
    equal: bool,
    /// The slots before this number were compared.
    compared_slots: u16,
    copies: Vec<CopyReport>,
    /// The most copies that any range has lacked.
    missing_copies: usize,
    /// The slots that were left out, because a large value in them keeps changing.
    changing_slots: Vec<u16>,
    /// Why the later slots were not compared.
    error: Option<String>,
}

impl Verification {
    fn add(&mut self, range: VerifiedRange) {
        self.compared_slots = range.last_slot + 1;
        self.missing_copies = self.missing_copies.max(range.missing_copies);
        self.changing_slots.extend(range.is_changing.then_some(range.last_slot));

        for copy in range.copies {
            let Some(total) = self.copies.iter_mut().find(|total| total.id == copy.id) else {
                self.copies.push(copy);
                continue;
            };

            total.role = copy.role;
            total.held_slots = copy.held_slots;
            total.compared_slots += copy.compared_slots;
            total.keys += copy.keys;
            total.differing_slots.extend(copy.differing_slots);
            total.error = total.error.take().or(copy.error);
        }
    }

    /// Fails the copies that have begun or ceased to hold slots between the first range and the last.
    fn finish(&mut self) {
        for copy in self.copies.iter_mut().filter(|it| it.compared_slots != it.held_slots) {
            let reason = match self.error.is_none() && self.changing_slots.is_empty() {
                true => SLOTS_CHANGED.to_owned(),
                false => format!("only {} of its {} slots", copy.compared_slots, copy.held_slots),
            };
            copy.error.get_or_insert(reason);
        }
        self.equal = self.verdict().is_ok();
    }

    fn failed_copies(&self) -> impl Iterator<Item = CopyId> {
        self.copies.iter().filter(|copy| copy.error.is_some()).map(|copy| copy.id.clone())
    }

    pub(super) fn verdict(&self) -> Result<(), Mismatch> {
        if let Some(reason) = self.error.clone() {
            return Err(Mismatch::Aborted { compared: self.compared_slots, reason });
        }
        if self.copies.iter().any(|copy| !copy.differing_slots.is_empty()) {
            return Err(Mismatch::Differs);
        }
        if self.missing_copies > 0 {
            return Err(Mismatch::MissingCopies(self.missing_copies));
        }
        if !self.changing_slots.is_empty() {
            return Err(Mismatch::ChangingSlots(self.changing_slots.clone()));
        }
        if let Some(copy) = self.failed_copies().next() {
            return Err(Mismatch::Incomplete(copy));
        }
        if self.copies.iter().all(|copy| copy.role == CopyRole::Primary) {
            return Err(Mismatch::SingleCopy);
        }
        Ok(())
    }

    pub(super) fn format(&self, options: &VerifyOptions) -> Result<String, CommandError> {
        let format = if options.json { Format::Json } else { options.output };
        show::formatted(self, format, Self::summary)
    }

    fn summary(&self) -> String {
        let head = ["COPY", "ROLE", "KEYS", "RESULT"].map(String::from).to_vec();
        let rows = std::iter::once(head).chain(self.copies.iter().map(row));
        let table = table(&rows.collect::<Vec<_>>());

        match self.equal {
            true => table + &format!("all copies are equal in all {SLOTS} slots\n"),
            false => table,
        }
    }
}

fn row(copy: &CopyReport) -> Vec<String> {
    let role = match copy.role {
        CopyRole::Primary => "primary",
        CopyRole::Replica => "replica",
        CopyRole::Standby => "standby",
    };

    let mut results = Vec::new();
    match &copy.differing_slots[..] {
        [] => {}
        [slot] => results.push(format!("differs in slot {slot}")),
        slots => results.push(format!("differs in {} slots: {}", slots.len(), runs(slots))),
    }
    results.extend(copy.error.iter().map(|error| format!("not compared: {error}")));
    if results.is_empty() {
        results.push(if copy.role == CopyRole::Primary { "reference" } else { "equal" }.into());
    }

    vec![copy.id.to_string(), role.into(), copy.keys.to_string(), results.join("; ")]
}

/// Lists ascending slots, as in `3, 7-9`.
fn runs(slots: &[u16]) -> String {
    let runs = slots.chunk_by(|slot, next| slot + 1 == *next).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    runs.collect::<Vec<_>>().join(", ")
}

/// The number of slots that should hold [`RANGE_KEYS`], given the `keys` of the last `slots`.
fn next_range_slots(slots: u16, keys: u64) -> u16 {
    let wanted = u64::from(slots) * RANGE_KEYS / keys.max(1);
    wanted.clamp(1, MAX_RANGE_SLOTS.into()) as u16
}

/// Compares the first slots of `request`. Repeats that with fewer slots after an error, and once
/// after a difference.
fn compare_range(client: &Client, mut request: VerifyRequest) -> Result<VerifiedRange, CallError> {
    let mut has_differed = false;

    for _ in 1..ATTEMPTS {
        match client.post::<VerifiedRange>("/api/v1/cluster/verify", &request) {
            Ok(range)
                if !range.is_changing && range.copies.iter().all(|copy| copy.error.is_none()) =>
            {
                let differs = range.copies.iter().any(|copy| !copy.differing_slots.is_empty());
                if !differs || has_differed {
                    return Ok(range);
                }
                has_differed = true;
            }
            Ok(_) | Err(CallError::Refused(_)) => {
                request.last_slot =
                    request.first_slot + (request.last_slot - request.first_slot) / 8;
                std::thread::sleep(RETRY_DELAY);
            }
            Err(error) => return Err(error),
        }
    }
    client.post("/api/v1/cluster/verify", &request)
}

/// Compares all slots.
///
/// # Errors
/// If not even the first range can be compared. A later failure is part of the result.
pub(super) fn verify(options: &VerifyOptions) -> Result<Verification, CommandError> {
    let client = options.server.connect()?;
    let mut verification = Verification::default();
    let mut slots = FIRST_RANGE_SLOTS;

    while verification.compared_slots < SLOTS {
        let first_slot = verification.compared_slots;
        let last_slot = (first_slot + slots).min(SLOTS) - 1;
        let skip = verification.failed_copies().collect();
        let request = VerifyRequest {
            first_slot,
            last_slot,
            skip,
            copy_large_values: options.copy_large_values,
        };

        match compare_range(&client, request) {
            Ok(range) if range.is_changing => verification.add(range),
            Ok(range) => {
                let keys = range.copies.iter().map(|copy| copy.keys).max().unwrap_or_default();
                slots = next_range_slots(range.last_slot + 1 - first_slot, keys);
                verification.add(range);
            }
            Err(error) if first_slot == 0 => return Err(error.into()),
            Err(error) => {
                verification.error = Some(error.to_string());
                break;
            }
        }
    }

    verification.finish();
    Ok(verification)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(last_slot: u16, differing_slots: &[u16], error: Option<&str>) -> VerifiedRange {
        let copy = CopyReport {
            id: CopyId { cluster: Some("west".into()), node: Some(2) },
            role: CopyRole::Standby,
            held_slots: 200,
            compared_slots: 100,
            keys: 5,
            differing_slots: differing_slots.into(),
            error: error.map(Into::into),
        };
        VerifiedRange { last_slot, copies: vec![copy], missing_copies: 0, is_changing: false }
    }

    #[test]
    fn an_error_or_a_difference_in_any_range_fails_the_whole() {
        let mut verification = Verification::default();
        verification.add(range(99, &[], None));
        assert_eq!(verification.verdict(), Ok(()));

        verification.add(range(199, &[], Some("it is not in sync")));
        verification.add(range(299, &[], None));
        let failure = verification.verdict().unwrap_err();
        assert_eq!(failure.to_string(), "node 2 of west was not compared completely");

        verification.add(range(399, &[303, 398, 399], None));
        verification.add(range(499, &[400], None));
        assert_eq!(verification.verdict(), Err(Mismatch::Differs));
        assert_eq!(
            row(&verification.copies[0])[2..],
            ["25", "differs in 4 slots: 303, 398-400; not compared: it is not in sync"]
        );
    }

    #[test]
    fn a_copy_that_a_range_has_lacked_is_not_equal() {
        let is_equal = |ranges: Vec<VerifiedRange>| {
            let mut verification = Verification::default();
            ranges.into_iter().for_each(|range| verification.add(range));
            verification.finish();
            verification.equal
        };
        let first = || range(99, &[], None);
        let second = || range(199, &[], None);

        assert!(is_equal(vec![first(), second()]));
        assert!(!is_equal(vec![first(), VerifiedRange { copies: Vec::new(), ..second() }]));
        assert!(!is_equal(vec![first(), VerifiedRange { missing_copies: 1, ..second() }]));
    }

    #[test]
    fn primaries_without_a_copy_are_not_equal() {
        let mut only_primary = range(99, &[], None);
        only_primary.copies[0].role = CopyRole::Primary;

        let mut verification = Verification::default();
        verification.add(only_primary);
        assert_eq!(verification.verdict(), Err(Mismatch::SingleCopy));
    }

    #[test]
    fn a_slot_that_keeps_changing_fails_the_whole() {
        let mut verification = Verification::default();
        verification.add(range(99, &[], None));
        verification.add(VerifiedRange {
            copies: Vec::new(),
            is_changing: true,
            ..range(100, &[], None)
        });

        assert_eq!(verification.verdict(), Err(Mismatch::ChangingSlots(vec![100])));
    }

    #[test]
    fn ranges_shrink_as_slots_get_fuller() {
        let slots = [0, 125_000, 1_000_000, u64::MAX].map(|keys| next_range_slots(64, keys));
        assert_eq!(slots, [MAX_RANGE_SLOTS, 128, 16, 1]);
    }
}
