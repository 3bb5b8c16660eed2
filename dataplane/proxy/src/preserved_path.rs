//! Decides which paths reach a backend as the client has spelled them.
//!
//! A path with dots beside an encoded slash has no normal form, since backends resolve it in
//! different ways. It is only forwarded where no decision of the proxy depends on the path.

#![forbid(unsafe_code)]

use http_codec::ParseError;
use routing::config::{KeyPart, PortId, RuleId};
use routing::route;

use super::ActiveConfig;

impl ActiveConfig {
    /// Whether the backends of a rule get the received spelling of a path that has a normal form.
    pub(super) fn preserves_path(&self, rule: RuleId) -> bool {
        self.preserves_all_paths || self.options(rule).is_some_and(|it| it.preserves_path)
    }

    /// Whether `--preserve-path` lets a request be matched although normalizing its path has failed
    /// with `error`. Its rule must then also pass [`Self::rule_ignores_path`].
    #[cold]
    pub(super) fn may_match_unnormalized(
        &self,
        port: PortId,
        host: &[u8],
        path: &[u8],
        error: ParseError,
    ) -> bool {
        // Dots before a parameter, as in `..;`, stay an error.
        self.preserves_all_paths
            && matches!(error, ParseError::HiddenDots)
            && !path.contains(&b';')
            && !route::depends_on_path(&self.config, port, host)
    }

    /// Whether no filter, policy or limit of a rule depends on the path.
    pub(super) fn rule_ignores_path(&self, rule: RuleId) -> bool {
        let filters = &self.rule_plans[rule.0 as usize].filters;
        let has_path_filter = filters.as_ref().is_some_and(|filters| {
            let mut rules = filters.access.iter().flat_map(|access| &access.rules);
            filters.uses_path() || rules.any(|rule| !rule.paths.is_empty())
        });

        let limits = || self.config.rule(rule).limits();
        let mut plans = limits().filter_map(|it| self.limit_plans[it.0 as usize].as_ref());
        let mut keys = limits().flat_map(|limit| self.config.limit(limit).keys());

        !has_path_filter
            && !keys.any(|key| key == KeyPart::Path)
            && !plans.any(|plan| plan.uses_path())
    }
}
