//! Names the consumer that was refused for lack of a resource, and the one that holds most of it.

use super::kinds;
use crate::api::{Budget, Problem};

/// The refusals that `cache_full` and `connections_refused` report, by resource and consumer.
const REPORTED_ELSEWHERE: [(&str, &str); 4] = [
    (Budget::MEMORY, "keys"),
    (Budget::DESCRIPTORS, "redis_clients"),
    (Budget::DESCRIPTORS, "http_clients"),
    (Budget::DESCRIPTORS, "tcp_clients"),
];

/// One problem for each resource of the node `subject` that has recently run out.
pub(super) fn problems(subject: &str, budgets: &[Budget]) -> impl Iterator<Item = Problem> {
    let resources = budgets.chunk_by(|a, b| a.resource == b.resource);
    resources.filter_map(cause).map(move |cause| kinds::BUDGET_EXHAUSTED.problem(subject, cause))
}

/// Describes the recent refusals among the budgets of one resource, if there are any.
fn cause(budgets: &[Budget]) -> Option<String> {
    let is_new = |it: &&Budget| !REPORTED_ELSEWHERE.contains(&(&*it.resource, &*it.consumer));
    let describe = |it: &Budget| {
        let consumer = if it.consumer == Budget::ALL { "new connections" } else { &it.consumer };
        format!("{consumer} ({})", it.recently_refused)
    };
    let refused = budgets.iter().filter(|it| it.recently_refused > 0).filter(is_new);
    let refused: Vec<String> = refused.map(describe).collect();

    let first = budgets.first().filter(|_| !refused.is_empty())?;
    let mut cause = format!("lacks {}, and has refused {}", first.resource, refused.join(", "));

    // On the disk and in memory, much belongs to no listed consumer.
    let total = budgets.iter().find(|it| it.consumer == Budget::ALL).map_or(0, |all| all.used);
    let largest = budgets.iter().filter(|it| it.consumer != Budget::ALL).max_by_key(|it| it.used);
    if let Some(largest) = largest.filter(|it| it.used > total / 4) {
        let used = largest.format(largest.used);
        cause += &format!("; the largest holder is {}, with {used}", largest.consumer);
    }
    Some(cause)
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
        let budgets = [
            row(Budget::MEMORY, "keys", 9, 5),
            row(Budget::DESCRIPTORS, Budget::ALL, 960, 2),
            row(Budget::DESCRIPTORS, "http_clients", 600, 1),
            row(Budget::DESCRIPTORS, "backends", 360, 7),
            row(Budget::DISK, Budget::ALL, 100 << 20, 0),
            row(Budget::DISK, "job_output", 1 << 20, 3),
        ];

        let causes: Vec<_> = problems("Node 1", &budgets).map(|it| it.cause).collect();

        let descriptors = "lacks descriptors, and has refused new connections (2), backends (7); \
                           the largest holder is http_clients, with 600";
        assert_eq!(causes, [descriptors, "lacks disk, and has refused job_output (3)"]);
    }
}
