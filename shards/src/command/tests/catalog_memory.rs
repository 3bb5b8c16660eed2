//! The copies of function libraries and ACL users on a node that is short of room.

use base::ids::{ShardId, SlotId};
use base::room::{Room, with_source};
use store::journal::{Position, Recorder};
use store::snapshot::{Chunk, Walk};
use store::{DumpError, Section};

use super::*;
use crate::acl::BACKUP_USER;
use crate::command::server::definitions::{DefinitionVersions, SharedDefinitions};
use crate::test_allocator::peak_growth;

const UNIT: u64 = 2 << 20;
/// The libraries of a large catalog, which take four units.
const LIBRARIES: usize = 80;

fn units<const FREE: u64>() -> Option<Room> {
    Some(Room { free: FREE * UNIT, unit: UNIT, has_mostly_keys: true, kept_for_copies: 0 })
}

fn load(number: usize) -> String {
    let text = "x".repeat(100_000);
    let callback = format!("function()return#'{text}'end");
    let fields = format!("function_name='f{number}',flags={{'allow-oom'}},callback={callback}");

    format!("FUNCTION LOAD #!lua\\_name=l{number}\nredis.register_function{{{fields}}}")
}

fn client_with_libraries(count: usize) -> Client {
    let mut client = Client::new(Settings::default());
    for number in 0..count {
        assert!(client.run_line(&load(number)).starts_with('$'));
    }

    client.shard.memory_ceiling = 100 << 20;
    client
}

/// Runs an encoded CL.DEFINE request as a node of the cluster, and returns the reply.
fn define(client: &mut Client, request: &[u8]) -> Vec<u8> {
    let lines: Vec<_> = request.splitn(7, |byte| *byte == b'\n').collect();
    let payload = lines[6].strip_suffix(b"\r\n").unwrap();

    client.other.user = Some(BACKUP_USER.into());
    client.run(&[b"CL.DEFINE", lines[4].trim_ascii_end(), payload], true).bytes
}

/// Stamps local changes with one request, and returns their number.
fn stamp(client: &mut Client, time: u64) -> usize {
    let Some((request, versions)) = SharedDefinitions::of(&client.shard).stamp_request(time) else {
        return 0;
    };

    assert_eq!(define(client, &request), b"+OK\r\n");
    versions.len()
}

#[test]
fn a_snapshot_waits_for_the_room_of_one_copy_of_the_catalog() {
    let mut client = client_with_libraries(LIBRARIES);
    client.run_line("FUNCTION DELETE l0");
    client.run_line("ACL SETUSER ann on ~cache:*");
    client.run_line("ACL SETUSER ann resetkeys");

    let store = &client.shard.store;
    let mut walk = Walk::new(SlotId::FIRST..=SlotId::LAST).with_catalog().asking_for_room();
    let mut recorder = Recorder::new(ShardId(0));
    let mut chunk = Chunk::default();

    with_source(units::<6>, || walk.step(store, &mut recorder, Position(0), &mut chunk)).unwrap();
    assert!(walk.lacks_room(), "the reserve is the last resort");

    walk.use_reserve();
    with_source(units::<5>, || walk.step(store, &mut recorder, Position(0), &mut chunk)).unwrap();
    assert!(walk.lacks_room() && chunk.records.is_empty());

    with_source(units::<6>, || walk.step(store, &mut recorder, Position(0), &mut chunk)).unwrap();
    assert!(!walk.lacks_room() && !chunk.continues);
    assert_eq!([chunk.records.len(), chunk.records.capacity()], [store.catalog.encoded_len(); 2]);
}

#[test]
fn a_catalog_grows_only_while_its_copies_fit() {
    for line in [load(LIBRARIES), "ACL SETUSER ann on".to_owned()] {
        let mut small = client_with_libraries(1);
        assert!(!with_source(units::<8>, || small.run_line(&line)).starts_with('-'));

        let mut large = client_with_libraries(LIBRARIES);
        assert!(with_source(units::<8>, || large.run_line(&line)).starts_with("-OOM"));
        assert!(with_source(units::<8>, || large.run_atomically(&line)).starts_with("-EXECABORT"));
        assert!(!with_source(units::<12>, || large.run_line(&line)).starts_with('-'));

        assert_eq!(with_source(units::<2>, || large.run_line("FUNCTION DELETE l0")), "+OK");
    }
}

#[test]
fn commands_that_copy_all_libraries_ask_for_room() {
    let mut client = client_with_libraries(LIBRARIES);

    for line in ["FUNCTION DUMP", "FUNCTION LIST WITHCODE"] {
        assert!(with_source(units::<2>, || client.run_line(line)).starts_with("-OOM"), "{line}");
        assert!(!with_source(units::<12>, || client.run_line(line)).starts_with('-'), "{line}");
    }

    let store = &mut client.shard.store;
    let reader = client.session.id;
    store.begin_dump(reader, client.now).unwrap();
    with_source(units::<5>, || store.add_libraries_to_dump(reader));
    assert_eq!(store.read_dump(reader).unwrap_err(), DumpError::NoRoomForLibraries);
}

#[test]
fn a_restore_asks_for_its_compiled_libraries() {
    let source = client_with_libraries(20);
    let codes = source.shard.store.catalog.iter(Section::Library).map(|(_, code)| code);
    let payload = store::rdb::libraries_payload(codes);

    let mut client = client_with_libraries(0);
    let mut restore = || client.run(&[b"FUNCTION", b"RESTORE", &payload], false).bytes;

    assert!(with_source(units::<8>, &mut restore).starts_with(b"-OOM"));

    let peak = peak_growth(|| assert_eq!(with_source(units::<12>, &mut restore), b"+OK\r\n"));
    assert!(peak < 9 * UNIT as usize, "{peak}");
}

#[test]
fn a_library_of_dense_code_asks_for_its_memory() {
    let functions = (0..2_000).map(|number| {
        format!("redis.register_function('g{number}', function(k, a) return #k + a[1] end)\n")
    });
    let code = format!("#!lua name=dense\n{}", functions.collect::<String>());
    let words = [&b"FUNCTION"[..], b"LOAD", code.as_bytes()];

    let mut client = client_with_libraries(1);
    let owned = OwnedArgs::of(&words);
    let spec = resolve(lookup(b"function").unwrap(), &owned.as_args());
    let asked = client.shard.write_bytes(spec, &owned.as_args());

    let peak = peak_growth(|| assert!(client.run(&words, false).bytes.starts_with(b"$")));
    assert!((peak..3 * peak).contains(&asked), "asks for {asked}, takes {peak}");
}

#[test]
fn punctuation_in_strings_and_comments_counts_as_text() {
    let bytes = |text: &str| {
        let code =
            format!("-- {text}\nlocal a, b = '\\'{text}', [[{text}]] --[[\n{text}]] return a");
        crate::script::compiled_bytes(code.as_bytes())
    };

    assert_eq!(bytes("{\"a\":1}"), bytes("1234567"));
}

#[test]
fn another_lua_state_asks_before_it_compiles_a_library() {
    let mut client = client_with_libraries(1);
    client.run_line("SCRIPT FLUSH");

    let refused = with_source(units::<1>, || client.run_line("FCALL f0 0"));
    assert_eq!(refused, format!("-{}", CommandError::NO_ROOM));

    assert_eq!(with_source(units::<3>, || client.run_line("FCALL f0 0")), ":100000");
}

#[test]
fn a_full_primary_takes_the_users_of_another_but_not_its_libraries() {
    let mut source = client_with_libraries(2);
    source.run_line("ACL SETUSER ann off");
    let (stamps, _) = SharedDefinitions::of(&source.shard).stamp_request(1).unwrap();
    assert_eq!(with_source(units::<2>, || define(&mut source, &stamps)), b"+OK\r\n");

    let definitions = SharedDefinitions::of(&source.shard);
    let (users, confirmed) = definitions.merge_request(&DefinitionVersions::new()).unwrap();
    let (libraries, _) = definitions.merge_request(&confirmed).unwrap();

    let mut full = client_with_libraries(0);
    assert_eq!(with_source(units::<4>, || define(&mut full, &users)), b"+OK\r\n");
    assert!(with_source(units::<4>, || define(&mut full, &libraries)).starts_with(b"-OOM"));
    assert_eq!(define(&mut full, &libraries), b"+OK\r\n");
}

#[test]
fn a_full_primary_takes_the_removals_beside_a_library_that_it_refuses() {
    let mut source = client_with_libraries(1);
    stamp(&mut source, 1);

    let mut full = client_with_libraries(0);
    let definitions = SharedDefinitions::of(&source.shard);
    let (first, mut confirmed) = definitions.merge_request(&DefinitionVersions::new()).unwrap();
    assert_eq!(define(&mut full, &first), b"+OK\r\n");

    source.run_line("FUNCTION DELETE l0");
    source.run_line(&load(1));
    assert_eq!(stamp(&mut source, 2), 2);

    let definitions = SharedDefinitions::of(&source.shard);
    let (both, _) = definitions.merge_request(&confirmed).unwrap();
    assert!(with_source(units::<3>, || define(&mut full, &both)).starts_with(b"-OOM"));

    let (removal, versions) = definitions.removal_request(&confirmed).unwrap();
    assert_eq!(with_source(units::<2>, || define(&mut full, &removal)), b"+OK\r\n");
    assert_eq!(full.run_line("FUNCTION LIST"), "*0");

    confirmed.extend(versions);
    assert!(definitions.removal_request(&confirmed).is_none());

    let (rest, _) = definitions.merge_request(&confirmed).unwrap();
    assert_eq!(define(&mut full, &rest), b"+OK\r\n");
    assert_eq!(full.run_line("FCALL f1 0"), ":100000");
}

#[test]
fn a_cached_script_is_stamped_only_with_room_to_store_it() {
    let mut client = client_with_libraries(1);
    for number in 0..6 {
        client.run_line(&format!("SCRIPT LOAD return'{number}{}'", "x".repeat(100_000)));
    }

    assert_eq!(with_source(units::<3>, || stamp(&mut client, 1)), 1, "the stored library");
    client.run_line("FUNCTION DELETE l0");
    assert_eq!(with_source(units::<3>, || stamp(&mut client, 2)), 1, "its removal");

    assert_eq!(with_source(units::<4>, || stamp(&mut client, 3)), 4);
    assert_eq!(stamp(&mut client, 4), 2);
}
