//! Tests that a group replies like its commands sent one by one, and how its parts meet locks.

use proptest::prelude::*;

use crate::command::tests::Alone;
use crate::command::{BUSY, CommandTarget, command_target, lookup};
use crate::ids::ClientId;
use crate::session::Session;

use super::super::*;
use super::scripts::{OneShard, Server};
use super::seat::{LONG_ARGUMENT, NOW, SimulatedShard, arguments, flat, shard};

type Words = Vec<Vec<u8>>;

const SCRIPT: OpId = OpId { shard: ShardId(0), number: u64::MAX };

pub(super) fn words(line: &str) -> Words {
    line.split(' ').map(Vec::from).collect()
}

/// Shards, and the one group that the first of them reuses. Of two shards, `b` and `c` belong to the
/// first, and `a` and `d` to the second.
pub(super) struct Shards {
    pub(super) seats: Vec<SimulatedShard>,
    session: Session,
    pub(super) group: Group,
}

impl Shards {
    pub(super) fn new(count: u16) -> Self {
        let partition = Partition::new(count).unwrap();
        Self {
            seats: (0..count).map(|n| SimulatedShard::new(ShardId(n), partition)).collect(),
            session: Session::new(ClientId(1), true, NOW),
            group: Group::default(),
        }
    }

    /// Makes the lines one operation, and returns the parts of its entry.
    #[expect(clippy::vec_box, reason = "parts travel in their boxes")]
    pub(super) fn depart(&mut self, lines: &[(Words, bool)]) -> Vec<Box<Part>> {
        self.open(lines.iter().any(|(words, _)| lookup(&words[0]).unwrap().may_write()));
        self.add_operation(lines);
        self.take_parts()
    }

    pub(super) fn open(&mut self, writes: bool) {
        let SimulatedShard { shard, started, .. } = &mut self.seats[0];
        *started += 1;
        self.group.open(OpId { shard: shard.id, number: *started }, writes, shard);
    }

    pub(super) fn add_operation(&mut self, lines: &[(Words, bool)]) {
        let SimulatedShard { shard, blobs, .. } = &self.seats[0];
        self.group.begin(&self.session, NOW.mono);
        for (words, is_silent) in lines {
            let (spec, args) = (lookup(&words[0]).unwrap(), arguments(blobs, words));
            let args = args.as_args();
            let to = match command_target(shard, &self.session, spec, &args, None) {
                CommandTarget::Shard(home) => Destination::Home(home),
                _ => Destination::each_key(spec, &args).unwrap(),
            };
            // As on a real connection, only some requests have a precomputed hash.
            let is_hashed =
                spec.keys.first > 0 && (words.len() % 2 == 1 || shard.replica.is_some());
            let first = is_hashed.then(|| shard.hasher().hash(&words[spec.keys.first as usize]));
            self.group.push((shard, &self.session), to, (spec, &args), first, *is_silent);
        }
    }

    #[expect(clippy::vec_box, reason = "parts travel in their boxes")]
    pub(super) fn take_parts(&mut self) -> Vec<Box<Part>> {
        let SimulatedShard { shard, blobs, .. } = &self.seats[0];
        self.group.depart(shard, blobs);
        self.group.take_parts().collect()
    }

    /// Admits the parts, and returns the group's progress after the last one that did not have to wait.
    #[expect(clippy::vec_box, reason = "parts travel in their boxes")]
    pub(super) fn admit(
        &mut self,
        parts: Vec<Box<Part>>,
        wall_us: u64,
        has_scripts: bool,
    ) -> Progress {
        let mut progress = Progress::Waits;
        for part in parts {
            let SimulatedShard { home, shard, .. } = &mut self.seats[usize::from(part.home().0)];
            if let Some(Granted::Part(part)) =
                home.admit_part(part, shard.partition, wall_us, has_scripts)
            {
                progress = self.step(part);
            }
        }
        progress
    }

    fn step(&mut self, mut part: Box<Part>) -> Progress {
        let SimulatedShard { shard, home, guest, blobs, lender, .. } =
            &mut self.seats[usize::from(part.home().0)];
        let mut packer = ToThread { blobs, exports: lender };
        if part.step(shard, guest, &mut Alone::default(), &mut packer, NOW) {
            assert!(home.release(part.op).is_empty());
        }
        self.group.part_returned(part)
    }

    /// The replies of the next operation.
    pub(super) fn next_replies(&mut self) -> Vec<u8> {
        let SimulatedShard { shard, blobs, returns, .. } = &mut self.seats[0];
        let unpacker = FromThread { blobs, releases: returns };

        let mut out = Reply::default();
        self.group.write_replies((shard, &self.session), unpacker, (NOW, NOW.mono), &mut out);
        flat(&out)
    }

    /// The replies of the last operation.
    pub(super) fn replies(&mut self) -> Vec<u8> {
        let replies = self.next_replies();
        assert_eq!(self.group.next_connection(), None);
        self.group.reset();
        replies
    }

    pub(super) fn call(&mut self, line: &str) -> String {
        let parts = self.depart(&[(words(line), false)]);
        assert_eq!(self.admit(parts, NOW.wall_us, false), Progress::Done);
        String::from_utf8(self.replies()).unwrap()
    }

    /// Locks the slot of `a` like a script that has yielded.
    pub(super) fn suspend_script(&mut self) {
        let slots = SlotSet::new(vec![slot_of(b"a")]).unwrap();
        assert!(self.seats[1].home.seize(SCRIPT, LockRequest::Slots(slots)));
    }

    pub(super) fn refuse(&mut self) -> Option<Progress> {
        let (refused, _) = self.seats[1].home.refuse(|_| true, BUSY)?;
        let Refused::Part(part) = refused else { panic!("{refused:?}") };
        Some(self.group.part_returned(part))
    }
}

/// One-step commands on a few keys, including invalid ones and large values.
fn request() -> impl Strategy<Value = Words> {
    let key = || (0..12u8).prop_map(|n| format!("k{n}"));
    let keys = || prop::collection::vec(key(), 1..6);
    let long = (LONG_ARGUMENT..3 * LONG_ARGUMENT).prop_map(|len| "v".repeat(len));
    let verb = prop::sample::select(&["MGET", "MGET", "DEL", "EXISTS", "TOUCH", "UNLINK"][..]);
    prop_oneof![
        (key(), 0..100u8).prop_map(|(key, n)| words(&format!("SET {key} {n}"))),
        (key(), long.clone()).prop_map(|(key, long)| words(&format!("SET {key} {long}"))),
        (key(), long).prop_map(|(key, long)| words(&format!("APPEND {key} {long}"))),
        key().prop_map(|key| words(&format!("GET {key}"))),
        key().prop_map(|key| words(&format!("INCR {key}"))),
        key().prop_map(|key| words(&format!("RPUSH {key} x"))),
        key().prop_map(|key| words(&format!("GETDEL {key}"))),
        key().prop_map(|key| words(&format!("OBJECT ENCODING {key}"))),
        key().prop_map(|key| words(&format!("EXPIRE {key} never"))),
        (verb, keys()).prop_map(|(verb, keys)| words(&format!("{verb} {}", keys.join(" ")))),
        keys().prop_map(|keys| words(&format!("MSET {} 2", keys.join(" 1 ")))),
    ]
}

proptest! {
    #[test]
    #[ignore = "all: slow"]
    fn a_group_replies_like_its_commands_in_sequence(
        count in 1..6u16,
        runs in prop::collection::vec(prop::collection::vec((request(), any::<bool>()), 1..40), 1..6),
    ) {
        let mut alone = OneShard {
            shard: shard(),
            sessions: [1, 2].map(|n| Session::new(ClientId(n), true, NOW)),
        };
        let mut shards = Shards::new(count);
        for run in &runs {
            let replies = run.iter().map(|(words, silent)| (alone.reply(0, words), silent));
            let received = replies.filter(|(_, silent)| !**silent).flat_map(|(reply, _)| reply);
            let expected: Vec<u8> = received.collect();
            let parts = shards.depart(run);
            prop_assert_eq!(shards.admit(parts, NOW.wall_us, false), Progress::Done);
            prop_assert!(shards.replies() == expected, "{run:?}");
            prop_assert!(shards.seats.iter().all(|seat| seat.home.is_idle()), "no lock was taken");
        }
    }
}

#[test]
fn a_write_beside_scripts_runs_after_all_its_locks() {
    let mut shards = Shards::new(2);
    let parts = shards.depart(&[(words("MSET a 1 b 2"), false)]);
    assert_eq!(shards.admit(parts, NOW.wall_us, true), Progress::Due);
    assert!(shards.seats.iter().all(|seat| seat.shard.store.len(DbId(0)) == 0));
    let parts: Vec<_> = shards.group.take_parts().collect();
    let progress: Vec<_> = parts.into_iter().map(|part| shards.step(part)).collect();
    assert_eq!(progress, [Progress::Waits, Progress::Done]);
    assert_eq!(shards.replies(), b"+OK\r\n");
    assert_eq!(shards.call("MGET b a"), "*2\r\n$1\r\n2\r\n$1\r\n1\r\n");
}

#[test]
fn a_busy_script_refuses_each_write_of_a_pipeline() {
    let mut shards = Shards::new(2);
    shards.suspend_script();
    let lines = [("SET b 1", false), ("SET a 1", true), ("DEL c d", false), ("SET d 1", false)];
    let parts = shards.depart(&lines.map(|(line, is_silent)| (words(line), is_silent)));
    assert_eq!(shards.admit(parts, NOW.wall_us, true), Progress::Waits);
    assert_eq!(shards.refuse(), Some(Progress::Done));
    assert_eq!(shards.group.holders().collect::<Vec<_>>(), [ShardId(0)]);
    assert_eq!(shards.replies(), format!("-{BUSY}\r\n").repeat(3).into_bytes());
    assert!(shards.seats.iter().all(|seat| seat.shard.store.len(DbId(0)) == 0));
}

#[test]
fn a_busy_script_refuses_only_the_reads_of_its_shard() {
    let mut shards = Shards::new(2);
    shards.suspend_script();
    let parts = shards.depart(&["MGET b a", "EXISTS b c"].map(|line| (words(line), false)));
    assert_eq!(shards.admit(parts, NOW.wall_us, true), Progress::Waits);
    assert_eq!(shards.refuse(), Some(Progress::Done));
    assert_eq!(shards.replies(), format!("-{BUSY}\r\n:0\r\n").into_bytes());
}

#[test]
fn each_simple_request_of_a_refused_part_gets_one_error() {
    let mut shards = Shards::new(2);
    shards.call("MSET a 1 b 2 c 3");
    shards.suspend_script();
    shards.open(false);
    shards.group.begin(&shards.session, NOW.mono);

    let SimulatedShard { shard, blobs, .. } = &shards.seats[0];
    let lines = ["GET a", "GET b", "STRLEN a", "GET d", "GET c"];
    let lines = lines.map(|line| arguments(blobs, &words(line)));
    let requests = lines
        .iter()
        .map(|args| args.as_args())
        .map(|args| (lookup(args.at(0)).unwrap(), args, shard.hasher().hash(args.at(1))));
    assert_eq!(shards.group.push_simple(shard, &mut shards.session, requests), 5);

    let parts = shards.take_parts();
    assert_eq!(shards.admit(parts, NOW.wall_us, true), Progress::Waits);
    assert_eq!(shards.refuse(), Some(Progress::Done));
    let expected = format!("-{BUSY}\r\n$1\r\n2\r\n-{BUSY}\r\n-{BUSY}\r\n$1\r\n3\r\n");
    assert_eq!(shards.replies(), expected.into_bytes());
}

#[test]
fn a_write_that_has_begun_is_neither_refused_nor_overtaken() {
    let mut shards = Shards::new(2);
    shards.suspend_script();
    let parts = shards.depart(&[(words("MSET a 1 b 2 d 3"), false)]);
    assert_eq!(shards.admit(parts, 7, false), Progress::Waits);
    assert_eq!(shards.refuse(), None);
    let home = &mut shards.seats[1].home;
    assert!(home.is_locked(slot_of(b"d")), "an awaited slot");
    assert_eq!([home.time_of_grant(5), home.time_of_grant(9)], [Some(7), Some(9)]);
    let Some(Granted::Part(part)) = home.release(SCRIPT).pop() else { panic!("it is granted") };
    assert_eq!(shards.step(part), Progress::Done);
    assert_eq!(shards.replies(), b"+OK\r\n");
}

#[test]
fn all_parts_see_the_time_of_their_entry() {
    let mut shards = Shards::new(2);
    for key in ["a", "b"] {
        shards.call(&format!("SET {key} 1 PX 5"));
    }
    for (later_us, expected) in [(4_000, b":2\r\n"), (6_000, b":0\r\n")] {
        let parts = shards.depart(&[(words("EXISTS a b"), false)]);
        shards.admit(parts, NOW.wall_us + later_us, false);
        assert_eq!(shards.replies(), expected);
    }
}

#[test]
fn a_ttl_of_zero_deletes_at_once_after_a_wait() {
    let mut shards = Shards::new(2);
    let lines = ["SET a 1", "EXPIRE a 0", "EXISTS a", "HSET b f 1", "HEXPIRE b 0 FIELDS 1 f"];
    let parts = shards.depart(&lines.map(|line| (words(line), false)));
    shards.admit(parts, NOW.wall_us - 1_000_000, false);
    assert_eq!(shards.replies(), b"+OK\r\n:1\r\n:0\r\n:1\r\n*1\r\n:2\r\n");
}

#[test]
fn a_ttl_counts_from_the_end_of_a_wait() {
    for has_scripts in [false, true] {
        let mut shards = Shards::new(2);
        let parts =
            shards.depart(&["SET a 1 PX 100", "SET b 1 PX 100"].map(|it| (words(it), true)));
        if shards.admit(parts, NOW.wall_us - 1_000_000, has_scripts) == Progress::Due {
            let parts: Vec<_> = shards.group.take_parts().collect();
            parts.into_iter().for_each(|part| _ = shards.step(part));
        }
        shards.replies();
        assert_eq!(["PTTL a", "PTTL b"].map(|line| shards.call(line)), [":100\r\n"; 2]);
    }
}
