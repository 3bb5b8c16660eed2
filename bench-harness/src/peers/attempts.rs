//! Repeats an invalid comparison, and keeps its table out of the page.

/// Number of invalid results after which a benchmark is written as unranked.
pub(crate) const MAX_ATTEMPTS: u32 = 3;

/// The result of measuring one benchmark once.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Attempt {
    /// Holds the table, as Markdown.
    Valid(String),
    /// Holds a valid table with a remark that the time limit came before the requested precision. It
    /// is not measured again, since keeping the narrowest attempt would select a lucky one.
    Imprecise(String),
    /// Runs stayed disturbed, or Corelane differed from itself. Another attempt may succeed.
    Invalid,
    /// The user interrupted it, or a server failed.
    Aborted,
}

impl Attempt {
    /// The result for a valid table. `imprecisions` describes its intervals that are too wide.
    pub(crate) fn with_table(mut table: String, imprecisions: &[String]) -> Self {
        if imprecisions.is_empty() {
            return Self::Valid(table);
        }

        table +=
            &format!("The requested precision was not reached: {}.\n", imprecisions.join("; "));
        Self::Imprecise(table)
    }

    /// The text that replaces the benchmark's table after this last attempt. `None` keeps the page.
    pub(crate) fn page_content(self) -> Option<String> {
        match self {
            Self::Valid(table) | Self::Imprecise(table) => Some(table),
            Self::Invalid => Some(format!("Unranked: none of {MAX_ATTEMPTS} attempts was valid.")),
            Self::Aborted => None,
        }
    }
}

/// Calls `measure` while its result is invalid, up to `max_attempts` times, and returns the last result.
///
/// # Errors
/// Returns the first error of `measure`.
pub(crate) fn until_valid<E>(
    max_attempts: u32,
    mut measure: impl FnMut() -> Result<Attempt, E>,
) -> Result<Attempt, E> {
    for next in 2..=max_attempts {
        match measure()? {
            Attempt::Invalid => errln!("# attempt {next} of {max_attempts}"),
            last => return Ok(last),
        }
    }
    measure()
}

#[cfg(test)]
mod tests {
    use super::Attempt::{Aborted, Invalid, Valid};
    use super::*;

    /// Returns the page's content after `attempts`, all of which must be made.
    fn written<const N: usize>(attempts: [Attempt; N]) -> Option<String> {
        let mut attempts = attempts.into_iter();
        let last = until_valid(MAX_ATTEMPTS, || attempts.next().ok_or("too many attempts"));
        assert_eq!(attempts.next(), None);
        last.unwrap().page_content()
    }

    #[test]
    fn only_a_valid_table_is_written() {
        assert_eq!(written([Valid("table".into())]).unwrap(), "table");
        assert_eq!(written([Invalid, Invalid, Valid("table".into())]).unwrap(), "table");
        assert!(written([Invalid, Invalid, Invalid]).unwrap().starts_with("Unranked"));
        assert_eq!(written([Invalid, Aborted]), None);
    }

    #[test]
    fn an_imprecise_table_is_written_with_its_remark_and_not_repeated() {
        let attempt = Attempt::with_table("table\n".into(), &["too wide".to_owned()]);

        let expected = "table\nThe requested precision was not reached: too wide.\n";
        assert_eq!(written([attempt]).unwrap(), expected);
    }
}
