//! The ranges and names of the fields of a cron expression.

/// The valid values of one cron field.
pub(crate) struct Field {
    pub(crate) name: &'static str,
    pub(crate) expect: &'static str,
    pub(crate) least: u8,
    /// The highest value. For weekdays it is 7, a second number for Sunday.
    pub(crate) max: u8,
    /// The number of distinct values of the cron field. Ranges such as `22-2` wrap around at this
    /// modulus.
    pub(crate) around: u8,
    /// The time unit, such as `hour`, after which the field's values start over. Used in warnings.
    pub(crate) each: &'static str,
    /// Names of the cron field's values, such as `JAN`, starting with the lowest value.
    pub(crate) names: &'static [&'static str],
    /// The highest value that `H` (a value hashed from the job's name) may choose. For days, it is
    /// a day that exists in every month.
    pub(crate) max_hashed: u8,
}

pub(crate) const SECOND: Field = Field {
    name: "seconds",
    expect: "a second from 0 to 59",
    least: 0,
    max: 59,
    around: 60,
    each: "minute",
    names: &[],
    max_hashed: 59,
};
pub(crate) const MINUTE: Field =
    Field { name: "minutes", expect: "a minute from 0 to 59", each: "hour", ..SECOND };
pub(crate) const HOUR: Field = Field {
    name: "hours",
    expect: "an hour from 0 to 23",
    max: 23,
    around: 24,
    each: "day",
    max_hashed: 23,
    ..SECOND
};
pub(crate) const DAY: Field = Field {
    name: "day of month",
    expect: "a day from 1 to 31, L (the last), L-3, 15W (the nearest workday) or LW",
    least: 1,
    max: 31,
    around: 31,
    each: "month",
    names: &[],
    max_hashed: 28,
};
pub(crate) const MONTH: Field = Field {
    name: "month",
    expect: "a month from 1 to 12 or JAN to DEC",
    least: 1,
    max: 12,
    around: 12,
    each: "year",
    names: &["JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"],
    max_hashed: 12,
};
pub(crate) const WEEKDAY: Field = Field {
    name: "day of week",
    expect: "a weekday from 0 (Sunday) to 7 (Sunday) or SUN to SAT, FRI#2 (the second) or FRIL \
             (the last)",
    least: 0,
    max: 7,
    around: 7,
    each: "week",
    names: &["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"],
    max_hashed: 6,
};
