//! Names the consumer that was refused for lack of a resource, and the one that holds most of it.

use super::kinds;
use crate::api::{Budget, Problem};
use crate::cluster::health::NodeHealth;

/// The clients whose refusal at a limit of their own is only `connections_refused`.
const CLIENTS: [&str; 3] = ["redis_clients", "http_clients", "tcp_clients"];

/// One problem for each resource of the node `subject` that has recently run out.
pub(super) fn problems(subject: &str, health: &NodeHealth) -> impl Iterator<Item = Problem> {
    let resources = health.budgets.chunk_by(|a, b| a.resource == b.resource);
    let causes = resources.filter_map(|budgets| cause(budgets, health.keys_lack_memory));

    causes.map(move |cause| kinds::BUDGET_EXHAUSTED.problem(subject, cause))
}

/// Describes the recent refusals among the budgets of one resource, if there are any.
fn cause(budgets: &[Budget], keys_lack_memory: bool) -> Option<String> {
    let all = budgets.iter().find(|it| it.consumer == Budget::ALL);
    let is_nearly_used_up =
        all.is_some_and(|all| all.limit.is_some_and(|it| all.used >= it - it / 4));

    // `maxmemory` and `maxclients` are no shortage of the node, and have problems of their own.
    let is_new = |it: &&Budget| match (&*it.resource, &*it.consumer) {
        (Budget::MEMORY, "keys") => keys_lack_memory,
        (Budget::DESCRIPTORS, consumer) if CLIENTS.contains(&consumer) => is_nearly_used_up,
        _ => true,
    };
    let describe = |it: &Budget| {
        let consumer = if it.consumer == Budget::ALL { "new connections" } else { &it.consumer };
        let holder = it.holder.as_ref().map(|holder| format!(", most held by {holder}"));
        format!("{consumer} ({}{})", it.recently_refused, holder.unwrap_or_default())
    };
    let refused = budgets.iter().filter(|it| it.recently_refused > 0).filter(is_new);
    let refused: Vec<String> = refused.map(describe).collect();

    let first = budgets.first().filter(|_| !refused.is_empty())?;
    let mut cause = format!("lacks {}, and has refused {}", first.resource, refused.join(", "));

    cause.extend(largest_holder(budgets, &first.resource));
    Some(cause)
}

/// The end of a cause that names the largest holder of `resource`, if that holds a notable part.
pub(super) fn largest_holder(budgets: &[Budget], resource: &str) -> Option<String> {
    let rows = || budgets.iter().filter(|it| it.resource == resource);
    let total = rows().find(|it| it.consumer == Budget::ALL).map_or(0, |all| all.used);
    let largest = rows().filter(|it| it.consumer != Budget::ALL).max_by_key(|it| it.used)?;

    // On the disk and in memory, much belongs to no listed consumer.
    (largest.used > total / 4).then(|| {
        let used = largest.format(largest.used);
        format!("; the largest holder is {}, with {used}", largest.consumer)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_refused_consumer_and_the_largest_holder_are_named() {
        let row = |resource, consumer, used, recently_refused| Budget {
            recently_refused,
            ..Budget::new(resource, consumer, used)
        };
        let budgets = vec![
            row(Budget::MEMORY, "keys", 9, 5),
            row(Budget::DESCRIPTORS, Budget::ALL, 960, 2),
            row(Budget::DESCRIPTORS, "http_clients", 600, 1),
            row(Budget::DESCRIPTORS, "backends", 360, 7),
            row(Budget::DISK, Budget::ALL, 100 << 20, 0),
            row(Budget::DISK, "job_output", 1 << 20, 3).held_by(Some("Job mail".into())),
        ];

        let health = NodeHealth { budgets, ..NodeHealth::default() };
        let causes: Vec<_> = problems("Node 1", &health).map(|it| it.cause).collect();

        let descriptors = "lacks descriptors, and has refused new connections (2), backends (7); \
                           the largest holder is http_clients, with 600";
        assert_eq!(
            causes,
            [descriptors, "lacks disk, and has refused job_output (3, most held by Job mail)"]
        );
    }
}
