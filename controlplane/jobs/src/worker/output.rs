//! Stores the head and the tail of an attempt's output in a file.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use base::room;
use net::http_client::is_shortage;

use super::disk::Disk;
use super::mask::Masker;
use super::output_segments::MAX_OUTPUT_BYTES;
use super::output_space::OutputSpace;
use crate::protocol::MAX_TAIL_BYTES;

/// Maximum bytes of output per response.
pub(crate) const PART: u64 = 256 << 10;
/// Bytes kept from the end of an attempt's output when the output exceeds its size limit.
const END: usize = 64 << 10;
/// The note that replaces the omitted middle of an oversized output. The number of omitted bytes
/// goes between its two parts.
const NOTE: [&str; 2] = ["\n[corelane: ", " bytes are left out here]\n"];
/// The second part of [`NOTE`] if not even the end of the output has room.
const DISK_FULL_NOTE: &str = " bytes are left out, since the disk is nearly full]\n";
/// The same, if the node has had no memory for the rest of a response.
const NO_MEMORY_NOTE: &str = " bytes are left out, since memory is short]\n";
/// Maximum number of digits of the byte count in the truncation notice, [`NOTE`].
const DIGITS: usize = 20;

/// The last [`END`] bytes of the output that exceeds the size limit.
#[derive(Debug, Default)]
struct Excess {
    end: VecDeque<u8>,
    left_out: usize,
}

impl Excess {
    fn push(&mut self, bytes: &[u8]) {
        self.end.extend(bytes);
        let surplus = self.end.len().saturating_sub(END);
        self.end.drain(..surplus);
        self.left_out += surplus;
    }
}

/// The output file of an attempt. Its methods block.
#[derive(Debug)]
pub(super) struct OutputFile {
    /// `None` while the output is only in `content`.
    file: Option<File>,
    path: PathBuf,
    space: Arc<OutputSpace>,
    written: u64,
    /// The output, while it is small enough for a segment or has no file.
    content: Option<Vec<u8>>,
    /// Whether a write has found no room. The output is then truncated as at its size limit.
    is_full: bool,
    excess: Excess,
}

impl OutputFile {
    /// Creates an empty file.
    ///
    /// # Errors
    /// On an I/O error.
    pub(super) fn create(path: &Path, space: Arc<OutputSpace>) -> io::Result<Self> {
        let mut output = Self::deferred(path, space);
        output.open()?;
        Ok(output)
    }

    /// Creates the file only once the output outgrows a segment, or at [`Output::publish`]. A file
    /// takes a quarter of the CPU time of a short request.
    pub(super) fn deferred(path: &Path, space: Arc<OutputSpace>) -> Self {
        space.begin(path);

        Self {
            file: None,
            path: path.to_owned(),
            space,
            written: 0,
            content: Some(Vec::new()),
            is_full: false,
            excess: Excess::default(),
        }
    }

    /// The file. If it does not exist yet, it is created with the output so far.
    fn open(&mut self) -> io::Result<&mut File> {
        if let Some(file) = self.file.take() {
            return Ok(self.file.insert(file));
        }

        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(true).mode(0o600).open(&self.path)?;
        let mut file = host_info::descriptors::outside_reserve(file)?;
        file.write_all(self.content.as_deref().unwrap_or_default())?;
        Ok(self.file.insert(file))
    }

    fn append(&mut self, bytes: &[u8]) {
        if !self.is_full && self.space.make_room(bytes.len() as u64) && self.store(bytes) {
            self.written += bytes.len() as u64;
            return;
        }
        if !std::mem::replace(&mut self.is_full, true)
            && let Some(file) = &mut self.file
        {
            // Remove a partial write.
            let _ = file.set_len(self.written);
            let _ = file.seek(SeekFrom::Start(self.written));
        }
        self.excess.push(bytes);
    }

    /// Writes the end of the output, after a note about the omitted bytes.
    fn finish(&mut self, mut excess: Excess) {
        self.excess.push(excess.end.make_contiguous());
        let (left_out, mut end) = (self.excess.left_out + excess.left_out, Vec::new());
        if left_out > 0 {
            end = format!("{}{left_out}{}", NOTE[0], NOTE[1]).into_bytes();
        }
        end.extend(&self.excess.end);

        if !end.is_empty() && !self.space.make_room(end.len() as u64) {
            let left_out = left_out + self.excess.end.len();
            end = format!("{}{left_out}{DISK_FULL_NOTE}", NOTE[0]).into_bytes();
            self.is_full = true;
        }
        if self.is_full {
            self.space.count_loss();
        }

        self.store(&end);
        let length = self.written + end.len() as u64;
        let content = self.content.as_deref().filter(|it| it.len() <= MAX_OUTPUT_BYTES);
        if self.space.finish(&self.path, length, content)
            && let Err(error) = self.open()
        {
            tracing::warn!("the output of a job is lost: {error}");
            self.space.count_loss();
        }
    }

    /// Adds to the output, and returns whether that succeeded.
    fn store(&mut self, bytes: &[u8]) -> bool {
        let length = self.content.as_ref().map(|content| content.len() + bytes.len());
        let is_small = length.is_some_and(|length| length <= MAX_OUTPUT_BYTES);

        if self.file.is_some() || !is_small {
            let write = |file: &mut File| {
                file.write_all(bytes).map(|()| atomic_file::writeback::throttle(file, bytes.len()))
            };

            match self.open().and_then(write) {
                Ok(()) => _ = self.content.take_if(|_| !is_small),
                // The output stays in memory until a descriptor is free.
                Err(error) if self.file.is_none() && is_shortage(&error) => {}
                Err(error) => {
                    tracing::warn!("some output of a job is lost: {error}");
                    return false;
                }
            }
        }

        if let Some(content) = &mut self.content {
            content.extend_from_slice(bytes);
        }
        true
    }
}

/// The output of an attempt. Masks Secrets and bounds the size. A write never waits for the disk.
#[derive(Debug)]
pub(super) struct Output {
    disk: Arc<Disk>,
    /// Only the disk's thread locks it.
    file: Arc<Mutex<OutputFile>>,
    total_bytes: u64,
    /// Maximum number of bytes stored from the beginning of the output.
    limit: u64,
    excess: Excess,
    masker: Masker,
    /// The last bytes of the attempt's output, which are reported with its result.
    tail: VecDeque<u8>,
}

impl Output {
    /// Creates an output that keeps the first `limit` bytes.
    pub(super) fn new(disk: Arc<Disk>, file: OutputFile, limit: u64, masker: Masker) -> Self {
        let (file, (excess, tail)) = (Arc::new(Mutex::new(file)), Default::default());
        Self { disk, file, total_bytes: 0, limit, excess, masker, tail }
    }

    /// Appends output, with the values of Secrets masked.
    pub(super) fn write(&mut self, bytes: &[u8]) {
        let masked = self.masker.push(bytes);
        self.append(&masked);
    }

    /// Whether more output may be written. While the node's room is short, none may queue up for the disk.
    pub(super) async fn has_room(&self) -> bool {
        if !room::is_short() {
            return true;
        }

        self.disk.flush().await;
        !self.disk.is_stalled()
    }

    /// Notes that the last `bytes` of the output were not written.
    pub(super) fn note_lack_of_memory(&mut self, bytes: usize) {
        self.write(format!("{}{bytes}{NO_MEMORY_NOTE}", NOTE[0]).as_bytes());
    }

    /// Lets readers see the output before the attempt ends.
    pub(super) fn publish(&self) {
        self.change_file(|file| _ = file.open());
    }

    /// Completes the file, and returns the tail of the output and the number of bytes before it.
    pub(super) fn finish(mut self) -> (String, Option<u64>) {
        let rest = self.masker.finish();
        self.append(&rest);
        let is_continuation = |byte: &u8| byte & 0xc0 == 0x80;
        let tail: Vec<u8> = self.tail.drain(..).skip_while(is_continuation).collect();
        (
            String::from_utf8_lossy(&tail).into_owned(),
            self.total_bytes.checked_sub(tail.len() as u64).filter(|bytes| *bytes > 0),
        )
    }

    fn append(&mut self, bytes: &[u8]) {
        self.tail.extend(&bytes[bytes.len().saturating_sub(MAX_TAIL_BYTES)..]);
        self.tail.drain(..self.tail.len().saturating_sub(MAX_TAIL_BYTES));
        let room = self.limit.saturating_sub(self.total_bytes).min(bytes.len() as u64);
        let (head, excess) = bytes.split_at(room as usize);
        self.total_bytes += bytes.len() as u64;
        self.excess.push(excess);
        if !head.is_empty() {
            let head = head.to_vec();
            self.change_file(move |file| file.append(&head));
        }
    }

    fn change_file(&self, change: impl FnOnce(&mut OutputFile) + Send + 'static) {
        let file = self.file.clone();
        self.disk.submit(move || change(&mut file.lock().unwrap_or_else(PoisonError::into_inner)));
    }
}

/// Writes the end, even if the node shuts down before the attempt ends.
impl Drop for Output {
    fn drop(&mut self) {
        let excess = std::mem::take(&mut self.excess);
        self.change_file(move |file| file.finish(excess));
    }
}

/// The offset from which to read a finished output file of this length, so that the bytes read
/// include any truncation notice for [`left_out`]. `None` if the file is too short to have one.
pub(crate) fn note_place(length: u64) -> Option<u64> {
    let longest = END + NOTE[0].len() + DIGITS + NOTE[1].len();
    (length > END as u64).then(|| length.saturating_sub(longest as u64))
}

/// Parses the number of omitted bytes from the truncation notice of an output file, given the end
/// of the file. `None` if there is no notice.
pub(crate) fn left_out(last: &[u8]) -> Option<u64> {
    let before = &last[..last.len().checked_sub(END)?];
    let before = before.strip_suffix(NOTE[1].as_bytes())?;
    let digits = before.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
    let (before, number) = before.split_at(before.len() - digits);
    let number = std::str::from_utf8(number).ok()?.parse().ok();
    number.filter(|_| before.ends_with(NOTE[0].as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::OutputRequest;
    use crate::state::RunId;

    const LIMIT: usize = 1 << 20;

    /// An output with a disk of its own, so that dropping it waits for its writes.
    fn create(path: &Path, limit: usize, masker: Masker) -> Output {
        Output::new(
            Arc::default(),
            OutputFile::create(path, Arc::default()).unwrap(),
            limit as u64,
            masker,
        )
    }

    /// The file that these writes produce, and the number of omitted bytes that it reports.
    fn kept(writes: &[&[u8]]) -> (Vec<u8>, Option<u64>) {
        let name = format!("corelane-output-{}-{}", std::process::id(), writes.len());
        let path = std::env::temp_dir().join(name);
        let mut output = create(&path, LIMIT, Masker::default());
        writes.iter().for_each(|bytes| output.write(bytes));
        drop(output);
        let kept = std::fs::read(&path).unwrap();
        std::fs::remove_file(path).unwrap();
        let place = note_place(kept.len() as u64);
        let missing = place.and_then(|place| left_out(&kept[place as usize..]));
        (kept, missing)
    }

    #[test]
    fn head_and_tail_are_kept() {
        for size in [0, 10, END, END + 1, LIMIT + END] {
            let written = vec![b'a'; size];
            assert_eq!(kept(&[&written]), (written, None));
        }
        let mut writes = vec![&b"first"[..]];
        writes.extend([&[b'x'; 10_000][..]; 200]);
        writes.push(b"last");
        let (kept, missing) = kept(&writes);
        let kept = String::from_utf8(kept).unwrap();
        let left_out = 5 + 2_000_000 + 4 - LIMIT - END;
        assert!(kept.starts_with("firstx") && kept.ends_with("xlast"));
        assert!(kept.contains(&format!("[corelane: {left_out} bytes are left out here]")));
        assert_eq!(missing, Some(left_out as u64));
    }

    #[test]
    fn deferred_output_gets_a_file_only_if_it_is_large_or_published() {
        let dir = std::env::temp_dir().join(format!("corelane-deferred-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join("1.1"), "of an earlier cluster").unwrap();
        let space = OutputSpace::new(dir.clone(), Vec::new());

        for (run, size, is_published) in [(1, 10, false), (2, 10, true), (3, END, false)] {
            let path = dir.join(format!("{run}.1"));
            let file = OutputFile::deferred(&path, space.clone());
            let mut output = Output::new(Arc::default(), file, LIMIT as u64, Masker::default());

            output.write(b"head");
            if is_published {
                output.publish();
            }
            output.write(&vec![b'x'; size]);
            output.disk.submit(|| ()).blocking_recv().unwrap();
            assert_eq!(path.exists(), run > 1);

            drop(output);
            let stored = space.read(OutputRequest { run: RunId(run), attempt: 1, from: 0 });
            assert_eq!(stored.unwrap(), [&b"head"[..], &vec![b'x'; size]].concat());
        }
        std::fs::remove_dir_all(dir).unwrap();
    }

    /// Bytes that the disk rejects count as omitted.
    #[test]
    fn a_full_disk_truncates_the_output() {
        let mut file = OutputFile::create(Path::new("/dev/full"), Arc::default()).unwrap();
        file.append(b"first");
        file.append(&vec![b'x'; END]);
        assert_eq!((file.is_full, file.written, file.excess.left_out), (true, 0, 5));
    }

    #[test]
    fn a_secret_in_two_writes_never_reaches_the_file_or_the_tail() {
        let path = std::env::temp_dir().join(format!("corelane-masked-{}", std::process::id()));
        let (written, expected) = ("key pä€sword ok", "key *** ok");
        for split in 0..written.len() {
            let masker = Masker::new(["pä€sword"].into_iter());
            let mut output = create(&path, LIMIT, masker);
            output.write(&written.as_bytes()[..split]);
            output.disk.submit(|| ()).blocking_recv().unwrap();
            assert!(expected.as_bytes().starts_with(&std::fs::read(&path).unwrap()), "{split}");
            output.write(&written.as_bytes()[split..]);
            assert_eq!(output.finish(), (expected.into(), None));
            assert_eq!(std::fs::read_to_string(&path).unwrap(), expected);
        }
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn the_tail_begins_with_a_whole_character_and_counts_what_precedes_it() {
        let mut output = create(Path::new("/dev/null"), 10, Masker::default());
        let end = "x".repeat(MAX_TAIL_BYTES - 1);
        output.write(&vec![b'a'; 2 * END]);
        output.write(format!("€{end}").as_bytes());
        assert_eq!(output.finish(), (end, Some(2 * END as u64 + 3)));
    }
}
