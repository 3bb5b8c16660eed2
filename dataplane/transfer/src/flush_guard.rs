//! Keeps `import --follow` from replaying a flush onto keys that it has not copied.
//!
//! Imports notice each other without leaving anything on the target. Each names its connections, which
//! shows the running ones in CLIENT LIST. Each also calls CLIENT GETNAME, which applications hardly use,
//! so that its count in INFO shows the later ones, even after they have ended.

use std::collections::BTreeMap;

use redis::{Pipeline, Value};

use super::destination::Destination;
use super::server::{Server, string};
use crate::restore::words::{Words, is, is_any};

const CLIENT_NAME: &str = "corelane-import";

/// Why a flush of the source is not replayed.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum FlushRefusal {
    #[error("the target was not empty when the import began")]
    NotEmpty,
    #[error("CLIENT LIST or the count of CLIENT GETNAME shows another import on the target")]
    OtherImport,
    #[error("the import cannot tell whether another one uses the target ({0})")]
    Unknown(String),
}

/// The number of imports that each server of a target has seen, by its run ID.
type ImportCounts = BTreeMap<String, u64>;

/// The state of the target at the start of an import.
pub(super) struct FlushGuard {
    /// An error if no flush may be replayed.
    imports: Result<ImportCounts, FlushRefusal>,
    may_have_functions: bool,
}

/// Makes an import visible to the others. An ACL user that may not do so can still import.
pub(super) fn announce(server: &mut Server) -> Result<(), String> {
    let mut commands = Pipeline::new();
    commands.cmd("CLIENT").arg("SETNAME").arg(CLIENT_NAME);
    commands.cmd("CLIENT").arg("GETNAME");

    server.ask(&mut commands).map(drop)
}

/// Whether a command of the source deletes keys or functions without naming them.
pub(super) fn is_flush(command: &Words) -> bool {
    is_any(&command[0], &["FLUSHALL", "FLUSHDB"])
        || is(command, "FUNCTION") && command.get(1).is_some_and(|it| is_any(it, &["FLUSH"]))
}

impl FlushGuard {
    /// Examines a target to which this import has been announced, and has not written.
    pub(super) fn new(destination: &mut Destination) -> Self {
        let imports = examine(destination);
        let may_have_functions = destination.servers().into_iter().any(may_have_functions);

        Self { imports, may_have_functions }
    }

    /// Checks that `flush` would only delete what this import has written.
    pub(super) fn check(
        &self,
        flush: &Words,
        destination: &mut Destination,
    ) -> Result<(), FlushRefusal> {
        if self.may_have_functions && is(flush, "FUNCTION") {
            return Err(FlushRefusal::NotEmpty);
        }

        let before = self.imports.as_ref().map_err(Clone::clone)?;
        let now = import_counts(destination).map_err(FlushRefusal::Unknown)?;

        let is_unchanged = now.iter().all(|(id, count)| before.get(id).unwrap_or(&0) == count);
        if is_unchanged { Ok(()) } else { Err(FlushRefusal::OtherImport) }
    }
}

/// In this order, another import is counted later, is still connected, or has left its keys.
fn examine(destination: &mut Destination) -> Result<ImportCounts, FlushRefusal> {
    let counts = import_counts(destination).map_err(FlushRefusal::Unknown)?;

    for server in destination.servers() {
        if connected_imports(server).map_err(FlushRefusal::Unknown)? > 1 {
            return Err(FlushRefusal::OtherImport);
        }
    }
    for server in destination.servers() {
        if server.databases().map_err(FlushRefusal::Unknown)?.iter().any(|(_, keys)| *keys > 0) {
            return Err(FlushRefusal::NotEmpty);
        }
    }
    Ok(counts)
}

fn import_counts(destination: &mut Destination) -> Result<ImportCounts, String> {
    let count = |server: &mut Server| {
        let id = server.info("server")?.field("run_id").unwrap_or_default().to_owned();

        // cmdstat_client|getname:calls=1,usec=0,...
        let statistics = server.info("commandstats")?;
        let line = statistics.field("cmdstat_client|getname");
        let calls = line.and_then(|it| it.strip_prefix("calls=")?.split(',').next()?.parse().ok());
        Ok((id, calls.unwrap_or(0)))
    };

    destination.servers().into_iter().map(count).collect()
}

fn may_have_functions(server: &mut Server) -> bool {
    let libraries = server.query_one(redis::cmd("FUNCTION").arg("LIST").clone());

    !matches!(libraries, Ok(Value::Array(libraries)) if libraries.is_empty())
}

fn connected_imports(server: &mut Server) -> Result<usize, String> {
    let list = server.query_one(redis::cmd("CLIENT").arg("LIST").clone())?;
    let list = string(list).unwrap_or_default();

    Ok(String::from_utf8_lossy(&list).matches(&format!(" name={CLIENT_NAME} ")).count())
}
