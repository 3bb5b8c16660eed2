//! Evaluates a parsed JSONPath query, within a budget of work that depends on the document's size.

use jsonpath_rust::parser::model::{Segment, Selector};
use regex::Regex;

use super::{Json, JsonError, Location};
use crate::pace;

/// The base work budget of a JSONPath query, in steps.
const BASE_BUDGET: usize = 1 << 20;
/// The steps that each byte of the document's memory adds to that budget.
const STEPS_PER_BYTE: usize = 3;
/// Steps of a JSONPath query's work budget that each match costs for its memory, in addition to its
/// depth in the document.
const MATCH_COST: usize = 4;
/// The memory of a match, and of what a command derives from it.
const MATCH_BYTES: usize = 256;
/// Number of matches that need no room.
const UNCHECKED_MATCHES: usize = 256;
/// Estimated time of one step of the budget.
const NS_PER_STEP: u64 = 60;

/// A value that a path selects.
#[derive(Debug)]
pub struct Match<'j> {
    /// Where the value is in its document.
    pub location: Location,
    /// The selected value.
    pub value: &'j Json,
}

/// The evaluation state of one JSONPath query.
pub(super) struct Selection<'j> {
    pub(super) root: &'j Json,
    budget: usize,
    /// A cache of the regular expressions that the query's filters have compiled most recently.
    pub(super) patterns: Vec<Regex>,
}

/// The position of the member with a name (`Ok`), or of the element with an index (`Err`).
pub(super) fn position_of(value: &Json, step: Result<&str, i64>) -> Option<usize> {
    match (value, step) {
        (Json::Object(members), Ok(name)) => members.find(name).map(|(position, _)| position),
        (Json::Array(items), Err(index)) => {
            let index = if index < 0 { index.checked_add(items.len() as i64)? } else { index };
            usize::try_from(index).ok().filter(|index| *index < items.len())
        }
        _ => None,
    }
}

/// The positions of `[start:end:step]` in an array (RFC 9535, section 2.3.4.2.2).
fn slice(len: usize, start: Option<i64>, end: Option<i64>, step: i64) -> Vec<usize> {
    let len = len as i64;
    let bound = |index: i64, min| if index < 0 { index + len } else { index }.clamp(min, len + min);
    let stride = step.unsigned_abs() as usize;
    match step {
        0 => Vec::new(),
        1.. => {
            let range = start.map_or(0, |it| bound(it, 0))..end.map_or(len, |it| bound(it, 0));
            range.step_by(stride).map(|it| it as usize).collect()
        }
        _ => {
            let range =
                end.map_or(-1, |it| bound(it, -1)) + 1..=start.map_or(len - 1, |it| bound(it, -1));
            range.rev().step_by(stride).map(|it| it as usize).collect()
        }
    }
}

impl<'j> Selection<'j> {
    pub(super) fn new(root: &'j Json, bytes: usize) -> Self {
        Self { root, budget: BASE_BUDGET + STEPS_PER_BYTE * bytes, patterns: Vec::new() }
    }

    pub(super) fn spend(&mut self, steps: usize) -> Result<(), JsonError> {
        base::spend((steps as u64).saturating_mul(NS_PER_STEP));

        self.budget = self
            .budget
            .checked_sub(steps)
            .ok_or(JsonError::Path("the query needs too many steps"))?;
        Ok(())
    }

    /// Evaluates the `segments` of a JSONPath query from the value `start`, and returns all
    /// matches.
    pub(super) fn all(
        &mut self,
        start: &'j Json,
        segments: &[Segment],
    ) -> Result<Vec<Match<'j>>, JsonError> {
        let mut matches = vec![Match { location: Location::new(), value: start }];
        for segment in segments {
            for Match { mut location, value } in std::mem::take(&mut matches) {
                self.segment(segment, value, &mut location, &mut matches)?;
            }
        }

        // The caller makes a result for each match.
        if matches.len() >= UNCHECKED_MATCHES && !base::room::take(size_of_val(&*matches)) {
            return Err(JsonError::NoRoom);
        }
        Ok(matches)
    }

    fn segment(
        &mut self,
        segment: &Segment,
        value: &'j Json,
        location: &mut Location,
        out: &mut Vec<Match<'j>>,
    ) -> Result<(), JsonError> {
        match segment {
            Segment::Selector(selector) => self.selector(selector, value, location, out),
            Segment::Selectors(all) => {
                all.iter().try_for_each(|it| self.selector(it, value, location, out))
            }
            Segment::Descendant(inner) => {
                self.segment(inner, value, location, out)?;
                for (position, child) in (0..).zip(value.children()) {
                    location.push(position);
                    self.segment(segment, child, location, out)?;
                    location.pop();
                }
                Ok(())
            }
        }
    }

    fn selector(
        &mut self,
        selector: &Selector,
        value: &'j Json,
        location: &[u32],
        out: &mut Vec<Match<'j>>,
    ) -> Result<(), JsonError> {
        self.spend(1)?;
        let positions = match (selector, value) {
            (Selector::Name(name), _) => Vec::from_iter(position_of(value, Ok(name))),
            (Selector::Index(index), _) => Vec::from_iter(position_of(value, Err(*index))),
            (Selector::Slice(start, end, step), Json::Array(items)) => {
                slice(items.len(), *start, *end, step.unwrap_or(1))
            }
            (Selector::Slice(..), _) => Vec::new(),
            (Selector::Wildcard | Selector::Filter(_), _) => {
                pace::each(0..value.children().count()).collect()
            }
        };
        for (position, child) in
            positions.into_iter().filter_map(|it| Some((it as u32, value.child(it)?)))
        {
            if let Selector::Filter(filter) = selector
                && !self.holds(filter, child)?
            {
                continue;
            }
            self.spend(MATCH_COST + location.len() / 8)?;

            let moved = if out.len() == out.capacity() { size_of_val(out.as_slice()) } else { 0 };
            if out.len() >= UNCHECKED_MATCHES && !base::room::take(MATCH_BYTES + moved) {
                return Err(JsonError::NoRoom);
            }
            pace::push(out, Match { location: [location, &[position]].concat(), value: child });
        }
        Ok(())
    }
}
