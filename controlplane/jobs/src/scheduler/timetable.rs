//! A queue of job names, ordered by the time at which the scheduler next checks whether they are
//! due.
//!
//! An entry takes a few bytes, since there may be a million. The caller knows the schedules and
//! chooses the times. An early or duplicate check is harmless, so entries are never removed before
//! they are due.

use documents::packed_map::PackedMap;
use documents::schedule::JobName;
use jiff::{SignedDuration, Timestamp};

/// Number of characters in the timestamp prefix of a key in the queue of due jobs. At seven bits
/// per character, it holds 17,000 years of milliseconds.
const DIGITS: usize = 7;

/// A compact priority queue of job names, ordered by when the scheduler next checks whether they
/// are due.
#[derive(Clone, Debug, Default)]
pub(crate) struct Timetable(PackedMap);

/// A position in a [`Timetable`].
#[derive(Debug, Default)]
pub(crate) struct Cursor(String);

impl Timetable {
    /// Returns up to `limit` jobs after the cursor that are due by `now`, without removing them.
    pub(crate) fn peek(&self, cursor: &mut Cursor, now: Timestamp, limit: usize) -> Vec<JobName> {
        let end = entry(ms(now) + 1, "");
        let entries = self.0.iter_after(&cursor.0).map(|(entry, _)| entry);
        let due: Vec<&str> = entries.take_while(|entry| *entry < &*end).take(limit).collect();
        if let Some(last) = due.last() {
            *cursor = Cursor((*last).to_owned());
        }
        due.into_iter().filter_map(|entry| entry.get(DIGITS..)).map(Into::into).collect()
    }

    /// All entries in order, each as its time in milliseconds and the name of its job.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (u64, &str)> {
        self.entries_after(0, "")
    }

    /// The entries that follow the one of `job` at `at_ms`.
    pub(crate) fn entries_after<'a>(
        &'a self,
        at_ms: u64,
        job: &str,
    ) -> impl Iterator<Item = (u64, &'a str)> + use<'a> {
        self.0.iter_after(&entry(at_ms, job)).filter_map(|(entry, _)| decode(entry))
    }

    /// Schedules the scheduler to check whether `job` is due, at `at` or soon after.
    pub(crate) fn insert(&mut self, at: Timestamp, job: &str) {
        self.0.insert(&entry(ms_after(at), job), &[]);
    }

    /// Adds many jobs to the queue, each with the time at which to check whether it is due. Sorts
    /// them first, which makes this faster than inserting them one by one.
    pub(crate) fn insert_all(&mut self, mut jobs: Vec<(Timestamp, &str)>) {
        jobs.sort_unstable();
        jobs.into_iter().for_each(|(at, job)| self.insert(at, job));
    }

    fn first_entry(&self) -> Option<(u64, &str)> {
        decode(self.0.iter().next()?.0)
    }

    /// The earliest time at which a queued job must be checked for being due.
    pub(crate) fn first(&self) -> Option<Timestamp> {
        let (at_ms, _) = self.first_entry()?;
        Some(Timestamp::from_millisecond(at_ms as i64).unwrap_or(Timestamp::MAX))
    }

    /// Removes and returns the next job whose time in the queue is not after `now`.
    pub(crate) fn pop(&mut self, now: Timestamp) -> Option<JobName> {
        let (at_ms, job) = self.first_entry().filter(|(at_ms, _)| *at_ms <= ms(now))?;
        let job: JobName = job.into();
        self.0.remove(&entry(at_ms, &job));
        Some(job)
    }
}

/// Encodes a key that sorts by time and then by name.
fn entry(at_ms: u64, job: &str) -> String {
    let mut entry = String::with_capacity(DIGITS + job.len());
    entry.extend((0..DIGITS).rev().map(|digit| char::from((at_ms >> (7 * digit)) as u8 & 0x7f)));
    entry + job
}

/// Decodes a key of [`entry`] into its time and its job.
fn decode(entry: &str) -> Option<(u64, &str)> {
    let (digits, job) = entry.split_at_checked(DIGITS)?;
    Some((digits.bytes().fold(0, |ms, digit| ms << 7 | u64::from(digit)), job))
}

/// Converts a timestamp to milliseconds since 1970.
fn ms(at: Timestamp) -> u64 {
    u64::try_from(at.as_millisecond()).unwrap_or(0)
}

/// Converts a timestamp to milliseconds since 1970, rounding up.
fn ms_after(at: Timestamp) -> u64 {
    ms(at.saturating_add(SignedDuration::from_nanos(999_999)).unwrap_or(Timestamp::MAX))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The queue of due jobs never yields a job early and never loses one, however the clock moves.
    #[test]
    fn jobs_come_in_order_and_never_early() {
        let mut rng = fastrand::Rng::with_seed(5);
        let (mut table, mut model) = (Timetable::default(), BTreeSet::new());
        let mut now_ms = 1_800_000_000_000_i64;
        let at = |ms| Timestamp::from_millisecond(ms).expect("an instant");
        for _ in 0..20_000 {
            match rng.u8(..10) {
                0..6 => {
                    let name = format!("job-{}", rng.u8(..));
                    let due = now_ms + rng.i64(-1_000..400_000);
                    table.insert(at(due), &name);
                    model.insert((due, name));
                }
                6 => now_ms -= rng.i64(0..300_000),
                _ => now_ms += rng.i64(0..200_000),
            }
            assert_eq!(table.first(), model.first().map(|(due, _)| at(*due)));
            while let Some(job) = table.pop(at(now_ms)) {
                let (due, name) = model.pop_first().expect("there is one");
                assert_eq!((&*job, due <= now_ms), (&*name, true));
            }
            assert!(model.first().is_none_or(|(due, _)| *due > now_ms));
        }
    }
}
