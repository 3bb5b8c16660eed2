//! Long bodies, which the cache keeps in memory files and sends without a copy.

use std::fs;

use rustix::io::Errno;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use support::http_client::difference;
use support::http_node::counter;
use support::{Options, eventually, seccomp};

use super::{FRESH, LIMIT, Site, body, request, status};

const BYTES: usize = 700_001;
/// The numbers of two system calls on x86-64 or aarch64.
const MEMFD_CREATE: i64 = if cfg!(target_arch = "x86_64") { 319 } else { 279 };
const SENDFILE: i64 = if cfg!(target_arch = "x86_64") { 40 } else { 71 };

impl Site {
    fn memory_files(&self) -> usize {
        let files =
            fs::read_dir(format!("/proc/{}/fd", self.node.pid())).expect("the node's files");
        let targets = files.filter_map(|file| fs::read_link(file.ok()?.path()).ok());
        targets.filter(|target| target.to_string_lossy().contains("memfd:response-cache")).count()
    }

    fn spliced_bytes(&self) -> u64 {
        counter(&self.node, "corelane_socket_sent_bytes_total", &["path=\"splice\""])
    }

    fn set_limit(&self, resource: Resource, limit: u64) {
        let limit = Rlimit { current: Some(limit), maximum: Some(limit) };
        prlimit(Pid::from_raw(self.node.pid() as i32), resource, limit).expect("a lower limit");
    }

    /// Stores a body of `len` bytes, and checks a hit and a range of it.
    #[track_caller]
    fn store_and_read(&self, path: &str, framing: &str, len: usize) {
        let (headers, body) =
            (format!("{FRESH}X-Length: {len}\nX-Framing: {framing}\n"), body(len));
        assert_eq!(difference(&body, &self.get(path, &headers).body), None);
        let (hit, part) = (self.get(path, ""), self.get(path, "Range: bytes=4097-\n"));
        assert_eq!((&*status(&hit), &*status(&part)), ("hit", "hit"));
        assert_eq!(difference(&body, &hit.body), None);
        assert_eq!(difference(&body[4097..], &part.body), None);
    }
}

fn long_bodies_are_not_copied_and_count_as_cache_memory(driver: &str) {
    let site = Site::with(Options::driver(driver), "{type: Cache}");
    site.store_and_read("/length", "length", BYTES);
    assert!(site.gauge("bytes") > BYTES as u64 && site.spliced_bytes() > BYTES as u64);
    site.store_and_read("/chunked", "chunked", BYTES);
    assert_eq!(site.memory_files(), 1);
}

fn a_removed_body_reaches_its_slow_reader_and_then_frees_its_file(driver: &str) {
    const LONG_BYTES: usize = 6 << 20;
    let site = Site::with(Options::driver(driver), "{type: Cache}");
    site.store_and_read("/", "length", LONG_BYTES);
    let mut reader = site.begin(1, "/", "").remove(0);
    assert_eq!(status(&reader.head().expect("a head")), "hit");
    assert_eq!(request(&site.node, "DELETE", "/", "").status, 200);
    site.store_and_read("/", "length", BYTES);
    assert_eq!(difference(&body(LONG_BYTES), &reader.take(LONG_BYTES).expect("a body")), None);
    eventually("only the new body has a file", LIMIT, || site.memory_files() == 1);
}

support::on_each_driver!(
    long_bodies_are_not_copied_and_count_as_cache_memory,
    #[ignore = "ci: slow"]
    a_removed_body_reaches_its_slow_reader_and_then_frees_its_file,
);

#[test]
#[ignore = "ci: slow"]
fn bodies_are_copied_if_the_host_restricts_memory_files() {
    let site = seccomp::refusing(&[MEMFD_CREATE], Errno::PERM, Site::new);
    site.store_and_read("/", "length", BYTES);
    assert_eq!(site.memory_files(), 0);

    let site = seccomp::refusing(&[SENDFILE], Errno::PERM, Site::new);
    site.store_and_read("/", "length", BYTES);
    assert_eq!((site.memory_files(), site.spliced_bytes()), (1, 0));

    let site = Site::new();
    site.set_limit(Resource::Nofile, 256);
    (0..6).for_each(|n| site.store_and_read(&format!("/{n}"), "length", BYTES));
    assert_eq!(site.memory_files(), 4);

    let site = Site::new();
    site.set_limit(Resource::Fsize, 4 << 20);
    site.store_and_read("/", "length", (4 << 20) + 1);
    assert_eq!(site.memory_files(), 0);
}
