//! Rules that the tests break on purpose, to prove that their scenarios detect it.

/// A rule that a test breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mutant {
    /// A member that has lost entries helps to elect a candidate without them.
    VotesBelowFloor,
    /// A leader without a quorum goes on sending heartbeats.
    NeverPauses,
}

#[cfg(test)]
thread_local! {
    /// The rule that is broken for all groups on this thread.
    pub(crate) static MUTANT: std::cell::Cell<Option<Mutant>> = const { std::cell::Cell::new(None) };
}

impl Mutant {
    /// Returns `correct`, or `broken` in a test that breaks this rule.
    #[inline(always)]
    pub(crate) fn replace<T>(self, correct: T, broken: T) -> T {
        #[cfg(test)]
        let is_active = MUTANT.get() == Some(self);
        #[cfg(not(test))]
        let is_active = false;

        if is_active { broken } else { correct }
    }
}
