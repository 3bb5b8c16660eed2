//! Tests of the parts that return without a batch.

use shards::command::Shard;
use shards::settings::Settings;
use store::lock_table::OpId;

use super::*;
use crate::resp_server;

const BATCHES: usize = 2;
const COORDINATOR: ShardId = ShardId(0);

/// The meshes of a coordinator and of a home.
fn meshes() -> [Mesh; 2] {
    let mut endpoints = CommandEndpoint::between(2, BATCHES).into_iter();
    std::array::from_fn(|_| {
        let shard = Shard::new(Settings::default(), 0, Arc::default());
        Mesh::new(endpoints.next().unwrap(), shard.store.blobs())
    })
}

fn return_part(home: &mut Mesh) -> bool {
    let mut part = Box::<Part>::default();
    part.op = OpId { shard: COORDINATOR, number: 1 };
    home.return_part(part).is_ok()
}

fn post_message(home: &mut Mesh) {
    home.post(COORDINATOR, Message::Resp(resp_server::Message::Evict));
}

/// Receives all parcels, and returns `b` for each batch and `p` for each part.
fn received(coordinator: &mut Mesh) -> String {
    let letter = |(_, parcel)| if matches!(parcel, Parcel::Batch(_)) { 'b' } else { 'p' };
    std::iter::from_fn(|| coordinator.receive()).map(letter).collect()
}

#[test]
fn a_part_keeps_its_place_among_the_messages() {
    let [mut coordinator, mut home] = meshes();

    post_message(&mut home);
    assert!(!return_part(&mut home), "it would overtake the message");
    home.flush(&mut |_| {});

    assert!(return_part(&mut home));
    assert!(!return_part(&mut home), "one part leaves in each flush");
    post_message(&mut home);
    assert_eq!(home.queued_messages(), 2);
    home.flush(&mut |_| {});

    assert_eq!(received(&mut coordinator), "bpb");
    assert_eq!(home.redis_balance().wrapping_add(coordinator.redis_balance()), 0);
}

#[test]
fn parts_leave_room_for_all_batches() {
    let [mut coordinator, mut home] = meshes();
    for _ in 0..PARTS_PER_LINK {
        assert!(return_part(&mut home));
        home.flush(&mut |_| {});
    }
    assert!(!return_part(&mut home));

    for _ in 0..BATCHES {
        post_message(&mut home);
        home.flush(&mut |_| {});
        home.give_back(COORDINATOR, Box::new(CommandBatch::new(COORDINATOR)));
        home.flush(&mut |_| {});
    }

    assert_eq!(received(&mut coordinator), "p".repeat(PARTS_PER_LINK) + &"b".repeat(2 * BATCHES));
    assert!(return_part(&mut home));
}
