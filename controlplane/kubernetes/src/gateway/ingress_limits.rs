//! Adds the rate limits of Ingresses to the configuration, for `--ingress-rate-limits`.

use std::collections::HashMap;
use std::ops::Range;

use documents::resources::model::Id;
use routing::config::input::{Limit, Rule};

use super::ingress_hosts::IngressState;
use super::ingresses::edit_options;
use crate::status::Problem;

/// The status of ingress-nginx for a request that is over a limit.
const LIMIT_STATUS: u16 = 503;

/// The indices of each Ingress's limits in the configuration; `None` if an annotation is malformed.
#[derive(Default)]
pub(super) struct LimitIndex<'s>(HashMap<&'s Id, Option<Range<usize>>>);

impl<'s> LimitIndex<'s> {
    /// Appends the limits of the Ingresses to `all`, and adds the Events of those without effect.
    pub(super) fn new(
        ingresses: &mut [IngressState<'s>],
        all: &mut Vec<Limit>,
        is_enabled: bool,
    ) -> Self {
        let mut index = Self::default();
        for ingress in ingresses {
            let IngressState { object, spec, .. } = *ingress;
            if !is_enabled || spec.canary.is_some() {
                let reason = if spec.canary.is_some() {
                    "on a canary, which has the limits of its main Ingress"
                } else {
                    "without the chart's value gateway.ingress.rateLimits (--ingress-rate-limits)"
                };
                for key in &spec.limits.keys {
                    let message = format!("{key} has no effect {reason}");
                    ingress.warn(Problem::new("UnsupportedAnnotation", message));
                }
                continue;
            }

            match &spec.limits.limits {
                Ok(limits) if limits.is_empty() => {}
                Ok(limits) => {
                    let start = all.len();
                    all.extend_from_slice(limits);
                    index.0.insert(&object.id, Some(start..all.len()));
                }
                Err(error) => {
                    let message = format!("{error}; requests get 500");
                    ingress.warn(Problem::new("InvalidAnnotation", message));
                    index.0.insert(&object.id, None);
                }
            }
        }
        index
    }

    pub(super) fn is_malformed(&self, ingress: &Id) -> bool {
        matches!(self.0.get(ingress), Some(None))
    }

    /// Adds the limits of an Ingress to one of its rules.
    pub(super) fn apply(&self, ingress: &Id, rule: &mut Rule) {
        if let Some(Some(indices)) = self.0.get(ingress) {
            rule.limits.extend(indices.clone());
            edit_options(rule, |options| options.limit_status = Some(LIMIT_STATUS));
        }
    }
}
