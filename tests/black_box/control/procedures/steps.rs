//! The procedures of recovery.md, backup.md and durability.md, step by step.

use std::fs;

use base::rng::Rng;
use serde_json::Value;
use support::commands::{apply_soon, must_soon, run_with};
use support::eventually;

use super::ledger::{self, Ledger, ROUNDS};
use super::page::{files, inspect};
use super::world::{KEYSPACE, Survivor, TIMEOUT, World};
use crate::control::control_plane::settled;

const RECOVERY: &str = "cluster/recovery.md";
const BACKUP: &str = "cluster/backup.md";
const DURABILITY: &str = "cache/durability.md";

const LEAVE: &str = "corelane cluster leave DIR";
const LEAVE_AND_KEEP: &str = "corelane cluster leave DIR --keep-configuration";

/// The round whose key or task is damaged. Later frames show that it was on the disk.
const DAMAGED_ROUND: usize = 1;
/// The first directory of nodes that a procedure adds.
const NEW: u64 = 11;

fn dir(world: &World, number: u64) -> String {
    world.path(number).display().to_string()
}

fn damage_keys(world: &World) {
    match world.kind {
        Survivor::Spare => {
            fs::write(world.path(world.survivor).join("node"), "damage").expect("write")
        }
        _ => world.damage("journal", &ledger::key(DAMAGED_ROUND)),
    }
}

fn damage_log(world: &World) {
    world.damage("raft/jobs", &ledger::task(DAMAGED_ROUND));
}

/// Starts the damaged survivor. Returns whether its error says to replace it, and not to salvage it.
fn is_to_be_replaced(world: &World) -> bool {
    let error = world.fail_to_start(world.survivor);
    let is_single = world.kind == Survivor::SingleWithWorkers;
    let remove = format!("`corelane cluster remove {}`", world.survivor);

    assert_eq!(error.contains("corelane salvage"), is_single, "{error}");
    assert_eq!(error.contains(&remove), !is_single, "{error}");
    !is_single
}

/// Removes the stopped survivor, and returns a voter that remains.
fn remove_survivor(world: &World) -> u64 {
    let page = world.section(RECOVERY, "A node is lost");
    let voter = if world.survivor == 1 { 2 } else { 1 };
    let removal = format!("remove {} --server {}", world.survivor, world.node(voter).admin);

    eventually("the node is removed", TIMEOUT, || {
        let output = page.try_run("corelane cluster remove 2", &[("remove 2", &removal)]);
        output.good || output.err.contains("there is no node")
    });
    voter
}

pub(super) fn replace_a_node_with_damaged_keys(mut world: World) {
    world.kill(world.survivor);
    damage_keys(&world);

    if is_to_be_replaced(&world) {
        let voter = remove_survivor(&world);
        world.join(NEW, voter);
        Ledger::up_to(ROUNDS).expect_on(world.node(NEW));
    }
}

pub(super) fn replace_a_node_with_a_damaged_log(mut world: World) {
    let survivor = world.survivor;
    world.kill(survivor);
    damage_log(&world);

    if is_to_be_replaced(&world) {
        let voter = remove_survivor(&world);
        let page = world.section(RECOVERY, "A node is lost");
        page.run_stopped(&world.path(survivor), LEAVE, &[("DIR", &dir(&world, survivor))]);

        world.join(survivor, voter);
        Ledger::up_to(ROUNDS).expect_on(world.node(survivor));
    }
}

pub(super) fn undo_a_leave(mut world: World) {
    let survivor = world.survivor;
    let path = dir(&world, survivor);
    let before = world.inspect(survivor);

    let page = world.section(RECOVERY, "A node is lost");
    let output = page.run_stopped(path.as_ref(), LEAVE, &[("DIR", &path)]);
    assert!(output.contains(&format!("are moved to {path}/before-leave-1")), "{output}");
    assert_eq!(inspect(path.as_ref())["documents"], 0);

    let page = world.section(RECOVERY, "Undo a leave");
    let copy = "cp -a --backup=numbered DIR/before-leave-N/* DIR";
    page.run_with(copy, &[("leave-N", "leave-1"), ("DIR", &path)], "");
    let after = world.inspect(survivor);
    assert_eq!(after["jobLog"], before["jobLog"]);

    world.start_all();
    Ledger::up_to(ROUNDS).expect_on(world.node(survivor));
}

/// Salvages the damaged survivor and starts the result. Checks that it runs no task of another voter.
fn salvage(world: &mut World, is_log_damaged: bool) {
    let from = dir(world, world.survivor);
    let to = dir(world, NEW);
    let before = files(from.as_ref());
    assert_ne!(inspect(from.as_ref())["damage"], serde_json::json!([]));

    let page = world.section(DURABILITY, "Salvage");
    let command = "corelane salvage corelane-data/6379 --to saved";
    let values = [("saved", to.as_str()), ("corelane-data/6379", &from)];
    let output = page.run_stopped(from.as_ref(), command, &values);
    assert_eq!(files(from.as_ref()), before);

    let has_other_voters = world.kind != Survivor::SingleWithWorkers;
    assert!(output.contains("passed over: "), "{output}");
    assert_eq!(output.contains("separate writable copy"), has_other_voters, "{output}");
    assert_eq!(inspect(to.as_ref())["role"], "alone");

    let node = world.start(NEW);
    let mut jobs = String::new();
    eventually("the jobs are loaded", TIMEOUT, || {
        let output = run_with(node.admin, &["job", "ls"], "");
        jobs = output.out;
        output.good && jobs.contains("mail")
    });

    let is_paused = jobs.to_lowercase().contains("paused");
    assert_eq!(is_paused, has_other_voters || is_log_damaged, "{jobs}");
}

pub(super) fn salvage_damaged_keys(mut world: World) {
    damage_keys(&world);
    salvage(&mut world, false);

    let mut expected = world.holds(world.survivor);
    expected.keys.remove(&DAMAGED_ROUND);
    expected.expect_on(world.node(NEW));
}

pub(super) fn salvage_a_damaged_log(mut world: World) {
    damage_log(&world);
    salvage(&mut world, true);

    let mut expected = world.holds(world.survivor);
    expected.tasks.remove(&DAMAGED_ROUND);
    expected.expect_on(world.node(NEW));
}

/// The survivors that "Inspect the survivors" chooses.
struct Choice {
    newest_tasks: u64,
    newest_keys: u64,
    /// Everything that any survivor has.
    ledger: Ledger,
}

fn compare_survivors(world: &World) -> Choice {
    world.section(RECOVERY, "Inspect the survivors").says("corelane inspect DIR");
    let reports: Vec<_> = world.survivors().into_iter().map(|it| (it, world.inspect(it))).collect();

    // Among equals this takes the generated survivor, which is the worse choice.
    let newest = |pointers: &[&str]| {
        let rank = |report: &Value| -> Vec<_> {
            pointers.iter().map(|it| report.pointer(it).and_then(Value::as_u64)).collect()
        };
        reports.iter().rev().max_by_key(|(_, report)| rank(report)).expect("a survivor").0
    };
    let held = world.survivors().into_iter().map(|number| world.holds(number));

    Choice {
        newest_tasks: newest(&["/jobLog/term", "/jobLog/index", "/revision"]),
        newest_keys: newest(&["/epoch", "/position"]),
        ledger: held.fold(Ledger::default(), Ledger::union),
    }
}

pub(super) fn start_a_new_cluster(mut world: World) {
    let Choice { newest_tasks: first, newest_keys, ledger } = compare_survivors(&world);
    let page = world.section(RECOVERY, "The majority is lost");

    let path = dir(&world, first);
    let output = page.run_stopped(path.as_ref(), LEAVE_AND_KEEP, &[("DIR", &path)]);
    let is_spare = world.holds(first).keys.is_empty();
    assert_eq!(output.contains("was a spare"), is_spare, "{output}");
    world.start(first);

    let mut members = vec![first];
    for number in world.survivors().into_iter().filter(|number| *number != first) {
        let path = dir(&world, number);
        page.run_stopped(path.as_ref(), LEAVE, &[("DIR", &path)]);
        members.push(number);
    }
    members.extend(NEW..NEW + 3 - members.len() as u64);
    members[1..].iter().for_each(|number| world.join(*number, first));
    settled(world.node(first), 3);

    for &number in members.iter().filter(|number| **number != newest_keys) {
        world.call(number, "PING");
        let file = format!("old-{number}.rdb");
        let from = world.node(number).resp.to_string();
        let values = [("old-N.rdb", file.as_str()), ("NODE:6379", &from)];
        page.run_with("corelane export old-N.rdb --from NODE:6379", &values, "");

        page.says("`FLUSHALL`");
        world.call(number, "FLUSHALL");
    }
    apply_soon(world.node(first).admin, KEYSPACE);

    world.wait_for_copies(first);
    ledger.expect_on(world.node(NEW));
}

pub(super) fn back_up_the_survivors(mut world: World) {
    let Choice { newest_tasks: first, newest_keys, ledger } = compare_survivors(&world);
    combine_survivors(&mut world, first, &[newest_keys]);
    ledger.expect_on(world.node(NEW));
}

/// One node of each replica set survives.
pub(super) fn back_up_the_survivors_of_two_sets(mut world: World, rng: &mut Rng) {
    world.kill_all();
    world.section(BACKUP, "Recovery").says("corelane inspect DIR");
    let reports: Vec<_> = (1..=4).map(|number| (number, inspect(&world.path(number)))).collect();

    let survivors = [1, 2].map(|set| {
        let copies: Vec<_> = reports.iter().filter(|it| it.1["cache"]["set"] == set).collect();
        let (number, report) = copies[rng.below(copies.len())];
        assert!(report["keys"].as_u64() > Some(0), "{report:#}");
        *number
    });

    combine_survivors(&mut world, survivors[rng.below(2)], &survivors);
    Ledger::up_to(ROUNDS).expect_on(world.node(NEW));
}

pub(super) fn replace_a_lost_set(mut world: World, rng: &mut Rng) {
    const BACK_UP: &str = "cluster backup --all";
    let page = world.section(BACKUP, "A replica set is down");

    let primaries = world.with_role(&["primary"]);
    let lost = primaries[rng.below(primaries.len())];
    let others: Vec<_> = (1..=4).filter(|number| *number != lost).collect();
    let admin = world.node(others[0]).admin;

    page.says(BACK_UP);
    let backup = world.path(NEW);
    let back_up = format!("{BACK_UP} {}", backup.display());
    let back_up: Vec<_> = back_up.split(' ').collect();
    must_soon(admin, &back_up);
    let saved = files(&backup);

    world.kill(lost);
    eventually("status names the set", TIMEOUT, || {
        run_with(admin, &["status", "-o", "json"], "").out.contains("cache_unavailable")
    });

    let output = run_with(admin, &back_up, "");
    assert!(!output.good, "{output:?}");
    assert_eq!(files(&backup), saved, "the earlier backup stays");

    must_soon(admin, &["cluster", "remove", &lost.to_string()]);
    let to = format!("--to {}", world.node(others[0]).resp);
    let values = [("DIR", &*backup.to_string_lossy())];
    page.run_with("corelane import --skip DIR/keys.rdb", &values, &to);

    let nodes: Vec<_> = others.iter().map(|number| world.node(*number)).collect();
    Ledger::up_to(ROUNDS).expect_across(&nodes);
}

/// Gives a new node the tasks and documents of `first`, and the keys of the `chosen` survivors.
fn combine_survivors(world: &mut World, first: u64, chosen: &[u64]) {
    let page = world.section(BACKUP, "The majority is lost");

    let path = dir(world, first);
    page.run_stopped(path.as_ref(), LEAVE_AND_KEEP, &[("DIR", &path)]);
    page.run_on(world.start(first), "corelane cluster backup --all newest", &[]);
    world.kill(first);

    let server = format!("--server {}", world.start(NEW).admin);
    page.run_with("corelane cluster restore --all --tasks newest", &[], &server);
    if !chosen.contains(&first) {
        page.says("FLUSHALL");
        world.call(NEW, "FLUSHALL");
    }

    for &number in chosen.iter().filter(|number| **number != first) {
        let path = dir(world, number);
        page.run_stopped(path.as_ref(), LEAVE, &[("DIR", &path)]);
        let from = format!("--from {}", world.start(number).resp);
        page.run_with("corelane export set-2.rdb", &[], &from);

        let to = world.node(NEW).resp.to_string();
        page.run_with("corelane import --skip set-2.rdb --to NEW:6379", &[("NEW:6379", &to)], "");
    }
}

pub(super) fn replace_compromised_keys(mut world: World) {
    let survivor = world.survivor;
    let rotations = [
        ("Replace the CA", "corelane cluster rotate"),
        ("Replace the token key", "corelane cluster rotate --token-key"),
    ];

    for (finished, (heading, command)) in rotations.into_iter().enumerate() {
        let line = must_soon(world.node(survivor).admin, &["cluster", "token"]);
        let stolen = line.trim_end().strip_prefix("corelane serve --join ").expect("a token");
        world.section(RECOVERY, heading).run_on(world.node(survivor), command, &[]);
        eventually("the rotation ends", 2 * TIMEOUT, || {
            let output: String = (1..=4).map(|number| world.node(number).output()).collect();
            output.matches("the cluster's old authority is no longer trusted").count() > finished
        });

        eventually("the old token is refused", TIMEOUT, || {
            let error = world.try_join(NEW, stolen).expect_err("the old token admits no node");
            error.contains("from before its CA was replaced")
        });
        Ledger::up_to(ROUNDS).expect_on(world.node(survivor));
    }

    world.join(NEW + 1, survivor);
    world.kill(survivor);
    Ledger::up_to(ROUNDS).expect_on(world.start(survivor));
}

/// Lets all nodes return, and backs the cluster up through the survivor.
fn back_up(world: &mut World) {
    let survivor = world.survivor;
    world.section(BACKUP, "A node returns after a month").says("Start it with its data");
    world.start_all();
    Ledger::up_to(ROUNDS).expect_on(world.node(survivor));

    let page = world.section(BACKUP, "Backup and recovery");
    page.run_on(world.node(survivor), "corelane cluster backup --all backup", &[]);
}

pub(super) fn restore_a_backup(mut world: World) {
    back_up(&mut world);
    let page = world.section(RECOVERY, "All nodes are lost");
    page.run_on(world.node(world.survivor), "corelane cluster backup backup.corelane", &[]);
    world.kill_all();

    // This backup has only the documents.
    page.run_on(world.start(NEW), "corelane cluster restore backup.corelane", &[]);
    let documents = Ledger { keys: [].into(), tasks: [].into(), ..Ledger::up_to(ROUNDS) };
    documents.expect_on(world.node(NEW));

    let page = world.section(BACKUP, "Tasks");
    let restore = "corelane cluster restore --all --tasks DIR";
    let server = format!("--server {}", world.start(NEW + 1).admin);
    page.run_with(restore, &[("DIR", "backup")], &server);
    Ledger::up_to(ROUNDS).expect_on(world.node(NEW + 1));
}

pub(super) fn roll_back_the_cache(mut world: World) {
    back_up(&mut world);
    let node = world.node(world.survivor);
    world.call(world.survivor, &format!("SET {} wrong", ledger::key(0)));
    world.call(world.survivor, &format!("DEL {}", ledger::key(1)));

    let page = world.section(BACKUP, "Roll back a running cache");
    page.run_with("sha256sum -c SHA256SUMS", &[("sha256sum", "cd backup && sha256sum")], "");

    // A failover on a busy machine can interrupt these steps.
    let export = format!("current.rdb --from {}", node.resp);
    eventually("the keys are saved", TIMEOUT, || {
        page.try_run("corelane export current.rdb", &[("current.rdb", &export)]).good
    });
    world.call(world.survivor, "FLUSHALL");
    let import = format!("backup/keys.rdb --to {}", node.resp);
    eventually("the keys are imported", TIMEOUT, || {
        page.try_run("corelane import --replace DIR/keys.rdb", &[("DIR/keys.rdb", &import)]).good
    });

    Ledger::up_to(ROUNDS).expect_on(node);
}
