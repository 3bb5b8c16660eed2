//! Logs wrong webhook signatures at a bounded rate, so that a wrong Secret gets noticed.

use std::collections::HashMap;
use std::sync::Arc;

use base::time::Nanos;
use proxy::enqueue::EnqueuePlan;

const WARNING_INTERVAL: Nanos = Nanos(60 * Nanos::SECOND.0);

/// The time of the next warning for each route and Secret with a recent one.
#[derive(Default)]
pub(super) struct SignatureLog(HashMap<(Arc<str>, String), Nanos>);

impl SignatureLog {
    /// Records that a request to this filter had a signature that matches no key.
    pub(super) fn record(&mut self, plan: &EnqueuePlan, now: Nanos) {
        let Some(signature) = &plan.settings.signature else { return };

        if self.is_due(&plan.route, &signature.secret, now) {
            tracing::warn!(
                "route {} rejects webhooks whose signatures match no key of Secret {}; if they are \
                 genuine, correct that Secret",
                plan.route,
                signature.secret
            );
        }
    }

    fn is_due(&mut self, route: &Arc<str>, secret: &str, now: Nanos) -> bool {
        let key = (route.clone(), secret.to_owned());
        if self.0.get(&key).is_some_and(|next| now < *next) {
            return false;
        }

        self.0.retain(|_, next| now < *next);
        self.0.insert(key, now.after(WARNING_INTERVAL));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_route_warns_once_in_an_interval() {
        let mut log = SignatureLog::default();
        let [first, second] = ["default/a", "default/b"].map(Arc::<str>::from);

        assert!(log.is_due(&first, "keys", Nanos(0)));
        assert!(!log.is_due(&first, "keys", Nanos::SECOND));
        assert!(log.is_due(&second, "keys", Nanos::SECOND));
        assert!(log.is_due(&first, "keys", WARNING_INTERVAL));
    }
}
