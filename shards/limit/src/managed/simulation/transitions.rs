//! Random sequences of policy edits, upgrades, restarts and joins, none of which may refill a quota.

use super::*;

const QUOTA: u32 = 20;
const MAX_NODES: usize = 6;
/// Requests per second at each process.
const LOAD: [usize; MAX_NODES + 1] = [200; MAX_NODES + 1];

fn quota(algorithm: Algorithm, scope: Scope) -> LimitRule {
    // The override makes a token bucket with `scope: node` a managed one.
    let overrides = [(b"api:other".as_slice().into(), None)].into();
    let period = Nanos(30 * 86_400_000 * MS);
    LimitRule { algorithm, period, overrides, ..token_bucket(scope, QUOTA, QUOTA) }
}

impl World {
    /// Applies a new rule to the nodes, one after the other.
    pub(super) fn edit(&mut self, rule: LimitRule, load: &[usize]) {
        self.policies = Arc::new(Policies::default().with_rules(vec![rule]));
        let first = self.rng.below(self.nodes.len());
        for index in (first..self.nodes.len()).chain(0..first) {
            let now = self.now(index).mono;
            self.nodes[index].set_policies(&self.policies, now);
            let delay_ms = self.rng.between(1, 40) as u64;
            self.run(delay_ms, load);
        }
    }

    /// Replaces the simulated node at `index` with a new, not yet running process that has loaded
    /// the node's saved buckets. Returns the old process.
    pub(super) fn replace(&mut self, index: usize) -> Node {
        let now = self.now(index);
        self.nodes[index].process.router.begin(Barrier::Save);
        while !self.nodes[index].process.router.is_reached() {
            self.step(index, 0);
        }
        let close = |to| (self.time_ms + self.delay_ms, index, to, Vec::new());
        self.network.extend((0..self.nodes.len()).map(close));
        let (epoch, disk) = (self.nodes[index].epoch, self.nodes[index].disk.clone());
        let mut new = Node { epoch, disk, is_running: false, ..self.boot() };
        for (name, (state, saved_ms)) in &new.disk {
            let owner = new.process.owner(name);
            new.process.shards[owner].restore(
                name,
                state,
                Nanos((self.time_ms - saved_ms) * MS),
                now,
            );
        }
        std::mem::replace(&mut self.nodes[index], new)
    }

    fn start_after_a_while(&mut self, index: usize) {
        let delay_ms = self.rng.between(10, 1_200) as u64;
        self.run(delay_ms, &LOAD);
        let now = self.now(index);
        self.nodes[index].process.await_members(now);
        self.nodes[index].is_running = true;
    }

    fn upgrade(&mut self, index: usize) {
        let now = self.now(index);
        self.nodes[index].process.router.begin(Barrier::Pause);
        let mut old = Node { is_guest: true, ..self.replace(index) };
        old.process.router.become_guest(now.mono);
        self.nodes.push(old);
        self.start_after_a_while(index);
        self.run(1_000, &LOAD);
        let guest = self.nodes.len() - 1;
        self.nodes.pop();
        self.network.retain(|(_, from, to, _)| ![*from, *to].contains(&guest));
    }
}

#[test]
#[ignore = "all: slow"]
fn no_transition_refills_a_quota() {
    let algorithms = [Algorithm::FixedWindow, Algorithm::SlidingLog, Algorithm::TokenBucket];
    let scopes = [Scope::Strict, Scope::Eventual, Scope::Node];
    for seed in 0..45 {
        let mut rng = Rng::new(seed);
        let (algorithm, mut scope) = (*rng.pick(&algorithms), scopes[seed as usize % 3]);
        let mut world =
            World::new(seed, rng.between(2, 4), *rng.pick(&[1, 20]), quota(algorithm, scope));
        world.bucket = format!("api:{seed}").into();
        (world.is_spread, world.stall_percent) = (true, 20);
        world.run(2_500, &[200]);
        if scope == Scope::Node {
            scope = *rng.pick(&scopes[..2]);
            world.edit(quota(algorithm, scope), &[200]);
            world.run(1_000, &[200]);
        }
        let mut steps = Vec::new();
        for _ in 0..6 {
            let index = rng.below(world.nodes.len());
            match rng.below(4) {
                0 => {
                    steps.push(format!("upgrade {index}"));
                    world.upgrade(index);
                }
                1 => {
                    steps.push(format!("restart {index}"));
                    world.replace(index);
                    world.start_after_a_while(index);
                }
                // With `scope: node`, a further node has a quota of its own.
                2 if scope != Scope::Node && world.nodes.len() < MAX_NODES => {
                    steps.push("join".into());
                    let joining = world.boot();
                    world.nodes.push(joining);
                }
                _ => {
                    scope = *rng.pick(&scopes);
                    steps.push(format!("{scope:?}"));
                    world.edit(quota(algorithm, scope), &LOAD);
                }
            }
            world.run(rng.between(700, 1_500) as u64, &LOAD);
            assert_eq!(world.total(), u64::from(QUOTA), "seed {seed}: {steps:?}");
        }
        world.assert_all_answered();
    }
}

#[test]
#[ignore = "all: slow"]
fn members_that_leave_together_hand_all_buckets_over() {
    for seed in 0..24 {
        let scope = [Scope::Strict, Scope::Eventual][seed as usize % 2];
        // A period of 50 s is too short to be copied between members that stay.
        let period = Nanos([50_000, 86_400_000][seed as usize / 2 % 2] * MS);
        let rule = LimitRule { period, ..quota(Algorithm::SlidingLog, scope) };
        let mut world = World::new(seed, 4, 1, rule);
        world.bucket = format!("api:{seed}").into();
        (world.is_spread, world.stall_percent) = (true, 20);
        world.run(2_000, &[200]);
        world.leaving = vec![0, 1, 2];
        world.run(2_500, &LOAD);
        world.nodes[..3].iter_mut().for_each(|node| node.is_running = false);
        world.run(1_000, &LOAD);
        assert_eq!(world.total(), u64::from(QUOTA), "seed {seed}");
        world.assert_all_answered();
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_raised_burst_is_added_once_in_the_whole_cluster() {
    for seed in 0..12 {
        let scope = [Scope::Strict, Scope::Eventual][seed as usize % 2];
        let mut rule = quota(Algorithm::TokenBucket, scope);
        let mut world = World::new(seed, 3, 1, rule.clone());
        world.bucket = format!("api:{seed}").into();
        world.run(2_500, &[200]);
        rule.quota.burst = 5 * QUOTA;
        world.edit(rule, &[200]);
        world.run(2_500, &[200]);
        for index in 0..3 {
            world.replace(index);
            world.start_after_a_while(index);
            world.run(1_500, &LOAD);
        }
        assert_eq!(world.total(), u64::from(5 * QUOTA), "seed {seed}");
    }
}
