//! Formats the admission bounds of docs/proxy/rate-limits.md for a specific rate limit.

use std::time::Duration;

use controlplane::admin::limits::Guarantee;
use limit::managed::{LEASE_TIME, REPORT_INTERVAL};
use limit::{Algorithm, LimitRule, Scope};
use routing::config::limits::Enforcers;
use shards::time::Nanos;

fn period(rule: &LimitRule) -> String {
    let duration = || format!("{:?}", Duration::from_nanos(rule.period.0));
    rule.calendar.as_ref().map_or_else(duration, |calendar| calendar.describe())
}

/// Describes in words the maximum number of requests that a limit admits, if `deciders` nodes each
/// keep their own bucket, and tokens may be spent up to `delay` after they were taken.
fn bound(rule: &LimitRule, deciders: u64, delay: Nanos) -> String {
    let (rate, period) = (u64::from(rule.quota.rate) * deciders, period(rule));
    match rule.algorithm {
        Algorithm::TokenBucket => token_bound(rule, (deciders, deciders), delay),
        Algorithm::SlidingWindow => format!(
            "at most {rate} in each window of {period}, and {} in any {period} across two windows",
            2 * rate
        ),
        Algorithm::SlidingLog => format!("at most {rate} in any {period}"),
        Algorithm::FixedWindow => format!("at most {rate} in each window ({period})"),
        Algorithm::Concurrency => {
            format!("at most {rate} at a time that began in the last {period}")
        }
    }
}

fn token_bound(rule: &LimitRule, (bursts, rates): (u64, u64), delay: Nanos) -> String {
    let (rate, period) = (u128::from(rule.quota.rate), u128::from(rule.period.0.max(1)));
    let at_once = u128::from(rule.quota.burst) + (rate * u128::from(delay.0)).div_ceil(period);
    let per_second = (rate * u128::from(rates)) as f64 * 1e9 / period as f64;
    let per_second = (per_second * 1e6).ceil() / 1e6;
    format!("at most {} + {per_second} x T in any T seconds", at_once * u128::from(bursts))
}

pub(super) fn of(rule: &LimitRule, nodes: u64, round_trip: Nanos) -> Guarantee {
    let is_bucket = rule.algorithm == Algorithm::TokenBucket;
    let delay = LEASE_TIME.after(round_trip);
    let burst = rule.quota.burst;
    let (scope, normal, node_loss, partition) = match rule.scope {
        Scope::Node => {
            let delay = if rule.is_managed() { LEASE_TIME } else { Nanos(0) };
            let all = bound(rule, nodes, delay);
            let normal = format!("{} on each node; in total {all}", bound(rule, 1, delay));
            let restart = if rule.is_durable() { "a second of usage" } else { "its buckets" };
            let node_loss = format!("the same; a node that restarts loses {restart}");
            ("scope node", normal, node_loss, "the same, since each node counts alone".to_owned())
        }
        Scope::Strict => {
            let node_loss = if rule.is_durable() {
                format!(
                    "the last second of usage is lost, at most {burst}, for each change of home"
                )
            } else {
                format!("at most {burst} more for each change of home: the loss, and the return")
            };
            let sides = bound(rule, 2.min(nodes), delay);
            let partition = format!("each side keeps the normal bound; with two sides {sides}");
            ("scope cluster, strict", bound(rule, 1, delay), node_loss, partition)
        }
        Scope::Eventual => {
            let delay = delay.after(REPORT_INTERVAL);
            let (normal, sides) = if is_bucket {
                (
                    token_bound(rule, (nodes, 1), delay),
                    token_bound(rule, (nodes, 2.min(nodes)), delay),
                )
            } else {
                let (one, all) = (bound(rule, 1, delay), bound(rule, nodes, delay));
                let lag =
                    Duration::from_millis(REPORT_INTERVAL.after(round_trip).0.div_ceil(1_000_000));
                (format!("{one}, plus what other nodes admit within {lag:?}; always {all}"), all)
            };
            let node_loss = format!("the same; a node that restarts can add at most {burst}");
            let partition = format!("each side keeps the normal bound; with two sides {sides}");
            ("scope cluster, eventual", normal, node_loss, partition)
        }
    };
    let algorithm = format!("{:?}", rule.algorithm);
    let algorithm = algorithm[..1].to_lowercase() + &algorithm[1..];
    let numbers = match rule.algorithm {
        Algorithm::TokenBucket => {
            format!("{} per {}, burst {burst}", rule.quota.rate, period(rule))
        }
        Algorithm::Concurrency => format!("{burst} at a time"),
        _ => format!("{burst} per {}", period(rule)),
    };
    let summary = format!("{}: {algorithm}, {numbers}, {scope}, {nodes} node(s)", rule.name);
    Guarantee { summary, normal, node_loss, partition, notes: notes(rule, round_trip) }
}

/// Corrects the guarantee of a limit whose policy targets a Service.
pub(super) fn extend_to_sidecars(
    guarantee: &mut Guarantee,
    rule: &LimitRule,
    enforcers: Enforcers,
) {
    if enforcers == Enforcers::Nodes {
        return;
    }

    if rule.scope != Scope::Node {
        let alone = match rule.is_durable() {
            true => {
                "admits what it last saw left of a key's quota, and reports that later unless it first restarts without --data-dir"
            }
            false => "counts the whole limit by itself",
        };
        for bound in [&mut guarantee.node_loss, &mut guarantee.partition] {
            bound.push_str(&format!("; an instance that reaches no node {alone}"));
        }
        return;
    }

    let each = bound(rule, 1, if rule.is_managed() { LEASE_TIME } else { Nanos(0) });
    let counters = match enforcers {
        Enforcers::Both => "each instance and each node",
        _ => "each instance",
    };
    guarantee.summary.push_str(", counted by sidecars");
    guarantee.normal = format!("{each} on {counters}; the total grows with their number");
    guarantee.partition = format!("the same, since {counters} counts alone");

    if enforcers == Enforcers::Sidecars {
        guarantee.node_loss = "the same".into();
    }
    guarantee.notes.push(match rule.is_durable() {
        true => {
            "A sidecar that restarts loses a second of usage, or all without --data-dir.".into()
        }
        false => "A sidecar that restarts loses its buckets.".into(),
    });
}

fn notes(rule: &LimitRule, round_trip: Nanos) -> Vec<String> {
    let mut notes =
        vec![format!("The bounds count tokens for one key. A request takes {}.", rule.cost)];
    if rule.scope != Scope::Node {
        let millis = round_trip.0 as f64 / 1e6;
        notes.push(format!("The longest round trip from this node is {millis:.1} ms."));
    }
    if !rule.overrides.is_empty() {
        notes.push(format!("{} key(s) have an override with other numbers.", rule.overrides.len()));
    }
    if rule.has_grants() {
        notes
            .push("A busy shard holds up to 0.13 % of a key's quota, which counts as used.".into());
    }
    if rule.has_ledgers() {
        notes.push("After a partition, the usage of all sides is summed.".into());
    }
    if rule.is_dry_run {
        notes.push("This is a dry run: nothing is rejected.".into());
    }
    notes
}

#[cfg(test)]
mod tests {
    use limit::Quota;

    use super::*;

    #[test]
    fn bounds_have_the_numbers_of_the_limit() {
        let guarantee = |scope| {
            let (quota, period) = (Quota { rate: 1_000, burst: 200 }, Nanos::SECOND);
            of(&LimitRule { scope, quota, period, ..LimitRule::default() }, 3, Nanos(20_000_000))
        };
        assert_eq!(guarantee(Scope::Strict).normal, "at most 320 + 1000 x T in any T seconds");
        assert!(guarantee(Scope::Strict).partition.contains("640 + 2000 x T"));
        assert_eq!(guarantee(Scope::Eventual).normal, "at most 1110 + 1000 x T in any T seconds");
        assert!(guarantee(Scope::Node).normal.ends_with("600 + 3000 x T in any T seconds"));
    }
}
