//! Runs one shard in the middle of another shard's turn, as a second core would.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use shards::command::lookup;
use shards::time::Nanos;

use super::{Node, State};

/// An interruption of a shard's turn.
pub struct Preemption {
    /// The shard that runs meanwhile.
    pub other: usize,
    pub turns: usize,
    /// Number of clock reads of the interrupted shard before the interruption.
    pub reads: usize,
    /// Time that passes before the first of the `turns`.
    pub delay: Nanos,
}

impl Node {
    /// Lets the clock advance by `time` in each later SORT, whatever its list.
    pub fn slow_down_sorts(&mut self, time: Nanos) {
        let sort = lookup(b"sort").unwrap();
        let stats: Vec<_> = self.shards.iter().map(|it| it.control.shard_stats.clone()).collect();
        let count_sorts = move || stats.iter().map(|it| it.calls.of(sort).get()).sum::<u64>();

        let net = Rc::downgrade(&self.net);
        let seen = Cell::new(count_sorts());
        self.net.borrow_mut().preemption = Some(Rc::new(move || {
            let sorts = count_sorts();
            let span = Nanos((sorts - seen.replace(sorts)) * time.0);
            net.upgrade().unwrap().borrow_mut().advance(span);
        }));
    }

    /// Like [`Node::step`]. After `shard` has read its clock `reads` times, `other` has whole `turns`.
    /// No script may be running, since those turns would use its stack.
    pub fn step_preempted(&mut self, shard: usize, (other, turns): (usize, usize), reads: usize) {
        self.step_delayed(shard, Preemption { other, turns, reads, delay: Nanos(0) });
    }

    /// Like [`Node::step`]. Whenever `shard` reads its clock, `meanwhile` runs, and each other shard
    /// has a turn.
    pub fn step_beside(&mut self, shard: usize, meanwhile: Rc<dyn Fn()>) {
        let mut running = self.shards.remove(shard);
        let others = Rc::new(RefCell::new(std::mem::take(&mut self.shards)));

        let net = self.net.clone();
        let shared = others.clone();
        self.net.borrow_mut().preemption = Some(Rc::new(move || {
            // The others read their clocks, too.
            let Ok(mut others) = shared.try_borrow_mut() else { return };
            meanwhile();
            for other in others.iter_mut() {
                other.step(&net);
                other.step(&net);
            }
        }));
        running.step(&self.net);
        self.net.borrow_mut().preemption = None;

        self.shards = others.take();
        self.shards.insert(shard, running);
    }

    /// Like [`Node::step_preempted`], but time may pass before the other shard runs.
    pub fn step_delayed(&mut self, shard: usize, preemption: Preemption) {
        let Preemption { other, turns, reads, delay } = preemption;
        let preempting = Rc::new(RefCell::new(self.shards.remove(other)));
        let (net, runner, left) = (self.net.clone(), preempting.clone(), Cell::new(reads));
        self.net.borrow_mut().preemption = Some(Rc::new(move || {
            if left.replace(left.get().wrapping_sub(1)) == 0 {
                net.borrow_mut().advance(delay);
                let mut runner = runner.borrow_mut();
                for _ in 0..turns {
                    if runner.state == State::Working {
                        runner.step(&net);
                    }
                    runner.step(&net);
                }
            }
        }));
        self.step(shard - usize::from(other < shard));
        self.net.borrow_mut().preemption = None;
        self.shards.insert(other, Rc::into_inner(preempting).unwrap().into_inner());
    }
}
