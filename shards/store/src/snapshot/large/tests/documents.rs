//! Large JSON documents that change during a snapshot are recovered exactly.

use base::ids::DbId;
use base::rng::Rng;

use super::{NOW, Shard, content};
use crate::json::{Json, Location};
use crate::store::{Change, Document, Edit, Packing};

const NAMES: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

fn random_value(random: &mut Rng, depth: usize) -> Json {
    let len = random.below(NAMES.len());

    match random.below(if depth == 0 { 2 } else { 6 }) {
        0 => Json::Integer(random.below(1_000) as i64),
        1 => Json::String("é€x".repeat(len * len * 2).as_str().into()),
        2 | 3 => Json::Array((0..len).map(|_| random_value(random, depth - 1)).collect()),
        _ => {
            let member = |name: &&str| ((*name).into(), random_value(random, depth - 1));
            Json::Object(NAMES[..len].iter().map(member).collect::<Vec<_>>().into())
        }
    }
}

fn random_edit(random: &mut Rng, root: &Json) -> (Location, Edit<'static>) {
    let mut location = Location::new();
    let mut target = root;
    while random.below(3) > 0 && target.child(0).is_some() {
        let position = random.below(target.children().count());
        location.push(position as u32);
        target = target.child(position).unwrap();
    }

    let len = target.children().count();
    let edit = match (target, random.below(if location.is_empty() { 6 } else { 8 })) {
        (_, 7) => Edit::Remove,
        (Json::Array(_) | Json::Object(_), 0) => {
            Edit::RemoveChildren((0..len as u32).filter(|_| random.below(4) == 0).collect())
        }
        (Json::Array(_), ..=5) => {
            let start = random.below(len + 1);
            let end = len.min(start + random.below(3));
            let items = (0..random.below(3)).map(|_| random_value(random, 2)).collect();
            Edit::Splice(start..end, items)
        }
        (Json::Object(_), ..=5) => {
            Edit::Insert(NAMES[random.below(NAMES.len())], random_value(random, 2))
        }
        (Json::String(_), ..=5) => Edit::Append("€ more"),
        _ => Edit::Set(random_value(random, 2)),
    };
    (location, edit)
}

fn edit(shard: &mut Shard, choose: impl FnOnce(&Json) -> (Location, Edit<'static>)) {
    let key = shard.store.hasher().key(b"key");
    let apply = |document: &mut Change<'_, Document>| {
        let (location, edit) = choose(document.view().document().root());
        document.edit(&location, edit).unwrap();
    };

    shard.store.change(DbId(0), key, &Packing::default(), NOW, apply).unwrap();
    shard.end_turn();
}

/// A shard whose snapshot has just begun to write `root`.
fn shard_writing(root: Json) -> Shard {
    let mut shard = Shard::new();
    edit(&mut shard, |_| (Location::new(), Edit::Set(root)));

    while shard.unfinished.is_empty() {
        shard.snapshot_step();
    }
    shard
}

fn large_array(random: &mut Rng, len: usize) -> Json {
    Json::Array((0..len).map(|_| random_value(random, 3)).collect())
}

#[test]
#[ignore = "all: slow"]
fn recovery_restores_a_document_that_was_edited_during_a_snapshot() {
    for seed in 0..200 {
        let mut random = Rng::new(seed);
        let padding = Json::String("x".repeat(2 << 10).as_str().into());
        let members = vec![("a".into(), large_array(&mut random, 4)), ("b".into(), padding)];
        let mut shard = shard_writing(Json::Object(members.into()));

        while !shard.unfinished.is_empty() {
            for _ in 0..random.below(3) {
                edit(&mut shard, |root| random_edit(&mut random, root));
            }
            (0..3).for_each(|_| shard.snapshot_step());
        }
        shard.finish_snapshot();

        assert_eq!(shard.restart(1), content(&shard.store), "seed {seed}");
    }
}

#[test]
fn a_document_can_be_replaced_or_removed_during_a_snapshot() {
    let mut random = Rng::new(1);
    let replace = || Edit::Set(large_array(&mut Rng::new(2), 20));

    for edits in [vec![replace()], vec![Edit::Remove], vec![Edit::Remove, replace()]] {
        let mut shard = shard_writing(large_array(&mut random, 20));
        (0..5).for_each(|_| shard.snapshot_step());

        for root_edit in edits {
            edit(&mut shard, |_| (Location::new(), root_edit));
        }
        shard.finish_snapshot();

        assert_eq!(shard.restart(1), content(&shard.store));
    }
}

#[test]
#[ignore = "ci: slow"]
fn steps_stay_short_while_a_document_is_edited() {
    let mut shard = shard_writing(large_array(&mut Rng::new(1), 200));

    while !shard.unfinished.is_empty() {
        edit(&mut shard, |_| (Location::new(), Edit::Splice(0..0, vec![Json::Null])));
        shard.snapshot_step();
    }
    shard.finish_snapshot();

    assert!(shard.longest < 1 << 10, "{} bytes in a step", shard.longest);
    assert_eq!(shard.restart(1), content(&shard.store));
}
