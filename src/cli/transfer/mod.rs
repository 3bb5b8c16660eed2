//! `corelane import` and `corelane export`: copy keys between servers and RDB files.

mod address;
pub(crate) mod backup;
mod backup_dir;
pub(crate) mod documents;
mod quotas;
pub(crate) mod runs;
mod tasks;

use std::fs::{self, File};
use std::io::{self, IsTerminal, Seek};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use atomic_file::AtomicFile;
use clap::Args;
use store::rdb::RdbWriter;
use transfer::address::Address;
use transfer::counts::keys as counted;
use transfer::destination::Destination;
use transfer::follow::report;
use transfer::source::KeyspaceScan;
use transfer::target::{OnExisting, SEVERAL_DATABASES, Target};
use transfer::{LeftOut, STDIO_PATH, follow, server, source, users};

use crate::stdout::Stdout;
use address::{TlsFiles, parse_address};

/// Credentials for the node's Redis port.
#[derive(Debug, Args)]
pub(crate) struct Access {
    /// File with the password of the node. The URL of another server contains its password, as in
    /// redis://:PASSWORD@HOST:PORT.
    #[arg(long, value_name = "FILE")]
    password_file: Option<std::path::PathBuf>,
    #[command(flatten)]
    tls: TlsFiles,
}

impl Access {
    fn node(&self, address: &str) -> Result<Address, String> {
        parse_address(address, self.password_file.as_deref(), &self.tls)
            .map_err(|error| error.to_string())
    }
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
    /// Connect to the server as its replica, and repeat its writes until Ctrl-C. Prints the lag.
    #[arg(long, conflicts_with = "skip")]
    follow: bool,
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

/// Imports keys into a node.
///
/// # Errors
/// A message with the cause and the number of keys written so far.
pub(crate) fn import(options: &ImportOptions) -> Result<(), String> {
    let on_existing = match (options.replace, options.skip) {
        (true, _) => OnExisting::Replace,
        (_, true) => OnExisting::Skip,
        _ => OnExisting::Stop,
    };
    let node = options.access.node(&options.to)?;
    let mut target = Target::new(Destination::connect(&node)?, node.db, on_existing)?;
    let mut left_out = LeftOut::default();
    let copied = if options.from.contains("://") {
        import_server(options, &mut target, &mut left_out)
    } else if options.follow {
        return Err("--follow needs a running server, as in redis://HOST:PORT".into());
    } else {
        source::read_file(Path::new(&options.from), &mut left_out, &mut |entries| {
            target.write(entries, None)
        })
    };
    let (written, skipped, expired) = (target.written, target.skipped, target.expired);
    copied.map_err(|reason| {
        let were = if written == 1 { "was" } else { "were" };
        format!("{reason}\n{} {were} imported before this error", counted(written))
    })?;
    report(&format!("{} imported", counted(written)));
    match skipped {
        0 => {}
        1 => report("1 existing key was kept"),
        more => report(&format!("{more} existing keys were kept")),
    }
    if expired > 0 {
        report(&format!("{} had expired", counted(expired)));
    }
    match target.load_libraries(&left_out.libraries)? {
        0 => {}
        1 => report("1 library of functions imported"),
        more => report(&format!("{more} libraries of functions imported")),
    }
    match (left_out.result(), target.check_evictions()) {
        (Err(left_out), Err(evicted)) => Err(format!("{left_out}\n{evicted}")),
        (left_out, evicted) => left_out.and(evicted),
    }
}

fn import_server(
    options: &ImportOptions,
    target: &mut Target,
    left_out: &mut LeftOut,
) -> Result<(), String> {
    let address = parse_address(&options.from, None, &options.access.tls);
    let address = address.map_err(|error| error.to_string())?;
    users::report_uncopied(&address, target.destination().address())?;
    if options.follow {
        return follow::follow(&address, target, left_out);
    }
    // A scan would miss keys that move meanwhile.
    if server::Server::connect(&address)?.is_sharded()? {
        return source::read_node(&address, left_out, &mut |entries| target.write(entries, None));
    }
    let scan = KeyspaceScan::begin(&address)?;
    if target.has_one_database() && scan.has_several_databases() {
        return Err(SEVERAL_DATABASES.into());
    }
    scan.read(left_out, &mut |entries| target.write(entries, None))
}

/// Writes all keys of a node into a file.
///
/// # Errors
/// A message with the cause. An existing file is left unchanged.
pub(crate) fn export(options: &ExportOptions) -> Result<(), String> {
    let path = &options.file;
    let is_stdout = path == Path::new(STDIO_PATH);
    if is_stdout && io::stdout().is_terminal() {
        return Err("standard output is a terminal: redirect it, or name a file".into());
    }
    let node = options.access.node(&options.from)?;
    let mut left_out = LeftOut::default();
    let (written, place) = if is_stdout {
        (export_to_stdout(&node, &mut left_out)?, "standard output".into())
    } else {
        (export_to_file(path, 0o666, &node, &mut left_out)?, path.display().to_string())
    };
    let text = format!("{} exported to {place}", counted(written));
    if is_stdout {
        eprintln!("{text}")
    } else {
        println!("{text}")
    }
    left_out.result()
}

fn export_to_file(
    path: &Path,
    mode: u32,
    node: &Address,
    left_out: &mut LeftOut,
) -> Result<u64, String> {
    let failed = |error: io::Error| format!("{}: {error}", path.display());
    path.file_name().ok_or("name a file")?;
    let new = AtomicFile::create(path, mode).map_err(failed)?;
    let (count, _) = write_keys(new.file().try_clone().map_err(failed)?, node, left_out, failed)?;
    new.commit().map_err(failed)?;
    Ok(count)
}

/// Spools the export to an unlinked temporary file, because the RDB header depends on the last keys.
fn export_to_stdout(node: &Address, left_out: &mut LeftOut) -> Result<u64, String> {
    let name = std::env::temp_dir().join(format!("corelane-export-{}", std::process::id()));
    let failed = |error: io::Error| format!("{}: {error}", name.display());
    let mut options = File::options();
    let options = options.read(true).write(true).create_new(true).mode(0o600);
    let file = options.open(&name).map_err(failed)?;
    fs::remove_file(&name).map_err(failed)?;
    let (count, mut file) = write_keys(file, node, left_out, failed)?;
    file.rewind().map_err(failed)?;
    let copied = Stdout::open().and_then(|mut stdout| io::copy(&mut file, &mut stdout));
    copied.map_err(|error| format!("standard output: {error}"))?;
    Ok(count)
}

/// Writes all keys to `file`. Returns their number and the file.
fn write_keys(
    file: File,
    node: &Address,
    left_out: &mut LeftOut,
    failed: impl Fn(io::Error) -> String,
) -> Result<(u64, File), String> {
    let mut writer = RdbWriter::new(file).map_err(&failed)?;
    let mut count = 0;
    source::read_node(node, left_out, &mut |entries| {
        count += entries.len() as u64;
        entries.iter().try_for_each(|entry| writer.add(entry)).map_err(&failed)
    })?;
    left_out.libraries.iter().try_for_each(|code| writer.add_library(code)).map_err(&failed)?;
    Ok((count, writer.finish().map_err(&failed)?))
}
