//! Tests of access log batching and of partial writes.

#![forbid(unsafe_code)]

use super::*;
use std::sync::Mutex;

/// An in-memory file with an optional size limit.
#[derive(Clone, Default)]
struct MemorySink(Arc<Mutex<Vec<u8>>>, Option<usize>);

impl io::Write for MemorySink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut text = self.0.lock().unwrap();
        let room = self.1.map_or(usize::MAX, |all| all - text.len()).min(bytes.len());
        text.extend_from_slice(&bytes[..room]);
        if room == 0 { Err(io::ErrorKind::StorageFull.into()) } else { Ok(room) }
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl LogSink for MemorySink {
    fn truncate_last(&mut self, bytes: u64) -> io::Result<()> {
        let mut text = self.0.lock().unwrap();
        let len = text.len() - bytes as usize;
        text.truncate(len);
        Ok(())
    }
    fn is_same_file(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// A sink that cannot be truncated.
#[derive(Default)]
struct Pipe(MemorySink);

impl io::Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl LogSink for Pipe {
    fn truncate_last(&mut self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    fn is_same_file(&self, other: &Self) -> bool {
        self.0.is_same_file(&other.0)
    }
}

#[test]
fn a_full_sink_keeps_only_whole_lines() {
    let mut torn = false;
    let mut paper = MemorySink(Arc::default(), Some(5));
    let (whole, _) = write(&mut paper, b"a\nb\ncc\n", &mut torn).unwrap_err();
    assert_eq!((whole, torn), (2, false));
    assert_eq!(*paper.0.lock().unwrap(), b"a\nb\n");
    let mut pipe = Pipe(MemorySink(Arc::default(), Some(5)));
    let (whole, _) = write(&mut pipe, b"a\nb\ncc\n", &mut torn).unwrap_err();
    assert_eq!((whole, torn), (2, true));
    pipe.0.1 = None;
    write(&mut pipe, b"d\n", &mut torn).unwrap();
    assert_eq!(*pipe.0.0.lock().unwrap(), b"a\nb\nc\nd\n");
}

/// Writes a partial line to `pipe`, reopens the log as `next`, writes another line, and returns the
/// contents of `next`.
#[track_caller]
fn after_a_torn_line(pipe: Pipe, next: Pipe) -> Vec<u8> {
    let text = next.0.0.clone();
    let (mut senders, writer, handle) = access_log(1).unwrap();
    let opened: Arc<AtomicU64> = Arc::default();
    let count = opened.clone();
    let mut files = [pipe, next].into_iter();
    let open = move || {
        count.fetch_add(1, Ordering::Release);
        Ok(files.next().unwrap())
    };
    let thread = std::thread::spawn(move || writer.run(open));
    let pass_on = |sender: &mut LogSender, bytes: &[u8]| {
        let lines = LineBatch { bytes: bytes.to_vec(), count: 1 };
        sender.send(Box::new(lines)).unwrap();
    };
    pass_on(&mut senders[0], b"torn\n");
    let wait_until = |done: &dyn Fn() -> bool| {
        let end = Instant::now() + Duration::from_secs(60);
        while !done() && Instant::now() < end {
            std::thread::yield_now();
        }
    };
    wait_until(&|| senders[0].failed() > 0);
    handle.reopen();
    wait_until(&|| opened.load(Ordering::Acquire) == 2);
    pass_on(&mut senders[0], b"whole\n");
    handle.close();
    thread.join().unwrap();
    text.lock().unwrap().clone()
}

#[test]
fn a_torn_line_ends_in_its_own_file_and_nowhere_else() {
    let full = || Pipe(MemorySink(Arc::default(), Some(1)));
    assert_eq!(after_a_torn_line(full(), Pipe::default()), b"whole\n");
    let pipe = full();
    let emptied = Pipe(MemorySink(pipe.0.0.clone(), None));
    assert_eq!(after_a_torn_line(pipe, emptied), b"t\nwhole\n", "the same file, reopened");
}

#[test]
fn batches_arrive_whole_and_in_order_and_their_memory_comes_back() {
    let (mut senders, writer, handle) = access_log(1).unwrap();
    let page = MemorySink::default();
    let thread = std::thread::spawn({
        let page = page.clone();
        move || writer.run(|| Ok(page.clone()))
    });
    let mut expect = Vec::new();
    let mut created = 0;
    for n in 0..2_000u32 {
        let mut lines = senders[0].empty_batch();
        created += u32::from(lines.bytes.capacity() == 0);
        lines.bytes.extend_from_slice(format!("{n}\n").as_bytes());
        lines.count = 1;
        expect.extend_from_slice(&lines.bytes);
        while let Err(full) = senders[0].send(lines) {
            lines = full;
            std::thread::yield_now();
        }
        if n % 100 == 0 {
            std::thread::sleep(std::time::Duration::from_millis(1)); // the writer sleeps
        }
    }
    handle.close();
    thread.join().unwrap();
    assert_eq!(*page.0.lock().unwrap(), expect);
    assert!(created <= 2 * MAX_QUEUED_BATCHES as u32 + 2, "{created} batches were allocated");
}

#[test]
fn a_full_queue_returns_the_batch() {
    let (mut senders, writer, handle) = access_log(1).unwrap();
    for _ in 0..MAX_QUEUED_BATCHES {
        senders[0].send(Box::default()).unwrap();
    }
    assert!(senders[0].send(Box::default()).is_err());
    handle.close();
    writer.run(|| Ok(MemorySink::default()));
    assert!(senders[0].send(Box::default()).is_ok(), "there is room again");
}

#[test]
fn lines_that_cannot_be_written_are_counted() {
    let (mut senders, writer, handle) = access_log(1).unwrap();
    let lines = LineBatch { bytes: b"a\nb\n".to_vec(), count: 2 };
    senders[0].send(Box::new(lines)).unwrap();
    handle.close();
    writer.run(|| Err::<MemorySink, _>(io::ErrorKind::PermissionDenied.into()));
    assert_eq!(senders[0].failed(), 2);
}

/// Records each write, and rejects those with the line `bad`.
#[derive(Default)]
struct Collector(Vec<String>);

impl io::Write for Collector {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(bytes).into_owned();
        let is_bad = text.contains("bad");
        self.0.push(text);
        if is_bad { Err(io::ErrorKind::InvalidData.into()) } else { Ok(bytes.len()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl LogSink for Collector {
    const MAX_JOINED_BYTES: usize = 8;

    fn truncate_last(&mut self, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn is_same_file(&self, _: &Self) -> bool {
        true
    }
}

#[test]
fn waiting_batches_are_joined_and_losses_count_for_their_shards() {
    let (mut senders, mut writer, _handle) = access_log(4).unwrap();
    for (sender, line) in senders.iter_mut().zip(["one\n", "two\n", "bad\n", "six\n"]) {
        sender.send(Box::new(LineBatch { bytes: line.into(), count: 1 })).unwrap();
    }

    let mut collector = Some(Collector::default());
    writer.write_all(&mut collector);

    assert_eq!(collector.unwrap().0, ["one\ntwo\n", "bad\nsix\n"]);
    assert_eq!(senders.iter().map(LogSender::failed).collect::<Vec<_>>(), [0, 0, 1, 1]);
}
