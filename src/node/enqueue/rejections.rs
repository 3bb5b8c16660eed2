//! Counts and logs the requests that Enqueue filters reject. Many senders never repeat a webhook, so
//! the operator must learn of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use base::time::Nanos;
use proxy::ProxyError;
use proxy::enqueue::{EnqueuePlan, Rejection};
use routing::config::enqueue::{HmacFormat, SignatureScheme};

/// It must stay stable, because users' log filters depend on it.
const LOG_TARGET: &str = "corelane::node::enqueue::signature_log";

const WARNING_INTERVAL: Nanos = Nanos(60 * Nanos::SECOND.0);
/// The time after its latest rejection for which a reason is reported.
const RETENTION: Nanos = Nanos(600 * Nanos::SECOND.0);

/// The rejections of one route for one reason.
#[derive(Debug)]
struct Series {
    count: u64,
    expires: Nanos,
    next_warning: Nanos,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SeriesKey {
    route: Arc<str>,
    status: u16,
    reason: &'static str,
}

/// The recent rejections of all routes. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rejections(Arc<Mutex<BTreeMap<SeriesKey, Series>>>);

impl Rejections {
    fn series(&self) -> MutexGuard<'_, BTreeMap<SeriesKey, Series>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn record(&self, rejection: &Rejection, now: Nanos) {
        if self.count(&rejection.plan.route, rejection.error, now) {
            warn(&rejection.plan, rejection.error);
        }
    }

    /// Returns whether a warning is due.
    fn count(&self, route: &Arc<str>, error: ProxyError, now: Nanos) -> bool {
        let key = SeriesKey { route: route.clone(), status: error.status(), reason: error.label() };
        let mut all = self.series();
        if all.get(&key).is_none_or(|series| series.expires <= now) {
            all.retain(|_, series| now < series.expires);
        }

        let series = all.entry(key).or_insert(Series { count: 0, expires: now, next_warning: now });
        series.count += 1;
        series.expires = now.after(RETENTION);

        let is_due = series.next_warning <= now;
        if is_due {
            series.next_warning = now.after(WARNING_INTERVAL);
        }
        is_due
    }

    /// The numbers of recent rejections of up to `max_routes` routes, by route and by reason.
    pub(crate) fn recent(
        &self,
        max_routes: usize,
        now: Nanos,
    ) -> BTreeMap<String, BTreeMap<String, u64>> {
        let mut routes = BTreeMap::<String, BTreeMap<String, u64>>::new();

        for (key, series) in self.series().iter().filter(|(_, series)| now < series.expires) {
            if routes.len() < max_routes || routes.contains_key(&*key.route) {
                let reasons = routes.entry(key.route.to_string()).or_default();
                reasons.insert(format!("{} {}", key.status, key.reason), series.count);
            }
        }
        routes
    }
}

/// Names the only format of a signed time that is accepted, where the sender's may be another one.
fn time_format_hint(scheme: &SignatureScheme) -> String {
    match scheme {
        SignatureScheme::Hmac(HmacFormat { timestamp_header: Some(header), .. }) => format!(
            "; the header {header} must have Unix seconds, so a time in milliseconds or RFC 3339 is \
             rejected, too"
        ),
        _ => String::new(),
    }
}

fn warn(plan: &EnqueuePlan, error: ProxyError) {
    let route = &plan.route;

    match (&plan.settings.signature, error) {
        (Some(signature), ProxyError::BadSignature) => {
            let hint = match plan.keys.has_padded_key() {
                true => ", in which a key begins or ends with white space",
                false => "",
            };
            tracing::warn!(
                target: LOG_TARGET,
                "route {route} rejects webhooks whose signatures match no key of Secret {}; if they \
                 are genuine, correct that Secret{hint}, or the clocks{}",
                signature.secret,
                time_format_hint(&signature.scheme)
            );
        }
        _ => tracing::warn!(
                target: LOG_TARGET,
            "route {route} rejects webhooks with {} {}: {}",
            error.status(),
            error.label(),
            error.detail()
        ),
    }
}

#[cfg(test)]
mod tests {
    use ProxyError::{BadSignature, BodyTooLarge};

    use super::*;

    #[test]
    fn each_route_and_reason_warns_once_in_an_interval() {
        let rejections = Rejections::default();
        let [first, second] = ["default/a", "default/b"].map(Arc::<str>::from);

        assert!(rejections.count(&first, BadSignature, Nanos(0)));
        assert!(!rejections.count(&first, BadSignature, Nanos::SECOND));
        assert!(rejections.count(&first, BodyTooLarge, Nanos::SECOND));
        assert!(rejections.count(&second, BadSignature, Nanos::SECOND));
        assert!(rejections.count(&first, BadSignature, WARNING_INTERVAL));
    }

    #[test]
    fn a_reason_is_reported_until_it_has_been_quiet() {
        let rejections = Rejections::default();
        let route = Arc::from("default/a");
        rejections.count(&route, BodyTooLarge, Nanos(0));
        rejections.count(&route, BadSignature, Nanos(0));
        rejections.count(&route, BadSignature, Nanos::SECOND);

        let reasons = |now| Vec::from_iter(rejections.recent(1, now).into_values().flatten());
        assert_eq!(reasons(RETENTION), [("401 bad_signature".to_owned(), 2)]);

        rejections.count(&route, BodyTooLarge, RETENTION.after(RETENTION));
        assert_eq!(reasons(RETENTION.after(RETENTION)), [("413 body_too_large".to_owned(), 1)]);
    }
}
