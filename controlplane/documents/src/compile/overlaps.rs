//! Detects shadowed rules: HTTP routes with identical matches, of which only the first gets
//! requests.

use std::collections::BTreeSet;

use routing::config::{CompiledConfig, RouteRow, RuleView};

use crate::resources::model::Id;
use crate::resources::{Diagnostic, DocumentIndex, PROXY_FLAG, SourceLocation};

/// A rule that is shadowed by an earlier rule with the same match.
#[derive(Clone, Debug)]
pub(crate) struct Overlap {
    /// The route of the shadowed rule.
    route: Id,
    /// The route whose rule takes precedence and receives the requests.
    first: Id,
    /// The document kinds (such as `HTTPRoute`) of the shadowed route and of the route that takes
    /// precedence, in that order.
    kinds: [&'static str; 2],
    /// Names of the shadowed rule and of the rule that takes precedence, if both belong to the same
    /// route.
    rules: Option<[String; 2]>,
    /// The match that both rules have in common, such as `example.com/api`.
    requests: String,
}

/// Finds the rules that are shadowed by an earlier rule with the same match. Each pair of rules is
/// reported once.
pub(crate) fn overlaps(config: &CompiledConfig) -> Vec<Overlap> {
    let mut seen = BTreeSet::new();
    let rows = config.unreached_rows().filter(|(row, first)| seen.insert((row.rule, *first)));
    rows.map(|(row, first)| Overlap::of(&row, config.rule(row.rule), config.rule(first))).collect()
}

fn id(rule: RuleView<'_>) -> Id {
    let (namespace, name) = rule.route().split_once('/').unwrap_or(("default", rule.route()));
    Id { namespace: namespace.into(), name: name.into() }
}

impl Overlap {
    fn of(row: &RouteRow<'_>, rule: RuleView<'_>, first: RuleView<'_>) -> Self {
        let host = if row.host == "*" { "" } else { &row.host };
        let kinds =
            [rule, first].map(|rule| if rule.is_grpc() { "GRPCRoute" } else { "HTTPRoute" });
        let is_one = rule.route() == first.route() && kinds[0] == kinds[1];
        Self {
            kinds,
            route: id(rule),
            first: id(first),
            rules: is_one.then(|| [rule, first].map(|rule| rule.name().to_owned())),
            requests: format!("{host}{}", row.path),
        }
    }

    /// The warning about the shadowed rule, with the source location of one of the two routes.
    /// `None` if the document index `known` has neither.
    pub(crate) fn warning(&self, known: &DocumentIndex) -> Option<Diagnostic> {
        let [kind, first_kind] = self.kinds;
        let (own, first) = (known.place(kind, &self.route), known.place(first_kind, &self.first));
        let location = match own.or(first)? {
            place if *place.file == *PROXY_FLAG => SourceLocation::file(PROXY_FLAG),
            place => place.clone(),
        };
        let Self { route, first, rules, requests, .. } = self;
        let (who, other) = match rules {
            Some([rule, first]) => {
                (format!("rule {rule} of {kind} {route}"), format!("rule {first}"))
            }
            None => (format!("{kind} {route}"), format!("{first_kind} {first}")),
        };
        let text = format!(
            "{who} gets no requests for {requests}, since {other} has the same match and comes first"
        );
        Some(Diagnostic::new(&location, text))
    }
}
