//! Moves a key that is far larger than the window of a move, and counts the moves that fail.

use std::sync::Arc;

use base::ids::DbId;
use base::replica_map::{ClusterSpec, ReplicaMap, ReplicaSet};
use base::slot::slot_of;
use base::slot_map::{SlotMap, Transfer};
use base::stripes::StripeSet;

use super::*;
use crate::context::ClusterView;
use crate::log::Log;
use crate::moves::{CancelledMoves, Mover};

const MOVE: Move =
    Move { id: 1, transfer: Transfer { from: 0, to: 1, stripes: StripeSet::ALL }, epochs: [1, 1] };

fn context() -> Context {
    let spec = ClusterSpec { primaries: 2, ..ClusterSpec::default() };
    let mut map = ReplicaMap::new(0, spec, ReplicaSet::new(1, 0));
    map.sets.push(ReplicaSet::new(2, 0));

    Context {
        me: 1,
        incarnation: 0,
        seed: 0,
        databases: 1,
        epoch: 1,
        view: ClusterView::new(Arc::new(map), 1, [1, 2].into(), true),
        log: Log::new(None),
        local: Default::default(),
        peers: Default::default(),
        now: Nanos(0),
        last_grant: Nanos(0),
        proposed_version: 0,
        proposed_at: Nanos(0),
        counters: Default::default(),
        actions: Vec::new(),
    }
}

#[test]
fn the_target_has_all_of_a_large_key_before_it_confirms_the_copy() {
    let mut cx = context();
    let primary = Primary::new(&mut cx, false);
    let mut source = Source::new(&cx, MOVE);
    let mut ack = MoveAck { id: MOVE.id, received: 0, stage: MoveStage::Copying, is_full: false };
    source.receive(&cx, ack);
    source.advance(&mut cx, &primary, true);

    let mut records = Vec::new();
    while (records.len() as u64) < 10 * MOVE_WINDOW_BYTES {
        Record::Removed { db: DbId(0), slot: slot_of(b"key"), key: b"key" }.encode(&mut records);
    }
    let key_bytes = records.len() as u64;
    let range = Some((ScanCursor(0), ScanCursor::END));
    source.add_chunk(ResyncChunk { resync: source.walk_id(), shard: 0, range, records }, cx.now);

    let mut copied_at = None;
    for _ in 0..20 {
        source.receive(&cx, ack);
        source.advance(&mut cx, &primary, true);
        source.send(&mut cx);

        for action in cx.actions.drain(..) {
            let Action::Send(_, message) = action else { continue };
            let Body::MoveData(data) = message.body else { continue };
            ack.received += data.records.len() as u64;
            copied_at = copied_at.or((data.stage == MoveStage::Copied).then_some(data.offset));
        }
    }
    assert_eq!(copied_at, Some(key_bytes));
}

#[test]
fn cancelled_moves_are_counted_with_their_reason_until_one_finishes() {
    let mut cx = context();
    let primary = Primary::new(&mut cx, false);
    let mut mover = Mover::default();
    let mut slots = SlotMap::default();
    Arc::make_mut(&mut cx.view.map).slots = Some(slots.clone());

    for count in 1..=3 {
        let mut source = Source::new(&cx, MOVE);
        source.abort(CancelReason::HoldTimeout);
        mover.source = Some(source);
        mover.follow_map(&mut cx, &primary);

        let expected = CancelledMoves { count, to: 2, reason: CancelReason::HoldTimeout };
        assert_eq!(mover.cancelled, Some(expected));
    }

    mover.source = Some(Source::new(&cx, MOVE));
    slots.reassign(MOVE.transfer);
    Arc::make_mut(&mut cx.view.map).slots = Some(slots);
    mover.follow_map(&mut cx, &primary);
    assert_eq!(mover.cancelled, None);
}
