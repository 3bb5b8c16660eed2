//! Compares two nodes' states of one bucket. Both must have been advanced to the same time.

use super::{State, Terms};
use crate::Algorithm;

/// How the fixed window of a copy relates to this node's current one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::managed) enum Alignment {
    /// Both count the same window. This holds for all other algorithms, too.
    Same,
    /// The copy counts the end of a window that is already over on this node.
    Outdated,
    /// The copy counts another window, because the clocks or the periods differ.
    Different,
}

impl State {
    /// Whether more is in use than in `other`. Fractions of a token count, since under overload
    /// they decide which node gets the next one.
    pub(in crate::managed) fn exceeds(&self, other: &Self, terms: Terms<'_>) -> bool {
        match (self, other) {
            (Self::Bucket { debt, .. }, Self::Bucket { debt: other, .. }) => debt > other,
            _ => self.used(terms) > other.used(terms),
        }
    }

    /// Gives a copy the end of the fixed window in `own`, if both count the same window. An end
    /// that is slightly early would be followed by a tiny window with a whole quota.
    pub(in crate::managed) fn align(&mut self, own: &Self, terms: Terms<'_>) -> Alignment {
        let (Self::Window { ends, .. }, Self::Window { ends: own_ends, .. }) = (self, own) else {
            return Alignment::Same;
        };
        if terms.rule.algorithm != Algorithm::FixedWindow {
            Alignment::Same
        } else if ends.abs_diff(*own_ends) < terms.period() / 2 {
            *ends = *own_ends;
            Alignment::Same
        } else if ends.abs_diff(terms.time()) < terms.period() / 8 {
            Alignment::Outdated
        } else {
            Alignment::Different
        }
    }
}
