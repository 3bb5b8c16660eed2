//! Tests of a spool against the bytes that went in, with its jobs run at arbitrary moments.

use driver::telemetry::ProxyStats;

use super::*;
use crate::observe::request_id::Random;

const ID: ExchangeId = ExchangeId { index: 0, generation: 0 };
const MIB: u64 = 1 << 20;

struct Shard {
    spools: Spools,
    buffers: Buffers,
    stats: Arc<ProxyStats>,
}

/// The bytes of every test body from `offset` on.
fn content(offset: u64, len: usize) -> Vec<u8> {
    let pattern: Vec<u8> = (0..251).collect();
    pattern.repeat(len / 251 + 2)[(offset % 251) as usize..][..len].to_vec()
}

impl Shard {
    fn new(settings: BodyStorageSettings) -> Self {
        let stats = Arc::<ProxyStats>::default();
        let spools = Spools::new(Arc::new(BodyStorage::new(settings)), stats.clone(), 1);
        Self { spools, buffers: Buffers::default(), stats }
    }

    fn open(&self, kind: BodyKind, client: &str, max_bytes: u64) -> Spool {
        let owner = Owner { exchange: ID, client: client.parse().expect("an address"), kind };
        self.spools.open(owner, max_bytes)
    }

    fn push(&mut self, spool: &mut Spool, len: u64) {
        spool.push(&mut self.buffers, &content(spool.len(), len as usize));
    }

    fn run_jobs(&mut self, spool: &mut Spool) {
        while self.spools.run_one_job() {
            spool.poll(&mut self.buffers, ID);
        }
    }

    /// Pushes until the spool has `len` bytes, or makes its sender wait.
    fn fill(&mut self, spool: &mut Spool, len: u64) {
        while spool.len() < len && !spool.is_full() {
            self.push(spool, 64 << 10);
            self.run_jobs(spool);
        }
    }

    fn read(&mut self, spool: &mut Spool, max: usize) {
        let start = spool.position;
        let mut piece = vec![0; max];
        let len = spool.read(&mut self.buffers, &mut piece).expect("a readable file");

        assert!(piece[..len] == content(start, len));
    }

    fn read_all(&mut self, spool: &mut Spool) {
        while spool.unread() > 0 {
            self.read(spool, 100_000);
            self.run_jobs(spool);
        }
    }

    fn expect_nothing_held(&mut self) {
        while self.spools.run_one_job() {}
        assert_eq!((self.stats.spool_memory.get(), self.stats.spool_disk.get()), (0, 0));
    }
}

#[test]
fn bytes_come_out_in_order_whenever_the_disk_responds() {
    for seed in 0..24 {
        let mut random = Random::new(seed);
        let spool_memory = [0, MIB / 2, 32 * MIB][seed as usize % 3];
        let kind = [BodyKind::Request, BodyKind::Response][seed as usize % 2];
        let mut shard = Shard::new(BodyStorageSettings { spool_memory, ..Default::default() });
        let mut spool = shard.open(kind, "10.0.0.1", if seed < 16 { u64::MAX } else { MIB });

        for _ in 0..200 {
            match random.next() % 8 {
                0..3 if !spool.is_full() => shard.push(&mut spool, random.next() % 100_000),
                3..5 => shard.read(&mut spool, 1 + random.next() as usize % 70_000),
                5 | 6 => _ = shard.spools.run_one_job(),
                _ => spool.poll(&mut shard.buffers, ID),
            }
            assert!(shard.stats.spool_memory.get() < 2 * MIB, "seed {seed}");
        }

        spool.poll(&mut shard.buffers, ID);
        shard.read_all(&mut spool);
        if kind == BodyKind::Request {
            spool.rewind();
            shard.read_all(&mut spool);
        }

        drop(spool);
        shard.expect_nothing_held();
    }
}

#[test]
fn a_stalled_disk_pauses_the_sender_and_not_the_receiver() {
    let mut shard = Shard::new(BodyStorageSettings::default());
    let mut spool = shard.open(BodyKind::Response, "10.0.0.1", u64::MAX);

    while !spool.is_full() {
        shard.push(&mut spool, 64 << 10);
    }
    assert_eq!(spool.len(), MIB + BLOCK_BYTES as u64);

    (0..20).for_each(|_| shard.read(&mut spool, 64 << 10));
    assert_eq!(spool.unread(), 0);
}

#[test]
fn each_limit_stops_further_bytes_and_loses_none() {
    let settings = BodyStorageSettings {
        max_node_bytes: 14 * MIB,
        max_client_bytes: 8 * MIB,
        ..Default::default()
    };
    let mut shard = Shard::new(settings);
    let mut spools = Vec::new();

    for (client, max_bytes, limit) in [
        ("2001:db8::1", 2 * MIB, SpoolLimit::Request),
        ("2001:db8::2", u64::MAX, SpoolLimit::Client),
        ("10.0.0.1", u64::MAX, SpoolLimit::Node),
    ] {
        let mut spool = shard.open(BodyKind::Response, client, max_bytes);
        shard.fill(&mut spool, 8 * MIB);
        assert_eq!(spool.limit, Some(limit));
        spools.push(spool);
    }
    assert_eq!(shard.stats.spool_disk.get(), 7 * MIB);

    for spool in &mut spools {
        shard.read_all(spool);
        assert!(!spool.is_full(), "the sender goes on at the receiver's pace");
    }
    shard.expect_nothing_held();

    let mut next = shard.open(BodyKind::Response, "2001:db8::3", u64::MAX);
    shard.fill(&mut next, 4 * MIB);
    assert_eq!(next.limit, None, "the room is free again");
}

#[test]
fn a_response_at_its_limit_takes_bytes_as_the_client_reads() {
    let step = file::hole_alignment();
    let mut shard = Shard::new(BodyStorageSettings::default());
    let mut spool = shard.open(BodyKind::Response, "10.0.0.1", 3 * step);

    for round in 0..4 {
        shard.fill(&mut spool, u64::MAX);
        assert_eq!(shard.stats.spool_disk.get(), 3 * step);
        assert_eq!(spool.len(), (3 + round) * step + BLOCK_BYTES as u64);

        while spool.position < (round + 1) * step {
            shard.read(&mut spool, 64 << 10);
            shard.run_jobs(&mut spool);
        }
    }

    shard.read_all(&mut spool);
    assert_eq!(shard.stats.spool_request_limits.get(), 1);
    shard.expect_nothing_held();
}

#[test]
fn responses_leave_half_of_each_limit_to_requests() {
    let limits = BodyStorageSettings { spool_memory: 0, ..Default::default() };

    for settings in [
        BodyStorageSettings { max_node_bytes: 8 * MIB, ..limits.clone() },
        BodyStorageSettings { max_client_bytes: 8 * MIB, ..limits.clone() },
        BodyStorageSettings { max_files: 4, ..limits },
    ] {
        let mut shard = Shard::new(settings);
        let mut downloads = [(); 2].map(|()| shard.open(BodyKind::Response, "10.0.0.1", u64::MAX));
        downloads.iter_mut().for_each(|download| shard.fill(download, 8 * MIB));
        assert!(downloads[1].is_full());

        let mut upload = shard.open(BodyKind::Request, "10.0.0.1", u64::MAX);
        shard.fill(&mut upload, 3 * MIB);
        assert_eq!(upload.len(), 3 * MIB);
        assert!(!upload.is_full());
    }
}

#[test]
fn one_client_gets_half_of_the_files() {
    let settings = BodyStorageSettings { max_files: 4, spool_memory: 0, ..Default::default() };
    let mut shard = Shard::new(settings);
    let mut spools = Vec::new();

    for client in [1, 1, 1, 2, 2, 3] {
        let mut spool = shard.open(BodyKind::Request, &format!("10.0.0.{client}"), u64::MAX);
        shard.fill(&mut spool, 1);
        spools.push(spool);
    }

    let limits: Vec<_> = spools.iter().map(|spool| spool.limit).collect();
    assert_eq!(limits, [None, None, Some(SpoolLimit::Client), None, None, Some(SpoolLimit::Node)]);
}

#[test]
fn a_failing_disk_loses_no_accepted_byte() {
    let directory = "/nonexistent/spool".into();
    let mut shard = Shard::new(BodyStorageSettings { directory, ..Default::default() });
    let mut spool = shard.open(BodyKind::Response, "10.0.0.1", u64::MAX);

    shard.fill(&mut spool, 8 * MIB);
    assert_eq!((spool.limit, spool.len()), (Some(SpoolLimit::Disk), MIB));
    assert_eq!(shard.stats.spool_disk_limits.get(), 1);

    shard.read_all(&mut spool);
    shard.expect_nothing_held();
}
