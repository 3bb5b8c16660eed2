//! The settings of the HeaderRules filter, and the conditions that it shares with Reroute and
//! TryFiles. The types are stored unchanged in the compiled configuration (an rkyv archive).

#![forbid(unsafe_code)]

use rkyv::{Archive, Deserialize, Serialize};

use super::template::{Template, Variable};

/// Changes headers depending on conditions.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct HeaderRules {
    /// The rules for the request, which all have [`HeaderAction::Set`].
    pub request: Vec<HeaderRule>,
    /// The rules for the response. Each one sees the results of the earlier ones.
    pub response: Vec<HeaderRule>,
}

/// A change of one header.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct HeaderRule {
    /// The name of the header.
    pub name: String,
    /// What is done with the value.
    pub action: HeaderAction,
    /// The response statuses to which the rule applies. Empty for all.
    pub statuses: Vec<u16>,
    /// The first case whose conditions hold gives the value. Without one, the header stays.
    pub cases: Vec<Case>,
}

/// The effect of a [`HeaderRule`].
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeaderAction {
    /// Replaces all lines of the header.
    Set,
    /// Adds a line.
    Add,
    /// Adds a line before the others.
    Prepend,
    /// Sets the header to the HTTP date that is this many seconds away.
    SetDate,
    /// Replaces each match of the case's last condition, in each line of the header.
    Replace,
}

/// A value of a [`HeaderRule`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Case {
    /// The conditions, which must all hold.
    pub when: Vec<Condition>,
    /// The value. It may use the groups of the last condition.
    pub value: Template,
}

/// A test of a request or a response.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// The text to test.
    pub input: Input,
    /// The comparison.
    pub test: Test,
    /// Whether the condition holds if the comparison fails.
    pub is_negated: bool,
}

/// The text that a [`Condition`] tests.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// The result of a template.
    Text(Template),
    /// Any line of a request header as it was received. A missing header is empty.
    Header(String),
    /// A header of the response, with its lines joined.
    ResponseHeader(String),
}

/// The comparison of a [`Condition`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Test {
    /// The input is this text, in upper or lower case.
    Equals(String),
    /// The input contains a match of this regular expression.
    Pattern(String),
}

impl HeaderRule {
    /// The attributes of the request on which the rule's result depends.
    pub fn variables(&self) -> impl Iterator<Item = Variable> {
        let values = self.cases.iter().flat_map(|case| case.value.variables());
        let conditions = self.cases.iter().flat_map(|case| &case.when);

        values.chain(conditions.flat_map(Condition::variables))
    }
}

impl Condition {
    /// The attributes of the request that the condition tests.
    #[must_use]
    pub fn variables(&self) -> Vec<Variable> {
        match &self.input {
            Input::Text(template) => template.variables().collect(),
            Input::Header(name) => vec![Variable::Header(name.clone())],
            Input::ResponseHeader(_) => Vec::new(),
        }
    }
}
