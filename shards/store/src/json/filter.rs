//! Evaluates the filter selectors of JSONPath (RFC 9535, sections 2.3.5 and 2.4).

use std::borrow::Cow;
use std::cmp::Ordering;

use jsonpath_rust::parser::model::{
    Comparable, Comparison, Filter, FilterAtom, FnArg, Literal, SingularQuery,
    SingularQuerySegment, Test, TestFunction,
};
use regex::RegexBuilder;

use super::select::{Selection, position_of};
use super::{Json, JsonError};

/// Maximum memory of a compiled regular expression.
const MAX_PATTERN_BYTES: usize = 1 << 20;
/// The cost of compiling a regular expression in a JSONPath filter, which is charged to the budget
/// that limits the work of one query.
const PATTERN_COST: usize = 16 << 10;
const CACHED_PATTERNS: usize = 8;

/// An operand of a comparison; `None` if its query selects nothing.
type Operand<'j> = Option<Cow<'j, Json>>;

fn order(left: &Json, right: &Json) -> Option<Ordering> {
    match (left, right) {
        (Json::Integer(left), Json::Integer(right)) => Some(left.cmp(right)),
        (Json::String(left), Json::String(right)) => Some(left.bytes().cmp(right.bytes())),
        _ => match left.as_f64().zip(right.as_f64()) {
            Some((left, right)) => left.partial_cmp(&right),
            None => (left == right).then_some(Ordering::Equal),
        },
    }
}

/// Estimates the number of automaton states of a regular expression. Matching costs up to this much
/// work per byte of text.
fn pattern_states(pattern: &str) -> usize {
    let bounds = pattern.split('{').skip(1).filter_map(|rest| rest.split('}').next());
    let counts =
        bounds.filter_map(|it| it.split(',').filter_map(|n| n.trim().parse::<usize>().ok()).max());
    counts.fold(1, |all: usize, count| all.saturating_mul(count.max(1))).min(1 << 14)
        + pattern.len()
}

fn literal(literal: &Literal) -> Json {
    match literal {
        Literal::Int(number) => Json::Integer(*number),
        Literal::Float(number) => Json::Float(*number),
        Literal::String(text) => Json::String(text.as_str().into()),
        Literal::Bool(value) => Json::Bool(*value),
        Literal::Null => Json::Null,
    }
}

impl<'j> Selection<'j> {
    /// Whether the value `current` passes a filter.
    pub(super) fn holds(&mut self, filter: &Filter, current: &'j Json) -> Result<bool, JsonError> {
        self.spend(1)?;
        match filter {
            Filter::Or(all) => {
                all.iter().try_fold(false, |any, it| Ok(any || self.holds(it, current)?))
            }
            Filter::And(all) => {
                all.iter().try_fold(true, |each, it| Ok(each && self.holds(it, current)?))
            }
            Filter::Atom(FilterAtom::Filter { expr, not }) => {
                Ok(self.holds(expr, current)? != *not)
            }
            Filter::Atom(FilterAtom::Test { expr, not }) => Ok(*not
                != match &**expr {
                    Test::Function(call) => {
                        self.call(call, current)?.as_deref() == Some(&Json::Bool(true))
                    }
                    query => !self.nodes(query, current)?.is_empty(),
                }),
            Filter::Atom(FilterAtom::Comparison(comparison)) => self.compare(comparison, current),
        }
    }

    fn compare(&mut self, comparison: &Comparison, current: &'j Json) -> Result<bool, JsonError> {
        let (left, right, accepts): (_, _, fn(Ordering) -> bool) = match comparison {
            Comparison::Eq(left, right) | Comparison::Ne(left, right) => {
                (left, right, Ordering::is_eq)
            }
            Comparison::Gt(left, right) => (left, right, Ordering::is_gt),
            Comparison::Gte(left, right) => (left, right, Ordering::is_ge),
            Comparison::Lt(left, right) => (left, right, Ordering::is_lt),
            Comparison::Lte(left, right) => (left, right, Ordering::is_le),
        };
        let is_negated = matches!(comparison, Comparison::Ne(..));
        let (lefts, rights) = (self.operands(left, current)?, self.operands(right, current)?);
        if lefts.is_empty() || rights.is_empty() {
            return Ok(is_negated);
        }
        for (left, right) in lefts.iter().flat_map(|left| rights.iter().map(move |it| (left, it))) {
            let is_same_type = left.type_name() == right.type_name();
            self.spend(1 + if is_same_type { left.content_bytes() / 64 } else { 0 })?;
            if order(left, right).is_some_and(accepts) != is_negated {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The values of one side of a comparison. There are several for a query with a wildcard, which
    /// `dialect` has put into `value(value(...))`.
    fn operands(
        &mut self,
        operand: &Comparable,
        current: &'j Json,
    ) -> Result<Vec<Cow<'j, Json>>, JsonError> {
        if let Comparable::Function(TestFunction::Value(FnArg::Test(outer))) = operand
            && let Test::Function(inner) = &**outer
            && let TestFunction::Value(FnArg::Test(query)) = &**inner
        {
            return self.nodes(query, current);
        }
        self.operand(operand, current).map(Vec::from_iter)
    }

    fn operand(
        &mut self,
        operand: &Comparable,
        current: &'j Json,
    ) -> Result<Operand<'j>, JsonError> {
        let (start, steps) = match operand {
            Comparable::Literal(value) => return Ok(Some(Cow::Owned(literal(value)))),
            Comparable::Function(call) => return self.call(call, current),
            Comparable::SingularQuery(SingularQuery::Current(steps)) => (current, steps),
            Comparable::SingularQuery(SingularQuery::Root(steps)) => (self.root, steps),
        };
        let found = steps.iter().try_fold(start, |value, step| {
            value.child(position_of(
                value,
                match step {
                    SingularQuerySegment::Name(name) => Ok(name),
                    SingularQuerySegment::Index(index) => Err(*index),
                },
            )?)
        });
        Ok(found.map(Cow::Borrowed))
    }

    fn nodes(&mut self, test: &Test, current: &'j Json) -> Result<Vec<Cow<'j, Json>>, JsonError> {
        let matches = match test {
            Test::RelQuery(segments) => self.all(current, segments)?,
            Test::AbsQuery(query) => self.all(self.root, &query.segments)?,
            Test::Function(call) => return Ok(Vec::from_iter(self.call(call, current)?)),
        };
        Ok(matches.into_iter().map(|it| Cow::Borrowed(it.value)).collect())
    }

    fn argument(&mut self, argument: &FnArg, current: &'j Json) -> Result<Operand<'j>, JsonError> {
        Ok(match argument {
            FnArg::Literal(value) => Some(Cow::Owned(literal(value))),
            FnArg::Test(test) => {
                <[_; 1]>::try_from(self.nodes(test, current)?).ok().map(|[only]| only)
            }
            FnArg::Filter(filter) => Some(Cow::Owned(Json::Bool(self.holds(filter, current)?))),
        })
    }

    fn call(&mut self, call: &TestFunction, current: &'j Json) -> Result<Operand<'j>, JsonError> {
        let count = |count: usize| Json::from(count as u64);
        let value = match call {
            TestFunction::Value(argument) => return self.argument(argument, current),
            TestFunction::Count(FnArg::Test(test)) => Some(count(self.nodes(test, current)?.len())),
            TestFunction::Length(argument) => match self.argument(argument, current)?.as_deref() {
                Some(Json::String(text)) => {
                    self.spend(text.len() / 64).map(|()| Some(count(text.chars().count())))?
                }
                Some(Json::Array(items)) => Some(count(items.len())),
                Some(Json::Object(members)) => Some(count(members.len())),
                _ => None,
            },
            TestFunction::Search(text, pattern) | TestFunction::Match(text, pattern) => {
                let (text, pattern) =
                    (self.argument(text, current)?, self.argument(pattern, current)?);
                Some(Json::Bool(match (text.as_deref(), pattern.as_deref(), call) {
                    (
                        Some(Json::String(text)),
                        Some(Json::String(pattern)),
                        TestFunction::Search(..),
                    ) => self.search(text, pattern)?,
                    (Some(Json::String(text)), Some(Json::String(pattern)), _) => {
                        self.search(text, &format!("^(?:{})$", &**pattern))?
                    }
                    _ => false,
                }))
            }
            _ => return Err(JsonError::Path("unknown function")),
        };
        Ok(value.map(Cow::Owned))
    }

    /// Whether a regular expression occurs in `text`. An invalid one matches nothing.
    fn search(&mut self, text: &str, pattern: &str) -> Result<bool, JsonError> {
        self.spend(pattern.len() / 8 + text.len().saturating_mul(pattern_states(pattern)) / 64)?;
        if let Some(regex) = self.patterns.iter().find(|regex| regex.as_str() == pattern) {
            return Ok(regex.is_match(text));
        }
        self.spend(PATTERN_COST)?;
        let Ok(regex) = RegexBuilder::new(pattern).size_limit(MAX_PATTERN_BYTES).build() else {
            return Ok(false);
        };
        self.patterns.truncate(CACHED_PATTERNS - 1);
        self.patterns.insert(0, regex);
        Ok(self.patterns[0].is_match(text))
    }
}
