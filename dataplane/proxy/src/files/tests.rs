//! Tests of the file cache with real files. The jobs of the file threads run inline.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::time::{Duration, Instant, UNIX_EPOCH};

use routing::config::extension_filters::{Encoding, FileAccess};

use super::*;
use crate::path_policy::PathPolicy;

const LARGE_BYTES: usize = MAX_MEMORY_BYTES as usize + 1;
const TIME_LIMIT: Duration = Duration::from_secs(120);
/// The year 2200, when all files have settled.
const FUTURE_US: u64 = 7_258_118_400_000_000;

/// A file cache, whose root is the link `current` to the directory `v1`. `key` and
/// `current/key` are protected.
struct Site {
    dir: PathBuf,
    root: Arc<Root>,
    files: Files,
    now: Now,
}

impl Site {
    fn new(name: &str) -> Self {
        // The temporary directory may be on an overlay, where the shard opens no files.
        let dir = PathBuf::from(format!("/dev/shm/corelane-files-{name}-{}", std::process::id()));
        fs::create_dir_all(dir.join("v1")).unwrap();
        symlink("v1", dir.join("current")).unwrap();

        let policy = PathPolicy {
            protected: vec![dir.join("key"), dir.join("current/key")].into(),
            ..PathPolicy::unrestricted()
        };
        let root = Root::new(dir.join("current"), FileAccess::default(), policy.into());
        let root = root.serving(vec!["first".into(), "second".into()], Encoding::ALL.into());

        let now = Now { mono: Nanos(1_000 * Nanos::SECOND.0), wall_us: FUTURE_US };
        Self { dir, root: root.into(), files: Files::new(1_024, 3 << 20), now }
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.dir.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    fn link(&self, name: &str, target: &str) {
        symlink(target, self.dir.join("new")).unwrap();
        fs::rename(self.dir.join("new"), self.dir.join(name)).unwrap();
    }

    /// Returns the result of a lookup, and whether the shard had it without a file thread.
    fn look_up(&mut self, name: &str) -> (Lookup, bool) {
        self.look_up_for(name, self.requester(0))
    }

    fn requester(&self, index: u32) -> Requester {
        let exchange = ExchangeId { index, generation: 0 };
        let accepted = AcceptEncoding::parse([&b"*"[..]].into_iter());
        Requester { exchange, now: self.now, follows_response: false, accepted }
    }

    fn look_up_for(&mut self, name: &str, requester: Requester) -> (Lookup, bool) {
        let mut lookup = self.files.look_up(&self.root, name.as_bytes(), requester);
        let is_immediate = lookup.is_some();

        while let Some(job) = self.files.workers.queue.pop_front() {
            match job.run() {
                Done::LookUp(request, found) => lookup = Some(self.files.complete(request, *found)),
                Done::Close(count) => self.files.closing -= count,
                Done::Read(..) => unreachable!("nothing is sent"),
            }
        }
        (lookup.unwrap(), is_immediate)
    }

    /// Sends a request that must wait for a file thread, and does not run the job.
    fn begin_lookup(&mut self, name: &str, index: u32) {
        let lookup = self.files.look_up(&self.root, name.as_bytes(), self.requester(index));
        assert!(lookup.is_none(), "request {index} got {lookup:?}");
    }

    fn run_next_lookup(&mut self) -> (LookupRequest, SearchResult) {
        match self.files.workers.queue.pop_front().map(Job::run) {
            Some(Done::LookUp(request, found)) => (request, *found),
            _ => panic!("no lookup is queued"),
        }
    }

    /// Looks a file up after its recent lookup has expired, and after another request has renewed
    /// the root's scope.
    fn look_up_later(&mut self, name: &str) -> (Lookup, bool) {
        self.now.mono = self.now.mono.after(VALIDITY);
        self.look_up("missing");
        self.look_up(name)
    }

    /// Requests a file until the shard opens it, which a busy kernel may refuse at first.
    fn make_known(&mut self, name: &str) {
        // Otherwise a change within one tick of the kernel's clock would not show.
        File::open(self.dir.join("v1")).unwrap().set_modified(UNIX_EPOCH).unwrap();

        let start = Instant::now();
        while !self.look_up_later(name).1 && self.files.known.is_supported() {
            assert!(start.elapsed() < TIME_LIMIT, "{name} always needs a file thread");
        }
    }

    fn asset(&mut self, name: &str) -> Arc<Asset> {
        match self.look_up_later(name).0 {
            Lookup::File(asset) => asset,
            other => panic!("{name} is {other:?}"),
        }
    }

    fn summary(&mut self, name: &str) -> String {
        summary(&self.look_up_later(name).0)
    }
}

/// The contents of all variants, or the name of another result.
fn summary(lookup: &Lookup) -> String {
    let Lookup::File(asset) = lookup else { return format!("{lookup:?}") };

    let text = |file: &Representation| match &file.content {
        Content::Memory(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Content::File(_) => format!("{} bytes", file.len),
    };
    let files = [&asset.identity].into_iter().chain(&asset.encoded);
    files.map(text).collect::<Vec<_>>().join(" ")
}

impl Drop for Site {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
    }
}

#[test]
fn a_known_file_shows_each_change() {
    type Change = fn(&Site);
    let changes: [(Change, &str); 8] = [
        (|_| {}, "old"),
        (|site| site.write("v1/a", "new"), "new"),
        (|site| site.write("v1/a", [0; LARGE_BYTES]), "65537 bytes"),
        (|site| fs::remove_file(site.dir.join("v1/a")).unwrap(), "Missing"),
        (|site| fs::rename(site.dir.join("v2/a"), site.dir.join("v1/a")).unwrap(), "next"),
        (|site| site.write("v1/a.gz", "gzip"), "old gzip"),
        (|site| site.link("v1/a", "../v2/a"), "Hidden"),
        (|site| site.link("current", "v2"), "next"),
    ];
    for (change, expected) in changes {
        let mut site = Site::new("changes");
        site.write("v1/a", "old");
        site.write("v2/a", "next");
        site.make_known("a");

        change(&site);
        assert_eq!(site.summary("a"), expected);
    }
}

#[test]
fn the_next_request_sees_each_change() {
    type Change = fn(&Site);
    let changes: [(&str, Change, &str); 12] = [
        ("a", |site| site.write("v1/a", "longer"), "longer gzip"),
        ("a", |site| site.write("v1/a.gz", "other gzip"), "old other gzip"),
        ("a", |site| fs::remove_file(site.dir.join("v1/a.gz")).unwrap(), "old"),
        ("a", |site| fs::remove_file(site.dir.join("v1/a")).unwrap(), "Missing"),
        (
            "a",
            |site| fs::rename(site.dir.join("v2/a"), site.dir.join("v1/a")).unwrap(),
            "next gzip",
        ),
        ("a", |site| site.link("v1/a", "../v2/a"), "Hidden"),
        ("a", |site| site.link("current", "v2"), "next"),
        ("b", |site| site.write("v1/b", "new"), "new"),
        ("b", |site| site.write("v1/b/file", "new"), "Directory"),
        ("empty/", |site| site.write("v1/empty/second", "index"), "index"),
        ("indexed/", |site| site.write("v1/indexed/first", "first"), "first"),
        ("out", |site| site.link("v1/out", "a"), "old"),
    ];

    for (name, change, expected) in changes {
        for is_hot in [false, true] {
            let mut site = Site::new("at-once");
            site.write("v1/a", "old");
            site.write("v1/a.gz", "gzip");
            site.write("v1/empty/file", "");
            site.write("v1/indexed/second", "second");
            site.write("v2/a", "next");
            site.link("v1/out", "../v2/a");
            site.make_known("a");
            if is_hot {
                site.look_up(name);
            }

            change(&site);
            if !site.files.known.is_supported() {
                site.now.mono = site.now.mono.after(VALIDITY);
            }
            assert_eq!(summary(&site.look_up(name).0), expected, "{name}, hot: {is_hot}");
        }
    }
}

#[test]
fn an_unchanged_file_is_reused_unless_a_backend_has_responded() {
    let mut site = Site::new("reuse");
    site.write("v1/a", "old");

    let start = Instant::now();
    while !site.look_up("a").1 {
        assert!(start.elapsed() < TIME_LIMIT, "the file always needs a file thread");
    }

    site.write("v1/a.gz", "gzip");
    let requester = Requester { follows_response: true, ..site.requester(0) };
    assert_eq!(summary(&site.look_up_for("a", requester).0), "old gzip");
}

#[test]
fn a_hit_checks_only_the_sibling_that_it_sends() {
    let mut site = Site::new("sent-sibling");
    site.write("v1/a", "old");
    site.write("v1/a.gz", "gzip");
    site.make_known("a");
    site.look_up("a");

    site.write("v1/a.gz", "other gzip");
    let plain = site.requester(0).accepting(AcceptEncoding::default());
    let (lookup, is_immediate) = site.look_up_for("a", plain);

    // A mount anywhere on the machine can spoil a check, which then needs a thread.
    assert_eq!(summary(&lookup), if is_immediate { "old gzip" } else { "old other gzip" });
    if site.files.known.is_supported() {
        assert_eq!(summary(&site.look_up("a").0), "old other gzip");
    }
}

#[test]
fn a_file_that_has_not_settled_is_looked_up_each_time() {
    let mut site = Site::new("unsettled");
    site.write("v1/a", "a");
    site.make_known("a");

    site.now.wall_us = 0;
    site.write("v1/b", "b");
    site.look_up("b");
    assert_eq!(site.look_up("b").1, !site.files.known.is_supported());
}

#[test]
fn hide_covers_precompressed_siblings() {
    let mut site = Site::new("hide");
    let access = FileAccess { hidden: vec!["*.map".into()], ..FileAccess::default() };
    let root = Root::new(site.dir.join("current"), access, site.root.policy.clone());
    site.root = root.serving(Vec::new(), vec![Encoding::Gzip]).into();

    for (name, expected) in [("a.map", "Hidden"), ("a.map.gz", "Hidden"), ("a.gz", "text")] {
        site.write(&format!("v1/{name}"), "text");
        assert_eq!(site.summary(name), expected, "{name}");
    }
}

#[test]
fn a_reopened_file_has_the_same_validators() {
    let mut site = Site::new("validators");
    site.write("v1/second", [0; LARGE_BYTES]);
    site.write("v1/second.br", "brotli");
    let describe = |asset: Arc<Asset>| {
        let files = [&asset.identity, &asset.encoded[0]];
        (asset.index.clone(), files.map(|it| (it.len, it.etag.clone(), it.last_modified)))
    };

    let first = describe(site.asset(""));
    site.make_known("");
    assert_eq!(describe(site.asset("")), first);

    site.write("v1/first", "first");
    assert_eq!(site.summary(""), "first");
}

#[test]
fn links_stay_with_the_file_threads() {
    let mut site = Site::new("links");
    site.write("v1/a", "a");
    site.write("v1/other/b", "b");
    site.link("v1/a.gz", "other/dangling");
    site.link("v1/b", "other/b");

    assert_eq!([site.summary("a"), site.summary("b")], ["a", "b"]);
    assert_eq!(site.files.known.bytes(), 0);

    site.write("v1/other/dangling", "gzip");
    assert_eq!(site.summary("a"), "a gzip");
}

#[test]
fn a_known_file_is_hidden_once_a_protected_link_leads_to_it() {
    let mut site = Site::new("protected");
    site.write("v1/a", "a");
    site.make_known("a");

    site.link("key", "v1/a");
    std::thread::sleep(Duration::from_nanos(VALIDITY.0));
    assert_eq!(site.summary("a"), "Hidden");
}

#[test]
fn a_key_is_hidden_at_once_after_a_deployment() {
    let mut site = Site::new("deployment");
    site.write("v1/key", "old secret");
    site.write("v2/key", "new secret");
    assert_eq!(site.summary("key"), "Hidden");

    site.link("current", "v2");
    assert_eq!(site.summary("key"), "Hidden");
}

#[test]
fn a_new_hard_link_to_a_new_key_is_never_served() {
    let mut site = Site::new("new-key");
    site.now.wall_us = UNIX_EPOCH.elapsed().unwrap().as_micros() as u64;
    assert_eq!(site.summary("a"), "Missing");

    site.write("key", "secret");
    fs::hard_link(site.dir.join("key"), site.dir.join("v1/a")).unwrap();
    assert_eq!(site.summary("a"), "Hidden");
}

#[test]
fn many_large_files_stay_within_the_descriptors() {
    let mut site = Site::new("many");
    let names: Vec<_> = (0..2 * site.files.max_open).map(|number| number.to_string()).collect();
    for name in &names {
        let file = File::create(site.dir.join("v1").join(name)).unwrap();
        file.set_len(LARGE_BYTES as u64).unwrap();
    }

    for name in names.iter().chain(&names) {
        assert_eq!(site.summary(name), "65537 bytes");
        assert!(site.files.open.len() <= site.files.max_open);
    }
}

#[test]
fn a_compressed_copy_is_served_only_for_the_same_content() {
    for len in [100, LARGE_BYTES] {
        let mut site = Site::new("copies");
        let content = vec![b'a'; len];
        site.write("v1/a", &content);

        let mut copy_after = |input: &[u8], is_complete| {
            let asset = site.asset("a");
            let mut recording = site.files.compressed.begin(&asset, Encoding::Gzip).unwrap();
            recording.push(input, b"copy", is_complete);
            site.files.compressed.finish(recording);

            let asset = site.asset("a");
            assert_eq!(site.files.compressed.get(&asset, Encoding::Zstd), None);
            site.files.compressed.get(&asset, Encoding::Gzip)
        };
        assert_eq!(copy_after(&content, false), None);
        assert_eq!(copy_after(&vec![b'b'; len], true), None, "as after a write through mmap");
        assert_eq!(copy_after(&content, true).as_deref(), Some(&b"copy"[..]));

        site.write("v1/a", vec![b'c'; len]);
        let asset = site.asset("a");
        assert_eq!(site.files.compressed.get(&asset, Encoding::Gzip), None);
        assert_eq!(site.files.compressed.bytes(), 0);
    }
}

#[test]
fn a_checksum_tells_an_append_from_an_overwrite() {
    let mut site = Site::new("checksum");
    site.write("v1/a", [0; LARGE_BYTES]);
    site.make_known("a");
    let Content::File(file) = site.asset("a").identity.content.clone() else { panic!("in memory") };

    for (content, expected) in [
        (vec![0; LARGE_BYTES + 1], Ok(vec![0])),
        ([vec![0; 5_000], vec![1], vec![0; LARGE_BYTES]].concat(), Err(ProxyError::FileChanged)),
        (vec![0; 10], Err(ProxyError::FileChanged)),
    ] {
        site.write("v1/a", content);
        assert_eq!(file.read_blocking(0, 1), expected);
    }
}

#[test]
fn requests_for_an_expired_entry_share_a_recent_lookup() {
    let mut site = Site::new("expired");
    site.write("v1/a", "old");
    assert_eq!(site.summary("a"), "old");

    fs::remove_file(site.dir.join("v1/a")).unwrap();
    site.now.mono = site.now.mono.after(VALIDITY);
    for index in 0..4 {
        site.begin_lookup("a", index);
    }
    assert_eq!(site.files.workers.queue.len(), 1);

    site.now.mono = site.now.mono.after(SHARING_INTERVAL);
    site.begin_lookup("a", 4);
    assert_eq!(site.files.workers.queue.len(), 2);

    let (request, mut found) = site.run_next_lookup();
    found.reuse = Some(Reuse::Unchecked);
    assert!(matches!(site.files.complete(request, found), Lookup::Missing));
    for index in 1..4 {
        let (exchange, completion) = site.files.next_completion().unwrap();
        assert_eq!(exchange.index, index);
        assert!(matches!(completion, Completion::Lookup(Lookup::Missing)));
    }
    assert!(site.files.next_completion().is_none());
    assert_eq!(site.files.followers.waiting_count(), 0);
}

#[test]
fn followers_get_no_result_from_before_their_arrival() {
    let mut site = Site::new("followers");
    assert_eq!(site.summary("a"), "Missing");

    site.now.mono = site.now.mono.after(VALIDITY);
    site.begin_lookup("a", 0);
    let (request, found) = site.run_next_lookup();

    site.write("v1/a", "new");
    for index in 1..4 {
        site.begin_lookup("a", index);
    }
    assert_eq!(summary(&site.files.complete(request, found)), "Missing");
    assert!(site.files.next_completion().is_none());

    // The second lookup serves them all, even if the file keeps changing.
    let (request, found) = site.run_next_lookup();
    let mut served = vec![request.exchange.index];
    site.write("v1/a", "newer");
    assert_eq!(summary(&site.files.complete(request, found)), "new");

    while let Some((exchange, Completion::Lookup(lookup))) = site.files.next_completion() {
        assert_eq!(summary(&lookup), "new");
        served.push(exchange.index);
    }
    served.sort_unstable();
    assert_eq!(served, [1, 2, 3]);
    assert!(site.files.workers.queue.is_empty());
    assert_eq!(site.files.followers.waiting_count(), 0);
}

#[test]
fn a_lookup_without_a_descriptor_is_retried_once() {
    let mut site = Site::new("retry");
    site.write("v1/a", "a");
    let fail = |site: &mut Site| {
        let (request, mut found) = site.run_next_lookup();
        found.asset = Err(Lookup::Failed(ProxyError::FilesBusy));
        found.known = None;
        site.files.complete_or_retry(request, found)
    };

    site.begin_lookup("a", 0);
    assert!(fail(&mut site).is_none());
    assert_eq!(site.files.retry_count(), 1);
    assert!(site.files.has_completions() && site.files.workers.queue.is_empty());

    site.files.queue_retries();
    assert!(matches!(fail(&mut site), Some(Lookup::Failed(ProxyError::FilesBusy))));
    assert_eq!(site.files.retry_count(), 0);

    site.begin_lookup("a", 1);
    assert!(fail(&mut site).is_none());
    site.files.queue_retries();
    let (request, found) = site.run_next_lookup();
    assert!(matches!(site.files.complete_or_retry(request, found), Some(Lookup::File(_))));
}

#[test]
fn a_fixed_modification_time_does_not_decide_the_etag() {
    let mut site = Site::new("fixed-time");
    site.write("v1/a", "a");
    let mut version = site.asset("a").identity.version;

    for (modified, is_fixed) in
        [(1, true), (315_532_800, true), (499_162_500, true), (631_152_000, false)]
    {
        let [old, new] = [1_700_000_000, 1_700_000_001].map(|changed| {
            version.modified = (modified, 0);
            version.changed = (changed, 0);
            Representation::new(None, version, Content::Memory(Arc::default()))
        });

        assert_eq!(old.etag != new.etag, is_fixed, "{modified}");
        assert_eq!(old.last_modified, new.last_modified);
    }
}
