//! Handles a shard's mail: frames of other shards and nodes, and the orders of the limit service.

use std::sync::Arc;

use base::time::{Nanos, Now};

use super::Coordinator;
use super::admission::Requester;
use super::exchange::Resend;
use crate::Scope;
use crate::managed::mail::{Barrier, Mail, Notice, Order, Peer};
use crate::managed::protocol::{Message, Operation, Outcome, split_frame};
use crate::managed::view::View;

/// Bytes of a frame that take about as long to handle as one request.
const BYTES_PER_REQUEST: usize = 64;

impl<T: Copy> Coordinator<T> {
    /// Handles mail until `budget`, a number of requests, is used up. Returns whether the mail is
    /// finished; otherwise it must be passed again before any other.
    pub fn receive(&mut self, mail: &mut Mail, budget: &mut usize, now: Now) -> bool {
        for stream in &mut mail.streams {
            while let Some((frame, _)) = split_frame(&stream.frames[stream.read..]) {
                if *budget == 0 {
                    return false;
                }
                *budget = budget.saturating_sub(frame.len().div_ceil(BYTES_PER_REQUEST));
                stream.read += frame.len();
                if let Some(message) = Message::decode(&frame[4..]) {
                    self.receive_message(stream.peer, message, now);
                }
            }
        }
        mail.orders.drain(..).for_each(|order| self.apply_order(order, now));
        true
    }

    fn receive_message(&mut self, from: Peer, message: Message<'_>, now: Now) {
        let member = from.member();
        match message {
            Message::Request(0, name, operation) => {
                self.execute(name, operation, member, now);
            }
            Message::Request(id, name, operation) => {
                self.serve(Requester::Peer(from, id), name, operation, now)
            }
            Message::Share(shared) => self.receive_share(from, shared, now),
            Message::Confirm(shared) => self.receive_confirmation(from, shared, now),
            Message::Response(id, outcome) => self.receive_response(from, id, outcome, now),
            Message::Copy(name, state) => {
                let Some(rule) = self.policies.managed(name) else { return };
                // Eventual copies go back and forth, and would lose the refill of each trip.
                let sender = member.filter(|_| rule.scope == Scope::Eventual);
                let age =
                    sender.and_then(|it| self.view.member(it)).map_or(Nanos(0), |it| it.delay);
                self.passes.count_change();
                if self.store.merge(rule, name, state, age, now) && rule.is_shared() {
                    self.store.forget_confirmations(name);
                    if self.view.home(name) == self.view.own.id {
                        self.store.queue_share(name);
                    }
                }
            }
            Message::Report(name, tally, tokens) => member
                .into_iter()
                .for_each(|it| self.receive_report(it, name, (tally, tokens), now)),
            Message::Fetch(name) => self.respond_with_copy(from, name, now.mono),
            Message::Ping(..) | Message::Pong(..) => {} // the limit service handles them
        }
    }

    fn receive_response(&mut self, from: Peer, id: u64, outcome: Option<Outcome>, now: Now) {
        let request = self.forwarded.take(from, id);
        if let Some(request) = request.as_ref().filter(|_| from == Peer::Delegate) {
            self.settle_delegated_slot(&request.name, request.operation, outcome.is_some(), now);
        }

        match (request, outcome, from) {
            (Some(request), Some(outcome), _) => {
                if from == Peer::Delegate {
                    self.copy_delegated_level(&request.name, request.operation, &outcome, now);
                }
                self.output.done.push(&request.name, (request.tag, outcome));
                self.forwarded.recycle_name(request.name);
            }
            (Some(request), None, _) => {
                self.decide_on_node(request.tag, &request.name, request.operation, now)
            }
            (None, _, Peer::Member(member)) => self.settle_release(member, id, outcome),
            (None, ..) => {}
        }
    }

    fn apply_order(&mut self, order: Order, now: Now) {
        match order {
            Order::View(view) => self.set_view(view, now),
            Order::Probe => self.output.outbox.for_service().notices.push(Notice::Alive),
            Order::Reach(barrier) => {
                self.barrier = Some(barrier);
                match barrier {
                    Barrier::Sync => {}
                    Barrier::Pause => {
                        (self.transitions.is_paused, self.exchange.has_news) = (true, true)
                    }
                    Barrier::Save | Barrier::SaveAll => {
                        self.start_final_save(barrier == Barrier::SaveAll)
                    }
                }
            }
            Order::Inherit(name, state, age) => match self.policies.managed(&name) {
                Some(rule) => drop(self.store.merge(rule, &name, &state, age, now)),
                None => self.restore(&name, &state, age, now),
            },
            Order::Charge(name, tokens) => {
                self.execute(&name, Operation::Charge(tokens), None, now);
            }
        }
    }

    fn set_view(&mut self, view: Arc<View>, now: Now) {
        let old = std::mem::replace(&mut self.view, view);
        self.store.set_mixed(self.view.has_old_member);
        if self.view.is_guest() && !old.is_guest() {
            // A guest sends plain charges, since members do not know who it is.
            (self.store.origin, self.transitions.is_paused) = (None, false);
        }
        if self.view.resyncs != old.resyncs {
            self.passes.restart_resync();
        }
        if (self.view.losses, self.view.homes_moved) != (old.losses, old.homes_moved) {
            self.exchange.repeat(Resend::Unconfirmed);
        }
        if self.view.reconnections != old.reconnections {
            self.exchange.repeat(Resend::All);
        }
        self.follow_transitions(now.mono);
        if self.view.homes_moved != old.homes_moved || self.view.resyncs != old.resyncs {
            self.reroute(now);
        }
        self.resubmit_held(now);
    }

    /// Notifies the limit service if the step that it awaits is complete.
    pub(super) fn confirm_barrier(&mut self) {
        let Some(barrier) = self.barrier else { return };
        let is_reached = match barrier {
            Barrier::Sync => true,
            Barrier::Pause => {
                !self.forwarded.has_requests()
                    && !self.releases.awaits(|member| self.view.is_reachable(member))
            }
            Barrier::Save | Barrier::SaveAll => !self.passes.is_running(),
        };
        if is_reached {
            self.barrier = None;
            self.output.outbox.for_service().notices.push(Notice::Reached(barrier));
        }
    }
}
