//! The commands that need no running node: `validate`, `explain`, `schema` and `serve --print`.

use std::path::PathBuf;

use documents::{Loaded, Rejected, Sources, resources};

use crate::node::config::load::{described, refuse_empty, sources, warn, with_certificates};
use crate::node::options::ServeOptions;
use crate::stdout::print_text;

/// Prints warnings to standard error, and formats errors, for commands without a log.
fn checked(read: Result<Loaded, Rejected>) -> Result<Loaded, String> {
    warn(&read, |warning| eprintln!("warning: {warning}"));
    let loaded = read.map_err(|rejected| described(&rejected.errors))?;
    crate::node::config::keyspace::values(&loaded.keyspace)?;
    Ok(loaded)
}

/// Runs `corelane validate`.
pub(crate) fn validate(files: Vec<PathBuf>, namespace: Option<&str>) -> Result<(), String> {
    let sources = Sources { paths: files, ..Sources::default() };
    let loaded =
        checked(documents::load_in_namespace(&sources, 1, namespace).and_then(with_certificates))?;
    // A node starts without documents, and reads such files again while it has none.
    if let Err(reason) = refuse_empty(&loaded, &sources.paths) {
        eprintln!("warning: {reason}");
    }
    print_text(&format!("valid: {}\n", loaded.summary))
}

/// Runs `corelane serve --print`.
pub(crate) fn print(options: &ServeOptions) -> Result<(), String> {
    let read = sources(options).and_then(|sources| documents::load(&sources, 1));
    let loaded = checked(read.and_then(with_certificates))?;
    print_text(&loaded.proxy)
}

/// Runs `corelane explain`.
pub(crate) fn explain(what: Option<&str>) -> Result<(), String> {
    print_text(&what.map_or_else(|| Ok(resources::kinds()), resources::explain)?)
}

/// Runs `corelane schema`.
pub(crate) fn schema(kind: Option<&str>) -> Result<(), String> {
    print_text(&match kind {
        Some(kind) => resources::json_schema_of(kind)?,
        None => resources::json_schema(),
    })
}
