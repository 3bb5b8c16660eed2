//! The paths of precompressed files that a match or an AccessPolicy names, such as `/a.sql.gz`.
//!
//! Only these are judged before they are sent in place of their originals. So other requests for a
//! precompressed file need no dry run.

use std::collections::HashSet;

use routing::config::CompiledConfig;
use routing::config::extension_filters::Encoding;
use routing::route::aliases::Alias;

use super::rule_plan::RulePlan;
use crate::files::extension;

/// The named paths of all hosts, with their punctuation decoded.
#[derive(Debug, Default)]
pub(crate) struct NamedSiblings(HashSet<Vec<u8>>);

impl NamedSiblings {
    pub(crate) fn of(config: &CompiledConfig, plans: &[RulePlan]) -> Self {
        let plans = plans.iter().filter_map(|plan| plan.filters.as_ref());
        if !plans.clone().any(|plan| plan.serves_files()) {
            return Self::default();
        }

        let rows = config.route_rows().filter(|row| row.path_type != "RegularExpression");
        let access_rules = plans.flat_map(|plan| &plan.access).flat_map(|access| &access.rules);
        let of_policies = access_rules.flat_map(|rule| &rule.paths).map(String::as_bytes);

        let paths = rows.map(|row| row.path.as_bytes()).chain(of_policies);
        Self(paths.filter(|path| has_sibling_extension(path)).map(decoded).collect())
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, path: &[u8]) -> bool {
        !path.is_empty() && self.0.contains(&decoded(path))
    }
}

/// Whether a path ends like that of a precompressed file.
pub(crate) fn has_sibling_extension(path: &[u8]) -> bool {
    Encoding::ALL.into_iter().any(|encoding| path.ends_with(extension(encoding)))
}

fn decoded(path: &[u8]) -> Vec<u8> {
    let mut decoded = Vec::new();
    Alias::Decoded.write(path, &mut decoded);
    decoded
}
