//! Clusters that share a limit, 80 ms apart, under overload, partitions and crashes.

use super::*;
use crate::Algorithm::{FixedWindow, SlidingWindow, TokenBucket};

const ONE_WAY_MS: u64 = 40;
const CALL_TIMEOUT_MS: u64 = 2_000;
const RATE: u32 = 300;
const NAMES: [&str; 3] = ["east", "west", "asia"];

/// A node, by the numbers of its cluster and within it.
type Address = (usize, usize);

/// A call from a node to the cluster `to`.
struct Trip {
    from: Address,
    to: usize,
    sent_ms: u64,
    stage: Stage,
}

enum Stage {
    Request(Vec<u8>),
    /// The node `.0` of the called cluster has given it the number `.1`.
    Served(usize, u64),
    /// The response, and when it arrives.
    Response(Vec<u8>, u64),
}

struct Regions {
    clusters: Vec<World>,
    trips: Vec<Trip>,
    /// The cluster that reaches no other.
    cut: Option<usize>,
    time_ms: u64,
}

fn shared(algorithm: Algorithm, rate: u32, period_ms: u64) -> LimitRule {
    let (period, give_up_after) = (Nanos(period_ms * MS), Nanos(30_000 * MS));
    LimitRule { algorithm, period, give_up_after, ..token_bucket(Scope::Strict, rate, rate) }
}

impl Regions {
    /// Starts clusters with these numbers of nodes, and waits until they have met.
    fn new(seed: u64, sizes: &[usize], rule: &LimitRule) -> Self {
        let cluster = |(index, size): (usize, &usize)| {
            let others = (0..sizes.len()).filter(|other| *other != index);
            let shared_with = others.map(|other| NAMES[other].into()).collect();
            World::new(seed * 3 + index as u64, *size, 1, LimitRule { shared_with, ..rule.clone() })
        };
        let clusters = sizes.iter().enumerate().map(cluster).collect();
        let mut regions = Self { clusters, trips: Vec::new(), cut: None, time_ms: 0 };
        regions.run(1_000, &[]);
        regions
    }

    /// Runs with `load[n]` requests per second in cluster `n`, and returns what each admits.
    fn run(&mut self, duration_ms: u64, load: &[usize]) -> Vec<u64> {
        let before = Vec::from_iter(self.clusters.iter().map(World::total));
        for _ in 0..duration_ms {
            self.time_ms += 1;
            for (index, cluster) in self.clusters.iter_mut().enumerate() {
                let (size, load) = (cluster.nodes.len(), load.get(index).copied().unwrap_or(0));
                cluster.run(1, &vec![load / size; size]);
            }
            self.collect_calls();
            let mut trips = std::mem::take(&mut self.trips);
            trips.retain_mut(|trip| self.advance(trip));
            self.trips = trips;
        }
        self.clusters.iter().zip(before).map(|(cluster, before)| cluster.total() - before).collect()
    }

    fn collect_calls(&mut self) {
        for (cluster, world) in self.clusters.iter_mut().enumerate() {
            for (node, router) in
                world.nodes.iter_mut().map(|it| &mut it.process.router).enumerate()
            {
                for call in router.take_calls() {
                    let to = NAMES.iter().position(|name| *name == call.cluster).unwrap();
                    let stage = Stage::Request(call.body);
                    self.trips.push(Trip {
                        from: (cluster, node),
                        to,
                        sent_ms: self.time_ms,
                        stage,
                    });
                }
                for (number, response) in router.take_responses() {
                    let is_answered = |trip: &&mut Trip| {
                        trip.to == cluster
                            && matches!(trip.stage, Stage::Served(a, b) if (a, b) == (node, number))
                    };
                    if let Some(trip) = self.trips.iter_mut().find(is_answered) {
                        trip.stage = Stage::Response(response, self.time_ms + ONE_WAY_MS);
                    }
                }
            }
        }
    }

    /// Moves a call on, and returns whether it is still in flight.
    fn advance(&mut self, trip: &mut Trip) -> bool {
        let is_open = self.cut.is_none_or(|cut| cut != trip.to && cut != trip.from.0);
        let response = match &trip.stage {
            Stage::Request(body) if is_open && self.time_ms == trip.sent_ms + ONE_WAY_MS => {
                let world = &mut self.clusters[trip.to];
                let running =
                    Vec::from_iter((0..world.nodes.len()).filter(|n| world.nodes[*n].is_running));
                let node = *world.rng.pick(&running);
                let now = world.now(node).mono;
                let number = world.nodes[node].process.router.serve_call(body, now).unwrap();
                trip.stage = Stage::Served(node, number);
                return true;
            }
            Stage::Response(body, arrives) if is_open && self.time_ms == *arrives => {
                Some(&body[..])
            }
            _ if self.time_ms < trip.sent_ms + CALL_TIMEOUT_MS => return true,
            _ => None,
        };
        let (world, node) = (&mut self.clusters[trip.from.0], trip.from.1);
        let now = world.now(node).mono;
        world.nodes[node].process.router.finish_call(NAMES[trip.to], response, now);
        false
    }

    fn total(&self) -> u64 {
        self.clusters.iter().map(World::total).sum()
    }

    fn waiting(&self) -> u64 {
        self.clusters
            .iter()
            .flat_map(|it| &it.nodes)
            .filter(|it| it.is_running)
            .map(|it| it.waiting)
            .sum()
    }

    /// What each cluster admits in `seconds`, in percent of [`RATE`].
    fn shares(&mut self, seconds: u64, load: &[usize]) -> Vec<u64> {
        let admitted = self.run(seconds * 1_000, load);
        admitted.iter().map(|count| 100 * count / (seconds * u64::from(RATE))).collect()
    }
}

#[test]
#[ignore = "ci: slow"]
fn overloaded_clusters_admit_the_limit_together() {
    let mut failures = Vec::new();
    for algorithm in [TokenBucket, FixedWindow, SlidingWindow] {
        for (sizes, load, expected) in [
            (&[1, 2][..], &[540, 60][..], 93..=103),
            (&[1, 1], &[3_000, 3_000], 93..=103),
            (&[1, 1, 1], &[1_000, 1_000, 1_000], 90..=110),
        ] {
            let mut regions = Regions::new(1, sizes, &shared(algorithm, RATE, 1_000));
            regions.run(2_000, load);
            let shares = regions.shares(4, load);
            println!("{algorithm:?}, {load:?}: {shares:?}");
            if !expected.contains(&shares.iter().sum::<u64>())
                || shares.iter().any(|share| *share < 3)
            {
                failures.push(format!("{algorithm:?}, {load:?}: {shares:?}"));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
#[ignore = "ci: slow"]
fn no_request_waits_at_half_of_the_limit() {
    for algorithm in [TokenBucket, FixedWindow, SlidingWindow] {
        let mut regions = Regions::new(2, &[1, 1], &shared(algorithm, RATE, 1_000));
        for _ in 0..2_500 {
            regions.run(1, &[130, 20]);
            assert_eq!(regions.waiting(), 0, "{algorithm:?}");
        }
        let decisions: u64 = regions.clusters.iter().map(|cluster| cluster.decisions).sum();
        assert_eq!(regions.total(), decisions, "{algorithm:?}");
    }
}

#[test]
fn one_cluster_gets_a_whole_burst_within_a_second() {
    let mut regions = Regions::new(3, &[1, 1], &shared(TokenBucket, 64, 3_600_000));
    regions.run(1, &[100_000]);
    assert_eq!((regions.total(), regions.waiting()), (32, 32));
    regions.run(1_050, &[]);
    assert!(regions.total() >= 62 && regions.waiting() == 0, "{}", regions.total());
}

#[test]
#[ignore = "ci: slow"]
fn the_sides_of_a_partition_share_the_rate_without_waiting_until_they_give_up() {
    for algorithm in [TokenBucket, FixedWindow] {
        let rule = LimitRule { give_up_after: Nanos(5_000 * MS), ..shared(algorithm, RATE, 1_000) };
        let (mut regions, load) = (Regions::new(4, &[1, 1], &rule), [900, 900]);
        regions.run(1_000, &load);
        regions.cut = Some(0);
        regions.run(2_000, &load);
        let shares = regions.shares(3, &load);
        assert!(shares.iter().all(|it| (45..=55).contains(it)), "{algorithm:?}: {shares:?}");
        assert_eq!(regions.waiting(), 0);
        regions.run(2_000, &load);
        let shares = regions.shares(1, &load);
        assert!(shares.iter().all(|it| (90..=110).contains(it)), "{algorithm:?}: {shares:?}");
        regions.cut = None;
        regions.run(4_000, &load);
        let shares = regions.shares(2, &load);
        let is_fair = shares.iter().all(|share| *share >= 10);
        assert!(is_fair && shares.iter().sum::<u64>() <= 105, "{algorithm:?}: {shares:?}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_quota_holds_under_random_partitions_and_crashes() {
    const QUOTA: u32 = 400;
    const LOAD: usize = 40;
    for seed in 0..6 {
        let algorithm = [TokenBucket, FixedWindow, SlidingWindow][seed as usize % 3];
        let mut regions = Regions::new(seed, &[3, 1], &shared(algorithm, QUOTA, 86_400_000));
        let (mut rng, crashes) = (Rng::new(seed), seed >= 3);
        for step in 0..5 {
            regions.cut = rng.chance(40).then_some(0);
            if crashes && step == 2 {
                let home = regions.clusters[0].home();
                regions.clusters[0].nodes[home].is_running = false;
            }
            regions.run(rng.between(200, 1_200) as u64, &[LOAD * rng.between(0, 3), LOAD]);
        }
        regions.cut = None;
        regions.run(2_500, &[]);
        regions.run(2_000, &[600, 300]);
        // A crash forgets a second of usage, and the request that a cut has left undecided.
        let allowed = u64::from(QUOTA) + 1 + if crashes { 4 * LOAD as u64 } else { 0 };
        assert!(
            (u64::from(QUOTA) - 5..=allowed).contains(&regions.total()),
            "seed {seed}: {}",
            regions.total()
        );
    }
}

#[test]
fn a_reset_reaches_the_other_cluster_after_a_partition() {
    let mut regions = Regions::new(5, &[1, 1], &shared(FixedWindow, 20, 86_400_000));
    regions.run(1_500, &[100]);
    regions.cut = Some(0);
    regions.clusters[0].nodes[0].limiters[0].submit(BUCKET, Operation::Reset, Waiter::Nobody);
    regions.run(500, &[]);
    regions.cut = None;
    assert_eq!(regions.run(100, &[0, 100]), [0, 0]);
    regions.run(2_500, &[]);
    assert_eq!(regions.run(1_500, &[0, 100]), [0, 20]);
}

#[test]
#[ignore = "ci: slow"]
fn a_rebuilt_cluster_learns_the_usage_of_both_sides() {
    for algorithm in [TokenBucket, FixedWindow, SlidingWindow] {
        for load in [[100, 0], [0, 100]] {
            let rule = shared(algorithm, 20, 86_400_000);
            let mut regions = Regions::new(8, &[1, 1], &rule);
            regions.run(1_500, &load);
            regions.run(1_500, &[]);
            assert_eq!(regions.total(), 20);
            regions.cut = Some(1);
            regions.run(2_500, &[]);
            regions.trips.retain(|trip| trip.from.0 != 1);
            let shared_with = vec![NAMES[0].into()];
            regions.clusters[1] = World::new(99, 1, 1, LimitRule { shared_with, ..rule });
            regions.cut = None;
            regions.run(3_000, &[]);
            assert_eq!(regions.run(1_000, &[0, 100]), [0, 0], "{algorithm:?}, {load:?}");
        }
    }
}

#[test]
fn a_cluster_with_another_period_confirms_nothing() {
    let rule = shared(FixedWindow, 20, 86_400_000);
    let mut regions = Regions::new(6, &[1, 1], &rule);
    let shared_with = vec![NAMES[0].into()];
    regions.clusters[1].edit(LimitRule { shared_with, period: Nanos(3_600_000 * MS), ..rule }, &[]);
    regions.run(500, &[]);
    assert_eq!(regions.run(1_000, &[100, 100]), [10, 10]);
}

#[test]
fn another_cluster_can_send_only_the_buckets_of_shared_limits() {
    let mut world = World::new(7, 1, 1, token_bucket(Scope::Strict, 5, 5));
    let mut reset = Vec::new();
    Message::Request(0, BUCKET, Operation::Reset).encode(&mut reset);
    for request in [&reset[..], &reset[..7], &[1, 0, 0, 0, 7]] {
        assert!(world.nodes[0].process.router.serve_call(request, Nanos(0)).is_err());
    }
}
