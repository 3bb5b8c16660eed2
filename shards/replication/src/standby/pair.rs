//! One node's part in a pairing: it follows the role in Raft, and proposes its changes.

use base::pairing::{PairRole, Pairing};
use base::replica_map::{Epoch, epoch_number};
use base::time::{Nanos, Now};

use super::cursor::LocalCatalog;
use super::peers::{CallError, PeerReport, Peers, PullResult};
use super::receiver::Receiver;
use super::sender::Sender;
use super::status::{PairProblem, PairStatus};
use super::switchover::{Step, Switchover, SwitchoverError};
use super::wire::{Pull, Response};
use super::{Access, LocalKeys, PrimaryView, StandbyAction, Tick, term_of};
use crate::context::PROPOSAL_RETRY;
use crate::log::Offset;
use crate::message::ResyncChunk;
use crate::millis;

/// How long a restarted source waits to learn whether its standby has been promoted.
const QUERY_TIMEOUT: Nanos = millis(2_000);
/// Time after which a silent cluster is a problem, and its last report starts no pairing.
const SILENCE_TIMEOUT: Nanos = millis(3_000);

/// The state of a primary, which ends with its epoch.
#[derive(Debug, Default)]
struct Leadership {
    epoch: Epoch,
    since: Nanos,
    sender: Sender,
    receiver: Option<Receiver>,
    catalog: Option<LocalCatalog>,
    /// A promotion that may still commit. The keys must not change until the version has.
    promotion: Option<Pairing>,
    /// The version of the last proposal, and its time.
    proposed: (u64, Nanos),
}

/// The standby protocol of one node. Call [`Pair::tick`] after each tick of the replicator.
#[derive(Debug, Default)]
pub struct Pair {
    pairing: Option<Pairing>,
    peers: Peers,
    /// When this process first knew of a pairing.
    paired_since: Option<Nanos>,
    /// When the current generation became known. No problem is reported at once.
    term_since: Nanos,
    primary: Option<Leadership>,
    switchover: Option<Switchover>,
    last_id: u64,
    actions: Vec<StandbyAction>,
}

impl Pair {
    /// Creates the state of a new process. `random` keeps its sessions apart from earlier ones.
    pub fn new(random: u64) -> Self {
        Self { last_id: random.rotate_left(32), ..Self::default() }
    }

    /// Sets the pairing that is committed together with the replicator's view.
    pub fn set_pairing(&mut self, pairing: Option<Pairing>, now: Nanos) {
        if pairing.as_ref().map(term_of) != self.pairing.as_ref().map(term_of) {
            self.term_since = now;
        }
        self.pairing = pairing;
        self.paired_since = self.paired_since.or(self.live().map(|_| now));
    }

    fn live(&self) -> Option<&Pairing> {
        self.pairing.as_ref().filter(|pairing| pairing.is_live())
    }

    /// Records the result of asking the RemoteCluster `name` for its pairing.
    pub fn record_peer(&mut self, name: String, report: PeerReport, now: Nanos) {
        self.peers.record(name, report, now);
    }

    /// What clients may do while this node is the primary.
    pub fn access(&self, now: Nanos) -> Access {
        let Some(own) = self.live() else { return Access::ReadWrite };
        let is_superseded = self.peers.counterpart(own).is_some_and(|it| own.is_superseded_by(it));
        let awaits_peer = self.peers.get(&own.peer).is_none_or(|peer| peer.heard_at.is_none())
            && self.paired_since.is_some_and(|since| now.since(since) < QUERY_TIMEOUT);
        match own.role {
            PairRole::Source if awaits_peer => Access::Held,
            PairRole::Source if !is_superseded => Access::ReadWrite,
            _ => Access::ReadOnly,
        }
    }

    /// Queues a request of a standby. [`StandbyAction::Respond`] ends the `call`.
    pub fn serve(&mut self, call: u64, request: &[u8], now: Nanos) {
        let term = self.live().map(term_of);
        let unserved = match self.primary.as_mut().zip(Pull::decode(request)) {
            // Another cluster must not displace the request of the paired standby.
            Some((_, pull)) if Some(pull.term) != term => {
                let response = Some(Response::OtherTerm.encode());
                return self.actions.push(StandbyAction::Respond(call, response));
            }
            Some((primary, pull)) => primary.sender.receive(call, pull, now),
            None => Some(call),
        };
        self.actions.extend(unserved.map(|call| StandbyAction::Respond(call, None)));
    }

    fn receiver(&mut self) -> Option<&mut Receiver> {
        self.primary.as_mut()?.receiver.as_mut()
    }

    /// Completes [`StandbyAction::Pull`].
    pub fn set_response(&mut self, call: u64, result: PullResult, now: Nanos) {
        if let Some(receiver) = self.receiver() {
            receiver.set_response(call, result, now);
        }
    }

    /// Completes [`StandbyAction::Save`].
    pub fn set_saved(&mut self, result: Result<(), PairProblem>, now: Nanos) {
        if let Some(receiver) = self.receiver() {
            receiver.set_saved(result, now);
        }
    }

    /// Completes [`StandbyAction::ReadCatalog`].
    pub fn set_catalog(&mut self, catalog: LocalCatalog) {
        if let Some(primary) = &mut self.primary {
            primary.catalog = Some(catalog);
        }
    }

    /// Whether the shards should produce more chunks for the standby's full resync.
    pub fn wants_chunks(&self, window: u64) -> bool {
        self.primary.as_ref().is_some_and(|primary| primary.sender.wants_chunks(window))
    }

    /// Takes a chunk of the standby's full resync, and returns any other one. The order of calls is as
    /// for [`crate::Replicator::add_chunk`].
    pub fn add_chunk(
        &mut self,
        view: Option<&PrimaryView<'_>>,
        chunk: ResyncChunk,
    ) -> Option<ResyncChunk> {
        match self.primary.as_mut().zip(view) {
            Some((primary, view)) => primary.sender.add_chunk(view.log.end(), chunk),
            None => Some(chunk),
        }
    }

    /// Begins a switchover, which ends with [`StandbyAction::EndSwitchover`].
    ///
    /// # Errors
    /// If the cluster has no pairing, or another switchover is running.
    pub fn switch_over(&mut self, is_forced: bool, now: Nanos) -> Result<(), SwitchoverError> {
        self.live().ok_or(SwitchoverError::NotPaired)?;
        if self.switchover.is_some() {
            return Err(SwitchoverError::Busy);
        }
        self.switchover = Some(Switchover::new(is_forced, now));
        Ok(())
    }

    /// Advances the protocol, and returns what the caller must do before the next tick. `view` is
    /// `None` unless the node is the primary.
    pub fn tick(
        &mut self,
        view: Option<&PrimaryView<'_>>,
        keys: LocalKeys,
        now: Now,
    ) -> Vec<StandbyAction> {
        let mut actions = std::mem::take(&mut self.actions);
        let is_over = |primary: &mut Leadership| view.is_none_or(|it| it.epoch != primary.epoch);
        let ended = self.primary.take_if(is_over).map(|mut it| it.sender.stop(&mut actions));
        if self.switchover.take_if(|it| ended.is_some() || it.has_timed_out(now.mono)).is_some() {
            actions.push(StandbyAction::EndSwitchover(Err(SwitchoverError::Interrupted)));
        }
        let Some(view) = view else { return actions };
        let new = || Leadership { epoch: view.epoch, since: now.mono, ..Leadership::default() };
        let (mut primary, mut last_id) = (self.primary.take().unwrap_or_else(new), self.last_id);
        let (actions_mut, has_written) = (&mut actions, false);
        let mut cx =
            Tick { view, keys, now, actions: actions_mut, last_id: &mut last_id, has_written };
        primary.sender.tick(&mut cx, self.pairing.as_ref());
        self.follow_source(&mut cx, &mut primary);
        if let Some(next) = self.next_change(&mut cx, &mut primary)
            && (primary.proposed.0 != next.version
                || now.mono.since(primary.proposed.1) >= PROPOSAL_RETRY)
        {
            primary.proposed = (next.version, now.mono);
            cx.actions.push(StandbyAction::Propose(next));
        }
        (self.primary, self.last_id) = (Some(primary), last_id);
        actions
    }

    fn follow_source(&self, cx: &mut Tick<'_>, primary: &mut Leadership) {
        let version = self.pairing.as_ref().map_or(0, |own| own.version);
        primary.promotion.take_if(|next| next.version <= version);
        let standby = self.live().filter(|own| own.role.is_standby() && own.generation > 0);
        primary.receiver.take_if(|receiver| standby.map(term_of) != Some(receiver.term));
        let catalog = primary.catalog.take();
        let Some(own) = standby else { return };
        let receiver = primary.receiver.get_or_insert_with(|| Receiver::new(own, cx.now));
        catalog.into_iter().for_each(|catalog| receiver.set_catalog(cx, own, catalog));
        let is_frozen = primary.promotion.is_some()
            || self.switchover.as_ref().is_some_and(|it| it.should_force(receiver, cx.now.mono));
        if cx.keys.is_read_only && own.lineage.last == cx.view.epoch && !is_frozen {
            receiver.tick(cx);
        }
    }

    /// The change of the pairing to propose.
    fn next_change(&mut self, cx: &mut Tick<'_>, primary: &mut Leadership) -> Option<Pairing> {
        let (view, now) = (cx.view, cx.now.mono);
        if primary.promotion.is_some() || !view.has_lease {
            return primary.promotion.clone();
        }
        let recently = Nanos(now.0.saturating_sub(SILENCE_TIMEOUT.0));
        let accepted = self.peers.accept(self.pairing.as_ref(), recently);
        let Some(own) = self.pairing.as_ref().filter(|own| own.is_live() && accepted.is_none())
        else {
            return accepted;
        };
        if own.lineage.last != view.epoch {
            let mut next = own.with_epoch(view.epoch, view.log.history().starts[0].epoch);

            // Older releases drop this field. A cluster has none once its epochs have a random part.
            next.lineage.is_replacement &= epoch_number(view.epoch) != view.epoch;
            return Some(next);
        }
        let peer = self.peers.counterpart(own);
        if let Some(next) = peer.and_then(|peer| own.reconcile(peer)) {
            return Some(next);
        }
        let Some(switchover) = &mut self.switchover else {
            let is_abandoned = matches!(own.role, PairRole::Draining(_));
            return is_abandoned.then(|| own.with_role(PairRole::Standby));
        };
        match switchover.step(cx, (own, peer), primary.receiver.as_ref()) {
            Step::Wait => None,
            Step::Propose(next) => Some(next),
            Step::Promote(next) => Some(primary.promotion.insert(next).clone()),
            Step::Finish(mut result) => {
                if let Err(SwitchoverError::Incomplete { problem, .. }) = &mut result {
                    *problem = self.problem(own, primary, now);
                }
                self.switchover = None;
                cx.actions.push(StandbyAction::EndSwitchover(result));
                None
            }
        }
    }

    /// Whether this node is a source's primary whose standby is still fetching the last writes. The
    /// backlog is in memory, so stopping now would cost the standby a full resync.
    pub fn is_standby_behind(&self, view: &PrimaryView<'_>, now: Nanos) -> bool {
        self.primary.as_ref().is_some_and(|it| it.sender.is_standby_behind(view.log.end(), now))
    }

    /// The memory that must be free before this standby's primary fetches more. `None` on other nodes.
    pub fn needed_bytes(&self) -> Option<u64> {
        Some(self.primary.as_ref()?.receiver.as_ref()?.needed_bytes())
    }

    /// The last batch that this source has sent to a standby which keeps up with it.
    pub fn sent(&self, now: Nanos) -> Option<Offset> {
        self.primary.as_ref()?.sender.sent(now)
    }

    /// Whether this node is a standby's primary with an unfinished full resync.
    pub fn has_partial_copy(&self) -> bool {
        let receiver = self.primary.as_ref().and_then(|primary| primary.receiver.as_ref());
        receiver.is_some_and(|receiver| receiver.contents.is_partial())
    }

    /// The state of the pairing; `None` if the cluster is not linked.
    pub fn status(&self, now: Nanos) -> Option<PairStatus> {
        let (own, primary) = (self.live()?, self.primary.as_ref());
        let receiver = primary.and_then(|primary| primary.receiver.as_ref());
        let lag = primary.map(|primary| match (receiver, primary.sender.last_contact()) {
            (Some(receiver), _) => receiver.lag.lag(now),
            (None, Some((at, lag))) if own.role.is_source() && at >= self.term_since => {
                lag.after(now.since(at))
            }
            (None, _) => now.since(primary.since.max(self.term_since)),
        });
        let is_incomplete = primary.is_some()
            && own.role.is_standby()
            && receiver.is_none_or(|receiver| receiver.position().is_none());
        Some(PairStatus {
            peer: own.peer.clone(),
            role: own.role,
            generation: own.generation,
            lag,
            resync_percent: is_incomplete
                .then(|| receiver?.resync_percent())
                .map(|it| it.unwrap_or(0)),
            problem: primary.and_then(|primary| self.problem(own, primary, now)),
        })
    }

    fn problem(&self, own: &Pairing, primary: &Leadership, now: Nanos) -> Option<PairProblem> {
        let has_timed_out = |at: Option<Nanos>| {
            now.since(at.unwrap_or_default().max(primary.since).max(self.term_since))
                >= SILENCE_TIMEOUT
        };
        let peer = self.peers.get(&own.peer);
        let heard_at = peer.and_then(|peer| peer.heard_at);
        if heard_at.is_none() || has_timed_out(heard_at) {
            return match (own.role, peer.and_then(|peer| peer.last_error.clone())) {
                (PairRole::Sealed(_), _) => Some(PairProblem::Undecided),
                (_, Some(error)) => Some(PairProblem::Unreachable(error)),
                _ => has_timed_out(None).then_some(PairProblem::Unreachable(CallError::NoResponse)),
            };
        }
        let is_linked =
            !peer?.is_unpaired && self.peers.counterpart(own).is_some_and(Pairing::is_live);
        match &primary.receiver {
            _ if !is_linked && !has_timed_out(None) => None,
            _ if own.generation == 0 => has_timed_out(None).then_some(PairProblem::NotAccepted),
            _ if !is_linked => Some(PairProblem::Unlinked),
            Some(receiver) => receiver.problem.clone(),
            None => has_timed_out(primary.sender.last_contact().map(|(at, _)| at))
                .then_some(PairProblem::NotFollowing),
        }
    }
}
