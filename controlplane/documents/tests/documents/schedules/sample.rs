//! Random cron expressions, and a slow but simple reference implementation of their meaning.

use fastrand::Rng;
use jiff::civil::{Date, DateTime};

/// One item of a cron field's list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Item {
    Star,
    StarStep(i8),
    Value(i8),
    From(i8, i8),
    Range(i8, i8),
    RangeStep(i8, i8, i8),
    /// The day that lies this many days before the last day of the month.
    BeforeLast(i8),
    /// The workday nearest to a day.
    Workday(i8),
    LastWorkday,
    /// A weekday and its ordinal within the month, as in `FRI#2`.
    Nth(i8, i8),
    LastOf(i8),
}

/// An expression by its parts: second, minute, hour, day of month, month, day of week.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    pub(crate) fields: [Vec<Item>; 6],
    pub(crate) with_seconds: bool,
}

/// First value, last value and number of distinct values of each field. Sunday is both 0 and 7.
const SPANS: [(i8, i8, i8); 6] =
    [(0, 59, 60), (0, 59, 60), (0, 23, 24), (1, 31, 31), (1, 12, 12), (0, 7, 7)];

const MONTHS: [&str; 12] =
    ["JAN", "feb", "Mar", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"];
const WEEKDAYS: [&str; 7] = ["SUN", "mon", "Tue", "WED", "THU", "FRI", "SAT"];

impl Sample {
    pub(crate) fn random(rng: &mut Rng) -> Self {
        let with_seconds = rng.u8(..4) == 0;
        let mut fields: [Vec<Item>; 6] = std::array::from_fn(|field| list(field, rng));
        if !with_seconds {
            fields[0] = vec![Item::Value(0)];
        }
        Self { fields, with_seconds }
    }

    pub(crate) fn text(&self) -> String {
        let fields = self.fields.iter().enumerate().skip(usize::from(!self.with_seconds));
        let fields = fields.map(|(field, items)| {
            items.iter().map(|item| item.text(field)).collect::<Vec<_>>().join(",")
        });
        fields.collect::<Vec<_>>().join(" ")
    }

    /// Whether a field begins with a star.
    pub(crate) fn is_star(&self, field: usize) -> bool {
        matches!(self.fields[field][0], Item::Star | Item::StarStep(_))
    }

    /// Returns whether the minute or hour field starts with `*`, so that the schedule follows the
    /// wall clock.
    pub(crate) fn follows_clock(&self) -> bool {
        self.is_star(1) || self.is_star(2)
    }

    pub(crate) fn fits(&self, at: DateTime) -> bool {
        let fits = |field: usize, value: i8| self.fields[field].iter().any(|i| i.has(field, value));
        fits(0, at.second())
            && fits(1, at.minute())
            && fits(2, at.hour())
            && self.fits_day(at.date())
    }

    pub(crate) fn fits_day(&self, date: Date) -> bool {
        let by_date = self.fields[3].iter().any(|item| item.has_date(date));
        let by_weekday = self.fields[5].iter().any(|item| item.has_weekday(date));
        let day = match self.is_star(3) || self.is_star(5) {
            true => by_date && by_weekday,
            false => by_date || by_weekday,
        };
        day && self.fields[4].iter().any(|item| item.has(4, date.month()))
    }
}

fn list(field: usize, rng: &mut Rng) -> Vec<Item> {
    match rng.u8(..10) {
        0..4 => vec![Item::Star],
        4..8 => vec![Item::random(field, rng)],
        _ => (0..rng.usize(2..4)).map(|_| Item::random(field, rng)).collect(),
    }
}

impl Item {
    fn random(field: usize, rng: &mut Rng) -> Self {
        let (least, max, around) = SPANS[field];
        let (a, mut b) = (rng.i8(least..=max), rng.i8(least..=max));
        if b < a && rng.u8(..6) > 0 {
            b = rng.i8(a..=max); // keep wrapping ranges rare
        }
        let step = rng.i8(1..=around);
        match (rng.u8(..12), field) {
            (0, 3) => Self::BeforeLast(rng.i8(0..=30)),
            (1, 3) => Self::Workday(a),
            (2, 3) => Self::LastWorkday,
            (0 | 1, 5) => Self::Nth(a, rng.i8(1..=5)),
            (2, 5) => Self::LastOf(a),
            (0..5, _) => Self::Value(a),
            (5 | 6, _) => Self::StarStep(step),
            (7, _) => Self::From(a, step),
            (8 | 9, _) => Self::Range(a, b),
            _ => Self::RangeStep(a, b, step),
        }
    }

    fn text(self, field: usize) -> String {
        let named = |value: i8| match field {
            4 if value % 2 == 0 => MONTHS[value as usize - 1].to_owned(),
            5 if value % 2 == 0 => WEEKDAYS[value as usize].to_owned(),
            _ => value.to_string(),
        };
        match self {
            Self::Star => "*".into(),
            Self::StarStep(step) => format!("*/{step}"),
            Self::Value(value) => named(value),
            Self::From(from, step) => format!("{}/{step}", named(from)),
            Self::Range(from, to) => format!("{}-{}", named(from), named(to)),
            Self::RangeStep(from, to, step) => format!("{}-{}/{step}", named(from), named(to)),
            Self::BeforeLast(0) => "L".into(),
            Self::BeforeLast(days) => format!("L-{days}"),
            Self::Workday(day) => format!("{day}W"),
            Self::LastWorkday => "LW".into(),
            Self::Nth(weekday, nth) => format!("{}#{nth}", named(weekday)),
            Self::LastOf(weekday) => format!("{}L", named(weekday)),
        }
    }

    /// Returns whether the item contains `value`, by stepping through its range.
    fn has(self, field: usize, value: i8) -> bool {
        let (least, max, around) = SPANS[field];
        let (from, to, step) = match self {
            Self::Star => (least, least + around - 1, 1),
            Self::StarStep(step) => (least, least + around - 1, step),
            Self::Value(one) => (one, one, 1),
            Self::From(from, step) => (from, max, step),
            Self::Range(from, to) => (from, to, 1),
            Self::RangeStep(from, to, step) => (from, to, step),
            _ => return false,
        };
        let to = if (field, from, to) == (5, 7, 0) { 7 } else { to }; // Sunday to Sunday
        let same = |at: i8| at == value || (field == 5 && at % 7 == value % 7);
        let (mut at, mut steps) = (from, 0);
        loop {
            if steps % i32::from(step) == 0 && same(at) {
                return true;
            }
            if at == to {
                return false;
            }
            steps += 1;
            // After Sunday as 7 comes Monday, and after Saturday a Sunday that ends a range as 0.
            at = match at {
                6 if field == 5 && to < from => {
                    if to == 0 {
                        0
                    } else {
                        7
                    }
                }
                at if at == max => least + i8::from(field == 5),
                at => at + 1,
            };
        }
    }

    fn has_date(self, date: Date) -> bool {
        let (day, last) = (date.day(), date.days_in_month());
        match self {
            Self::BeforeLast(days) => day + days == last,
            Self::Workday(wanted) => wanted <= last && nearest_workday(date, wanted) == day,
            Self::LastWorkday => nearest_workday(date, last) == day,
            item => item.has(3, day),
        }
    }

    fn has_weekday(self, date: Date) -> bool {
        let weekday = date.weekday().to_sunday_zero_offset();
        match self {
            Self::Nth(wanted, nth) => wanted % 7 == weekday && (date.day() + 6) / 7 == nth,
            Self::LastOf(wanted) => wanted % 7 == weekday && date.day() + 7 > date.days_in_month(),
            item => item.has(5, weekday),
        }
    }
}

/// Returns the weekday (Monday to Friday) of the same month that is nearest to `day`.
fn nearest_workday(month: Date, day: i8) -> i8 {
    let is_workday = |day: &i8| {
        let date = Date::new(month.year(), month.month(), *day);
        date.is_ok_and(|date| date.weekday().to_monday_zero_offset() < 5)
    };
    let near = (0..3).flat_map(|distance| [day - distance, day + distance]);
    near.into_iter().find(is_workday).expect("there is one within two days")
}
