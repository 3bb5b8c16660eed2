//! Parses the five or six fields of a cron expression.
//!
//! Nicknames such as `@daily` are handled in `expression`.

use super::cron::{Cron, LAST};
use super::cron_fields::{DAY, Field, HOUR, MINUTE, MONTH, SECOND, WEEKDAY};
use super::spread::spread;
use super::text::{Fault, Piece};
use super::warnings;

const FIELDS: &str = "expected 5 fields (minute, hour, day of month, month, day of week), or 6 with \
                      the seconds first";

/// Parser state for the cron fields of one job.
pub(crate) struct CronParser<'a> {
    pub(crate) job: &'a str,
    /// Whether the expression uses `H`, a value hashed from the job's name.
    pub(crate) uses_name: bool,
    pub(crate) warnings: Vec<String>,
}

impl CronParser<'_> {
    /// Parses the words of an expression.
    pub(crate) fn cron(&mut self, words: &[Piece<'_>], whole: Piece<'_>) -> Result<Cron, Fault> {
        let (seconds, [minute, hour, day, month, weekday]) = match words {
            [minute, hour, day, month, weekday] => (None, [minute, hour, day, month, weekday]),
            [.., command] if words.len() == 6 && command.text.starts_with('/') => {
                let text = "expected the fields alone, without the command of a crontab's line";
                return Err(command.fault(text));
            }
            [second, minute, hour, day, month, weekday] => {
                (Some(second), [minute, hour, day, month, weekday])
            }
            [] => return Err(whole.fault(FIELDS)),
            [_, _, _, _, _, sixth, ..] => {
                let text = "there are no fields for years or the command of a crontab's line";
                let fault = format!("{FIELDS}, not {}; {text}", words.len());
                return Err(whole.after(*sixth).fault(fault));
            }
            _ => return Err(whole.fault(format!("{FIELDS}, not {}", words.len()))),
        };
        let mut cron = Cron {
            seconds: seconds.map_or(Ok(1), |seconds| self.values(&SECOND, *seconds))?,
            minutes: self.values(&MINUTE, *minute)?,
            hours: self.values(&HOUR, *hour)? as u32,
            days: 0,
            days_before_last: 0,
            nearest_workdays: 0,
            months: self.values(&MONTH, *month)? as u16,
            weekdays: 0,
            nth_weekdays: [0; 6],
            // As in cron, `*/2` also counts as a star.
            either_day: !is_star(*day) && !is_star(*weekday),
            follows_clock: [minute, hour]
                .iter()
                .any(|text| is_star(**text) || is_hashed_step(**text)),
        };
        for item in day.split(',') {
            if !day_item(item, &mut cron)? {
                cron.days |= self.item(&DAY, item)? as u32;
            }
        }
        for item in weekday.split(',') {
            if !weekday_item(item, &mut cron)? {
                cron.weekdays |= weekdays(self.item(&WEEKDAY, item)?);
            }
        }
        warnings::fields(&cron, *day, *weekday, &mut self.warnings);
        Ok(cron)
    }

    fn values(&mut self, field: &Field, text: Piece<'_>) -> Result<u64, Fault> {
        text.split(',').try_fold(0, |values, item| Ok(values | self.item(field, item)?))
    }

    /// Parses one comma-separated item of a cron field into a bit set: bit n for value n.
    fn item(&mut self, field: &Field, item: Piece<'_>) -> Result<u64, Fault> {
        let (base, step) = match item.split_once('/') {
            Some((base, step)) => (base, Some(step)),
            None => (item, None),
        };
        let size = field.around;
        let by = match step.map(|step| (step, number(step))) {
            None => 1,
            Some((_, Some(by))) if by > 0 => by,
            Some((step, _)) => return Err(step.expected("a step from 1, as in */5")),
        };
        let any = matches!(base.text, "*" | "?");
        let (first, last) = if any {
            if base.text == "?" && !matches!(field.max, 7 | 31) {
                return Err(item.fault(format!("? is for days; expected {} or *", field.expect)));
            }
            (field.least, field.least + size - 1)
        } else if let Some(range) = after_h(base) {
            self.hashed(field, range, step.is_some().then_some(by))?
        } else if let Some((first, last)) = base.split_once('-') {
            let (first, last) = (value(field, first)?, value(field, last)?);
            (first, if last < first { last + size } else { last })
        } else {
            let first = value(field, base)?;
            (first, if step.is_some() { field.max } else { first })
        };
        if any && !size.is_multiple_of(by) {
            self.warnings.push(warnings::uneven(field, item, by));
        }
        let values = (first..=last).step_by(usize::from(by));
        let bit = |value: u8| if value > field.max { value - size } else { value };
        Ok(values.fold(0, |values, value| values | 1 << bit(value)))
    }

    /// Resolves `H` or `H(0-29)`, with an optional step. The value comes from a hash of the job's
    /// name, which spreads jobs over time.
    fn hashed(
        &mut self,
        field: &Field,
        range: Piece<'_>,
        step: Option<u8>,
    ) -> Result<(u8, u8), Fault> {
        let (first, last) = if range.text.is_empty() {
            (field.least, field.max_hashed)
        } else {
            let inner = range.strip_start("(").and_then(|range| range.strip_end(")"));
            let bounds = inner.and_then(|inner| inner.split_once('-'));
            let (first, last) = bounds.ok_or_else(|| range.expected("H or H(FIRST-LAST)"))?;
            let (first, last) = (value(field, first)?, value(field, last)?);
            if first > last {
                return Err(range.fault("expected the smaller value first"));
            }
            (first, last)
        };
        self.uses_name = true;
        let choices = (last - first + 1).min(step.unwrap_or(u8::MAX));
        let chosen = first + spread(self.job, field.name, choices.into()) as u8;
        Ok((chosen, if step.is_some() { last } else { chosen }))
    }
}

/// Parses the day-of-month items `L`, `L-3`, `15W` and `LW`. Returns `false` for any other item.
fn day_item(item: Piece<'_>, cron: &mut Cron) -> Result<bool, Fault> {
    if item.is("L") {
        cron.days_before_last |= 1;
    } else if item.is("LW") || item.is("WL") {
        cron.nearest_workdays |= 1;
    } else if let Some(before) = item.strip_start("L-") {
        let before = number(before).filter(|before| (1..=30).contains(before));
        cron.days_before_last |=
            1 << before.ok_or_else(|| item.expected("L-1 to L-30, days before the last"))?;
    } else if let Some(day) = item.strip_end("W") {
        cron.nearest_workdays |= 1 << value(&DAY, day)?;
    } else {
        return Ok(false);
    }
    Ok(true)
}

/// Parses the weekday items `FRI#2`, `FRI#L` and `FRIL`. Returns `false` for any other item.
fn weekday_item(item: Piece<'_>, cron: &mut Cron) -> Result<bool, Fault> {
    let (weekday, nth) = if let Some((weekday, nth)) = item.split_once('#') {
        let which = number(nth).filter(|nth| (1..=5).contains(nth));
        let which = which.map(|nth| usize::from(nth) - 1).or(nth.is("L").then_some(LAST));
        (weekday, which.ok_or_else(|| nth.expected("#1 to #5 or #L, as in FRI#2"))?)
    } else if let Some(weekday) = item.strip_end("L") {
        if weekday.text.is_empty() {
            return Err(item.fault("expected a weekday before L, as in FRIL, the last Friday"));
        }
        (weekday, LAST)
    } else {
        return Ok(false);
    };
    cron.nth_weekdays[nth] |= weekdays(1 << value(&WEEKDAY, weekday)?);
    Ok(true)
}

/// Folds weekday 7 into 0, since both mean Sunday.
fn weekdays(values: u64) -> u8 {
    ((values | values >> 7) & 0x7f) as u8
}

fn is_star(text: Piece<'_>) -> bool {
    text.text.starts_with(['*', '?'])
}

/// Whether a cron field has the form `H/15`, which means `*/15` with an offset hashed from the
/// job's name.
fn is_hashed_step(text: Piece<'_>) -> bool {
    text.strip_start("H/").is_some()
}

/// The text after a leading `H` (a value hashed from the job's name) in a cron field, unless that
/// letter begins a longer word.
fn after_h(text: Piece<'_>) -> Option<Piece<'_>> {
    text.strip_start("H").filter(|rest| rest.text.is_empty() || rest.text.starts_with('('))
}

/// One value of a field, by number or name.
fn value(field: &Field, text: Piece<'_>) -> Result<u8, Fault> {
    let named = (field.least..).zip(field.names).find(|(_, name)| text.is(name));
    let value = named.map(|(value, _)| value).or_else(|| number(text));
    value
        .filter(|value| (field.least..=field.max).contains(value))
        .ok_or_else(|| text.expected(field.expect))
}

/// Parses decimal digits. Saturates at 255, which no field accepts.
fn number(text: Piece<'_>) -> Option<u8> {
    let digits = !text.text.is_empty() && text.text.bytes().all(|byte| byte.is_ascii_digit());
    digits.then(|| text.text.parse().unwrap_or(u8::MAX))
}
