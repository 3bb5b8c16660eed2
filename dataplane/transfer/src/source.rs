//! Key sources for import and export: an RDB file, a point-in-time export of a node, or a SCAN of
//! any server.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, Cursor, Read};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use store::rdb::{Entry, RdbError, RdbReader, Value};

use super::address::Address;
use super::keys::KeyScan;
use super::server::{Server, string};
use super::{LeftOut, STDIO_PATH};

/// Maximum number of keys that an import or export passes to its writer in one batch.
const BATCH_KEYS: usize = 512;
/// Approximate maximum size of one batch of keys in an import or export.
const BATCH_BYTES: usize = 1 << 20;
/// Length of the EOF mark that `redis-cli --rdb -` appends to the RDB data.
const EOF_MARK_BYTES: usize = 40;

/// How long to retry starting the export of a sharded cache while slots are migrating.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Receives the keys of a source, batch by batch.
pub(super) type Sink<'a> = &'a mut dyn FnMut(&[Entry]) -> Result<(), String>;

/// The keys of a server, or of all primaries of its cluster, read with SCAN.
pub struct KeyspaceScan(Vec<KeyScan>);

impl KeyspaceScan {
    /// Connects to the servers and prepares their scans.
    pub fn begin(address: &Address) -> Result<Self, String> {
        let servers = Server::connect_all(address)?.into_iter();
        Ok(Self(servers.map(|server| KeyScan::new(server, address.db)).collect::<Result<_, _>>()?))
    }

    /// Whether the scan covers several databases.
    pub fn has_several_databases(&self) -> bool {
        self.0.iter().any(KeyScan::has_several_databases)
    }

    /// Passes all keys to `sink`, and shows the progress.
    pub fn read(self, left_out: &mut LeftOut, sink: Sink<'_>) -> Result<(), String> {
        let progress = progress(self.0.iter().map(KeyScan::total).sum(), "keys");
        for mut keys in self.0 {
            if left_out.libraries.is_empty() {
                left_out.libraries = keys.libraries()?; // all primaries of a cluster have the same
            }
            while let Some((seen, mut entries)) = keys.next_batch()? {
                progress.inc(seen);
                left_out.remove_unsupported(&mut entries);
                sink(&entries)?;
            }
        }
        progress.finish_and_clear();
        Ok(())
    }
}

/// Reads a point-in-time export of the keys of a Corelane node, or of each primary of a sharded
/// cache. Falls back to SCAN if the server lacks CL.EXPORT.
pub fn read_node(address: &Address, left_out: &mut LeftOut, sink: Sink<'_>) -> Result<(), String> {
    let mut server = Server::connect(address)?;
    if !server.has_command("CL.EXPORT")? {
        eprintln!(
            "warning: {} cannot export one point in time: keys that change meanwhile may be inconsistent",
            address.name()
        );
        return KeyspaceScan::begin(address)?.read(left_out, sink);
    }
    server.select(address.db.unwrap_or(0))?; // reports a database that does not exist
    let exports = match server.is_sharded()? {
        true => begin_on_all_primaries(address, &mut server)?,
        false => vec![ExportChunks { server, chunk: Cursor::default() }],
    };
    let mut filter = |entries: &[Entry]| {
        let mut runs = entries.chunk_by(|a, b| a.db == b.db);
        runs.try_for_each(|run| {
            if address.db.is_none_or(|db| db == run[0].db) { sink(run) } else { Ok(()) }
        })
    };
    exports
        .into_iter()
        .try_for_each(|chunks| read_rdb(chunks, ("export", 0), left_out, &mut filter).map(drop))
}

/// Starts a point-in-time export on each primary, and retries until the exports together cover
/// every hash slot exactly once. No slot migration starts while they run.
fn begin_on_all_primaries(
    address: &Address,
    seed: &mut Server,
) -> Result<Vec<ExportChunks>, String> {
    let deadline = Instant::now() + BEGIN_TIMEOUT;
    loop {
        match try_begin_on_all_primaries(address, seed) {
            Err(_) if Instant::now() < deadline => std::thread::sleep(RETRY_DELAY),
            started => return started,
        }
    }
}

fn try_begin_on_all_primaries(
    address: &Address,
    seed: &mut Server,
) -> Result<Vec<ExportChunks>, String> {
    let (version, ranges) = (seed.slots_version()?, seed.slot_ranges()?);
    if ranges.iter().map(|range| (range.first..=range.last).count()).sum::<usize>()
        != usize::from(base::ids::SLOTS)
    {
        return Err("some slots have no primary; `corelane status` shows why".into());
    }
    let (mut exports, mut processes, mut versions) =
        (Vec::new(), BTreeSet::new(), vec![seed.slots_version()?]);
    for (host, port) in ranges.into_iter().map(|range| range.primary).collect::<BTreeSet<_>>() {
        let mut server = Server::connect(&address.of_peer(&host, port)).map_err(|reason| {
            format!(
                "cannot reach the primary of a replica set: {reason}; `corelane status` shows why"
            )
        })?;
        // Cluster ports list each shard, and each of them exports the whole node.
        if processes.insert(server.info("server")?.field("run_id").map(str::to_owned)) {
            versions.push(server.slots_version()?);
            let chunk =
                Cursor::new(string(server.query_one(redis::cmd("CL.EXPORT"))?).unwrap_or_default());
            versions.push(server.slots_version()?);
            exports.push(ExportChunks { server, chunk });
        }
    }
    match versions.iter().all(|it| *it == version) {
        true => Ok(exports),
        false => {
            Err("the nodes do not agree on the owners of the slots; `corelane status` shows why"
                .into())
        }
    }
}

/// A reader that fetches a node's export in chunks with the CL.EXPORT command.
struct ExportChunks {
    server: Server,
    chunk: Cursor<Vec<u8>>,
}

impl Read for ExportChunks {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.position() == self.chunk.get_ref().len() as u64 {
            let reply = self.server.query_one(redis::cmd("CL.EXPORT")).map_err(io::Error::other)?;
            self.chunk = Cursor::new(string(reply).ok_or(io::ErrorKind::UnexpectedEof)?);
        }
        self.chunk.read(buffer)
    }
}

/// Reads the keys of an RDB file into `sink`. Fails after the last key if the file is only the base
/// of an append-only file, since the later commands would be missing.
pub fn read_file(path: &Path, left_out: &mut LeftOut, sink: Sink<'_>) -> Result<(), String> {
    let is_stdin = path == Path::new(STDIO_PATH);
    let name = if is_stdin { "standard input".into() } else { path.display().to_string() };
    let failed = |error: io::Error| format!("{name}: {error}");
    let opened = match is_stdin {
        true => io::stdin().as_fd().try_clone_to_owned().map(File::from),
        false => File::open(path),
    };
    let file = opened.map_err(|error| {
        let is_address = path.to_str().is_some_and(|name| name.contains(':'));
        let hint = format!("; for a server, write redis://{}", path.display());
        failed(error) + if is_address { &hint } else { "" }
    })?;
    let len = file.metadata().map_err(failed)?.len();
    let reader = read_rdb(BufReader::with_capacity(1 << 20, file), (&name, len), left_out, sink)?;

    let mut trailer = Vec::new();
    reader.into_rest().take(EOF_MARK_BYTES as u64 + 1).read_to_end(&mut trailer).map_err(failed)?;
    let is_eof_mark = trailer.len() == EOF_MARK_BYTES && trailer.iter().all(u8::is_ascii_hexdigit);
    let missing = match incremental_file(path) {
        _ if !trailer.is_empty() && !is_eof_mark => "the commands behind the RDB data".to_owned(),
        Some(file) => format!("the commands in {file}"),
        None => return Ok(()),
    };
    Err(format!(
        "{name}: {missing} were not imported. Load the append-only file into Redis and import from there, as in redis://HOST:PORT"
    ))
}

/// Returns an incremental AOF file, if `path` is the base of a multi-part append-only file (Redis
/// 7).
fn incremental_file(path: &Path) -> Option<String> {
    let (prefix, _sequence) =
        path.file_name()?.to_str()?.strip_suffix(".base.rdb")?.rsplit_once('.')?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    fs::read_dir(dir.unwrap_or(Path::new("."))).ok()?.flatten().find_map(|file| {
        let name = file.file_name().into_string().ok()?;
        let is_part = name.starts_with(prefix) && name.ends_with(".incr.aof");
        (is_part && file.metadata().ok()?.len() > 0).then_some(name)
    })
}

/// Reads RDB data, given its name and length (0 if unknown), and returns the finished reader.
pub(super) fn read_rdb<R: Read>(
    input: R,
    (name, len): (&str, u64),
    left_out: &mut LeftOut,
    sink: Sink<'_>,
) -> Result<RdbReader<R>, String> {
    let failed = |error: RdbError| format!("{name}: {error}");
    let mut reader = RdbReader::new(input).map_err(failed)?;
    let (progress, mut entries, mut bytes) = (progress(len, "bytes"), Vec::new(), 0);
    loop {
        let entry = match reader.next_entry() {
            // The file is not damaged, so the keys before the unknown part are valid.
            Err(error @ (RdbError::UnknownKey { .. } | RdbError::Unknown { .. })) => {
                left_out.remove_unsupported(&mut entries);
                sink(&entries)?;
                return Err(failed(error));
            }
            entry => entry.map_err(failed)?,
        };

        let ended = entry.is_none();
        bytes += entry.as_ref().map_or(0, size);
        entries.extend(entry);
        if ended || entries.len() >= BATCH_KEYS || bytes >= BATCH_BYTES {
            left_out.remove_unsupported(&mut entries);
            sink(&entries)?;
            entries.clear();
            bytes = 0;
            progress.set_position(reader.position());
        }
        if ended {
            progress.finish_and_clear();
            // The primaries of a sharded cache usually have the same libraries.
            for code in reader.take_libraries() {
                if !left_out.libraries.contains(&code) {
                    left_out.libraries.push(code);
                }
            }
            return Ok(reader);
        }
    }
}

/// A progress bar on standard error, shown only on a terminal.
fn progress(total: u64, unit: &str) -> ProgressBar {
    let bar = ProgressBar::new(total);
    let template = match (unit, total) {
        ("bytes", 0) => "{bytes}", // the length of a pipe is unknown
        ("bytes", _) => "{bar:40} {bytes} of {total_bytes}, {eta} left",
        _ => "{bar:40} {human_pos} of {human_len} keys, {eta} left",
    };
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}

/// Approximate size of a key and its value, in bytes.
fn size(entry: &Entry) -> usize {
    let value = match &entry.value {
        Value::String(bytes) | Value::Item(bytes, _) => bytes.len(),
        Value::List(items) | Value::Set(items) => items.iter().map(Vec::len).sum(),
        Value::SortedSet(members) => members.iter().map(|(_, member)| 8 + member.len()).sum(),
        Value::Hash(fields) => fields.iter().map(|(f, value, _)| f.len() + value.len()).sum(),
        Value::Stream(stream) => stream.memory(),
        Value::Sketch(_, buffer) => buffer.len(),
        Value::Json(value) => value.content_bytes(),
        Value::Foreign(_) => 0,
    };
    entry.key.len() + value
}
