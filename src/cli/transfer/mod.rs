//! `corelane import` and `corelane export`: keys on their way between servers and RDB files.
//!
//! Owns the order of the work and what is said of it. Talks to servers by ordinary commands only, so
//! that any Redis or Valkey will do on either side.
//!
//! ```text
//! redis://HOST:PORT --Keys--+--> Target --> node
//! FILE.rdb ---------Reader--+                node --Keys--> Writer --> FILE.rdb
//! ```

mod keys;
mod server;
mod target;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, IsTerminal, Seek};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use clap::Args;
use dataplane::rdb::{Entry, Reader, Value, Writer};
use indicatif::{ProgressBar, ProgressStyle};

use crate::cli::config::keys as counted;
use crate::stdout::Stdout;
use keys::Keys;
use server::Server;
use target::{OnExisting, Target};

/// Keys of a file that are written together.
const KEYS_AT_ONCE: usize = 512;
/// Bytes of their values, about.
const BYTES_AT_ONCE: usize = 1 << 20;

/// Standard input or output, instead of a file's name.
const STANDARD: &str = "-";

/// Where the node is.
#[derive(Debug, Args)]
pub(crate) struct Access {
    /// File with the password of the node. The URL of another server contains its password, as in
    /// redis://:PASSWORD@HOST:PORT.
    #[arg(long, value_name = "FILE")]
    password_file: Option<std::path::PathBuf>,
}

/// Flags of `corelane import`.
#[derive(Debug, Args)]
pub(crate) struct ImportOptions {
    /// A running Redis or Valkey server, or an RDB file such as dump.rdb; - for standard input.
    #[arg(value_name = "redis://HOST:PORT|FILE.rdb")]
    from: String,
    /// Redis port of the node that gets the keys.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:6379")]
    to: String,
    /// Overwrite keys that exist. Without this flag and --skip, the import stops at the first such key.
    #[arg(long, conflicts_with = "skip")]
    replace: bool,
    /// Keep the value of keys that exist.
    #[arg(long)]
    skip: bool,
    #[command(flatten)]
    access: Access,
}

/// Flags of `corelane export`.
#[derive(Debug, Args)]
pub(crate) struct ExportOptions {
    /// File to write; - for standard output. An existing file is replaced after all keys have been written.
    #[arg(value_name = "FILE.rdb")]
    file: std::path::PathBuf,
    /// Redis port of the node whose keys are written.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:6379")]
    from: String,
    #[command(flatten)]
    access: Access,
}

/// Keys that could not be taken along, by what they hold.
#[derive(Default)]
struct LeftOut(BTreeMap<&'static str, u64>);

impl LeftOut {
    /// Takes out what the other side has no type for.
    fn remove_unsupported(&mut self, entries: &mut Vec<Entry>) {
        entries.retain(|entry| match entry.value {
            Value::Foreign(what) => {
                *self.0.entry(what).or_default() += 1;
                false
            }
            _ => true,
        });
    }

    fn result(&self) -> Result<(), String> {
        if self.0.is_empty() {
            return Ok(());
        }
        let each: Vec<_> = self.0.iter().map(|(what, count)| format!("{what}: {count}")).collect();
        Err(format!("keys of types that are not supported were left out ({})", each.join(", ")))
    }
}

/// Brings keys into a node.
///
/// # Errors
/// One line that says what is wrong and how many keys have been written.
pub(crate) fn import(options: &ImportOptions) -> Result<(), String> {
    let on_existing = match (options.replace, options.skip) {
        (true, _) => OnExisting::Replace,
        (_, true) => OnExisting::Skip,
        _ => OnExisting::Stop,
    };
    let node = Server::connect(&options.to, options.access.password_file.as_deref())?;
    let mut target = Target::new(node, on_existing);
    let mut left_out = LeftOut::default();
    let copied = if options.from.contains("://") {
        import_server(&options.from, &mut target, &mut left_out)
    } else {
        import_file(Path::new(&options.from), &mut target, &mut left_out)
    };
    let (written, skipped, expired) = (target.written, target.skipped, target.expired);
    copied.map_err(|why| {
        let were = if written == 1 { "was" } else { "were" };
        format!("{why}\n{} {were} imported before this error", counted(written))
    })?;
    println!("{} imported", counted(written));
    match skipped {
        0 => {}
        1 => println!("1 existing key was kept"),
        more => println!("{more} existing keys were kept"),
    }
    if expired > 0 {
        println!("{} had expired", counted(expired));
    }
    left_out.result()
}

fn import_server(url: &str, target: &mut Target, left_out: &mut LeftOut) -> Result<(), String> {
    let mut keys = Keys::new(Server::connect(url, None)?)?;
    let progress = progress(keys.total(), "keys");
    while let Some((seen, mut entries)) = keys.next_batch()? {
        progress.inc(seen);
        left_out.remove_unsupported(&mut entries);
        target.write(&entries)?;
    }
    progress.finish_and_clear();
    Ok(())
}

fn import_file(path: &Path, target: &mut Target, left_out: &mut LeftOut) -> Result<(), String> {
    let is_stdin = path == Path::new(STANDARD);
    let name = if is_stdin { "standard input".into() } else { path.display().to_string() };
    let failed = |error: &dyn std::fmt::Display| format!("{name}: {error}");
    let opened = match is_stdin {
        true => io::stdin().as_fd().try_clone_to_owned().map(File::from),
        false => File::open(path),
    };
    let file = opened.map_err(|error| {
        let is_address = path.to_str().is_some_and(|name| name.contains(':'));
        let hint = format!("; for a server, write redis://{}", path.display());
        failed(&error) + if is_address { &hint } else { "" }
    })?;
    let len = file.metadata().map_err(|error| failed(&error))?.len();
    let mut reader = Reader::new(BufReader::with_capacity(1 << 20, file));
    let reader = reader.as_mut().map_err(|error| failed(error))?;
    let (progress, mut entries, mut bytes) = (progress(len, "bytes"), Vec::new(), 0);
    loop {
        let entry = reader.next_entry().map_err(|error| failed(&error))?;
        let ended = entry.is_none();
        bytes += entry.as_ref().map_or(0, size);
        entries.extend(entry);
        if ended || entries.len() >= KEYS_AT_ONCE || bytes >= BYTES_AT_ONCE {
            left_out.remove_unsupported(&mut entries);
            target.write(&entries)?;
            entries.clear();
            bytes = 0;
            progress.set_position(reader.position());
        }
        if ended {
            progress.finish_and_clear();
            return Ok(());
        }
    }
}

/// Writes all keys of a node into a file.
///
/// # Errors
/// One line that says what is wrong; the file is as it was then.
pub(crate) fn export(options: &ExportOptions) -> Result<(), String> {
    let path = &options.file;
    let is_stdout = path == Path::new(STANDARD);
    if is_stdout && io::stdout().is_terminal() {
        return Err("standard output is a terminal: redirect it, or name a file".into());
    }
    let node = Server::connect(&options.from, options.access.password_file.as_deref())?;
    let mut keys = Keys::new(node)?;
    let mut left_out = LeftOut::default();
    let (written, place) = if is_stdout {
        (export_to_stdout(&mut keys, &mut left_out)?, "standard output".into())
    } else {
        (export_to_file(path, &mut keys, &mut left_out)?, path.display().to_string())
    };
    let text = format!("{} exported to {place}", counted(written));
    if is_stdout {
        eprintln!("{text}")
    } else {
        println!("{text}")
    }
    left_out.result()
}

fn export_to_file(path: &Path, keys: &mut Keys, left_out: &mut LeftOut) -> Result<u64, String> {
    let failed = |error: io::Error| format!("{}: {error}", path.display());
    let mut name = path.file_name().ok_or("name a file")?.to_owned();
    name.push(".new");
    let unfinished = path.with_file_name(name);
    let mut write = || {
        let file = File::create(&unfinished).map_err(failed)?;
        let (count, file) = write_keys(file, keys, left_out, failed)?;
        file.sync_all().and_then(|()| fs::rename(&unfinished, path)).map_err(failed)?;
        Ok(count)
    };
    let written = write();
    if written.is_err() {
        // It may not even have been made.
        let _ = fs::remove_file(&unfinished);
    }
    written
}

/// The first bytes depend on the last keys, so that all of it is in a file before any of it leaves. That file
/// has no name: it is gone with this process.
fn export_to_stdout(keys: &mut Keys, left_out: &mut LeftOut) -> Result<u64, String> {
    let name = std::env::temp_dir().join(format!("corelane-export-{}", std::process::id()));
    let failed = |error: io::Error| format!("{}: {error}", name.display());
    let mut options = File::options();
    let options = options.read(true).write(true).create_new(true).mode(0o600);
    let file = options.open(&name).map_err(failed)?;
    fs::remove_file(&name).map_err(failed)?;
    let (count, mut file) = write_keys(file, keys, left_out, failed)?;
    file.rewind().map_err(failed)?;
    let copied = Stdout::open().and_then(|mut stdout| io::copy(&mut file, &mut stdout));
    copied.map_err(|error| format!("standard output: {error}"))?;
    Ok(count)
}

/// Writes all keys to a file; how many, and the file.
fn write_keys(
    file: File,
    keys: &mut Keys,
    left_out: &mut LeftOut,
    failed: impl Fn(io::Error) -> String,
) -> Result<(u64, File), String> {
    let mut writer = Writer::new(file).map_err(&failed)?;
    let (progress, mut count) = (progress(keys.total(), "keys"), 0);
    while let Some((seen, mut entries)) = keys.next_batch()? {
        progress.inc(seen);
        left_out.remove_unsupported(&mut entries);
        count += entries.len() as u64;
        entries.iter().try_for_each(|entry| writer.add(entry)).map_err(&failed)?;
    }
    progress.finish_and_clear();
    Ok((count, writer.finish().map_err(&failed)?))
}

/// A bar on standard error, where that is a terminal.
fn progress(total: u64, unit: &str) -> ProgressBar {
    let bar = ProgressBar::new(total);
    let template = match (unit, total) {
        ("bytes", 0) => "{bytes}", // nobody knows how much comes out of a pipe
        ("bytes", _) => "{bar:40} {bytes} of {total_bytes}, {eta} left",
        _ => "{bar:40} {human_pos} of {human_len} keys, {eta} left",
    };
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}

/// Bytes of what a key holds, about.
fn size(entry: &Entry) -> usize {
    let value = match &entry.value {
        Value::String(bytes) => bytes.len(),
        Value::List(items) | Value::Set(items) => items.iter().map(Vec::len).sum(),
        Value::SortedSet(members) => members.iter().map(|(_, member)| 8 + member.len()).sum(),
        Value::Hash(fields) => fields.iter().map(|(f, value, _)| f.len() + value.len()).sum(),
        Value::Foreign(_) => 0,
    };
    entry.key.len() + value
}
