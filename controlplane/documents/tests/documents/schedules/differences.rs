//! The intended differences from other cron engines, and the comparison that checks them.

use std::collections::BTreeSet;

use documents::schedule::{Schedule, zone, zone_names};
use fastrand::Rng;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan};

use super::brute_force::place;
use super::sample::{Item, Sample};
use super::{parse, seed};

/// The error for a cron library's search that timed out. Such cases are not compared.
pub(crate) const ENDLESS: &str = "endless";

/// The run times that a third-party cron library computed, or its error message.
pub(crate) type Response = Result<Vec<Timestamp>, String>;

/// A random input for all engines, together with Corelane's result.
pub(crate) struct Case {
    pub(crate) sample: Sample,
    pub(crate) text: String,
    pub(crate) zone_name: String,
    pub(crate) zone: TimeZone,
    pub(crate) from: Timestamp,
    pub(crate) count: usize,
    schedule: Schedule,
    ours: Vec<Timestamp>,
}

struct Difference {
    engine: &'static str,
    /// The behavior of the third-party cron library.
    does: &'static str,
    /// The reason why Corelane differs from the third-party cron library.
    reason: &'static str,
    applies: fn(&Case) -> bool,
}

const DIFFERENCES: &[Difference] = &[
    Difference {
        engine: "croner",
        does: "refuses ranges that pass the end, such as FRI-MON",
        reason: "Quartz takes them, and what they mean is plain",
        applies: Case::has_wrapped_range,
    },
    Difference {
        engine: "croner",
        does: "refuses L-3",
        reason: "Quartz has it",
        applies: |case| case.has(|item| matches!(item, Item::BeforeLast(1..))),
    },
    Difference {
        engine: "croner",
        does: "takes L beside 15W or LW in one list for LW",
        reason: "each item of a list means what it means alone",
        applies: |case| {
            let last = case.has(|item| matches!(item, Item::BeforeLast(0) | Item::LastWorkday));
            last && case.sample.fields[3].len() > 1
        },
    },
    Difference {
        engine: "croner",
        does: "takes */2 as a day that is restricted, so that either day is enough",
        reason: "to cron what begins with * is a star",
        applies: |case| {
            [3, 5]
                .iter()
                .any(|day| case.sample.is_star(*day) && case.sample.fields[*day] != [Item::Star])
        },
    },
    Difference {
        engine: "croner",
        does: "follows the clock with lists and ranges of minutes and hours",
        reason: "Debian's cron follows it with * only",
        applies: |case| !case.sample.follows_clock() && case.clock_is_set(),
    },
    Difference {
        engine: "croner",
        does: "ends a step from a weekday, such as FRI/2, on Saturday",
        reason: "to cron the week ends with 7, which is Sunday",
        applies: |case| case.sample.fields[5].iter().any(|item| matches!(item, Item::From(..))),
    },
    Difference {
        engine: "cronsim",
        does: "refuses ranges that pass the end, such as FRI-MON",
        reason: "Quartz takes them, and what they mean is plain",
        applies: Case::has_wrapped_range,
    },
    Difference {
        engine: "cronsim",
        does: "refuses L-3, 15W and FRIL",
        reason: "Quartz has them",
        applies: |case| {
            case.has(|item| {
                matches!(item, Item::BeforeLast(1..) | Item::Workday(_) | Item::LastOf(_))
            })
        },
    },
    Difference {
        engine: "cronsim",
        does: "follows the clock with seconds in the schedule",
        reason: "a field for seconds does not change what the others mean",
        applies: |case| {
            case.sample.with_seconds && !case.sample.follows_clock() && case.clock_is_set()
        },
    },
    Difference {
        engine: "cronsim",
        does: "gives a run for each time that was skipped, all at one instant",
        reason: "an instant names a run",
        applies: |case| !case.sample.follows_clock() && case.clock_is_set(),
    },
    Difference {
        engine: "cronsim",
        does: "goes on in steps of an hour where the clock was set by half an hour or at midnight",
        reason: "it leaves out runs, and adds some that do not match",
        applies: |case| case.sample.follows_clock() && case.clock_is_set(),
    },
];

impl Case {
    fn new(rng: &mut Rng, names: &[String]) -> Self {
        let (sample, count) = (Sample::random(rng), 4);
        let (zone_name, from) = place(rng, names);
        let (text, zone) = (sample.text(), zone(&zone_name).expect("a zone"));
        let schedule = parse(&text, &zone_name, from);
        let ours = schedule.runs(&zone, from).take(count).collect();
        Self { sample, text, zone_name, zone, from, count, schedule, ours }
    }

    fn items(&self) -> impl Iterator<Item = (usize, Item)> + '_ {
        let fields = self.sample.fields.iter().enumerate();
        fields.flat_map(|(field, items)| items.iter().map(move |item| (field, *item)))
    }

    fn has(&self, wanted: fn(&Item) -> bool) -> bool {
        self.items().any(|(_, item)| wanted(&item))
    }

    /// Returns whether a time zone transition lies within three hours of the compared period.
    fn clock_is_set(&self) -> bool {
        let (before, after) = (self.from - 3.hours(), self.ours.last().unwrap_or(&self.from));
        self.zone.following(before).next().is_some_and(|at| at.timestamp() <= *after + 3.hours())
    }

    fn has_wrapped_range(&self) -> bool {
        self.items().any(|(_, item)| {
            matches!(item, Item::Range(from, to) | Item::RangeStep(from, to, _) if to < from)
        })
    }
}

/// Compares a third-party cron library with Corelane on random cases. Every difference must be in
/// the list of intended differences, and every listed one must occur.
pub(crate) fn compare(engine: &str, count: usize, ask: impl FnOnce(&[Case]) -> Vec<Response>) {
    let (mut rng, names) = (Rng::with_seed(seed()), zone_names());
    let cases: Vec<_> = (0..count).map(|_| Case::new(&mut rng, &names)).collect();
    let replies = ask(&cases);
    assert_eq!(replies.len(), cases.len(), "an answer to each");
    let listed: Vec<_> = DIFFERENCES.iter().filter(|listed| listed.engine == engine).collect();
    let (mut seen, mut same, mut wrong, mut endless) = (BTreeSet::new(), 0, Vec::new(), 0);
    for (case, theirs) in cases.iter().zip(replies) {
        if theirs == Err(ENDLESS.into()) {
            println!(
                "{engine} finds no end: '{}' in {} after {}",
                case.text, case.zone_name, case.from
            );
            endless += 1;
            continue;
        }
        // Some engines reject schedules that never run.
        let never = theirs.is_err() && case.schedule == Schedule::Never;
        if never || theirs.as_ref() == Ok(&case.ours) {
            same += 1;
            continue;
        }
        let reasons: Vec<_> = listed.iter().filter(|listed| (listed.applies)(case)).collect();
        if reasons.is_empty() {
            let (text, zone, from) = (&case.text, &case.zone_name, case.from);
            let ours = &case.ours;
            wrong.push(format!(
                "'{text}' in {zone} after {from}\n  ours   {ours:?}\n  theirs {theirs:?}"
            ));
        }
        seen.extend(reasons.iter().map(|listed| listed.does));
    }
    println!("{engine}: {same} of {count} the same");
    assert!(endless <= 2, "{endless} searches without an end are no exception");
    let displayed = wrong.iter().take(12).cloned().collect::<Vec<_>>().join("\n");
    assert!(wrong.is_empty(), "{} are not listed:\n{displayed}", wrong.len());
    for Difference { does, reason, .. } in listed {
        assert!(seen.contains(does), "{engine} agrees by now: {does} ({reason})");
    }
    assert!(same > count / 3, "most are the same");
}
