//! Keeps `import --follow` from replaying a flush onto keys that it has not copied.
//!
//! Imports notice each other without leaving anything on the target. Each names its connections, which
//! shows the running ones in CLIENT LIST. Each also publishes its start on a channel, which shows the
//! later ones to a subscriber, even after they have ended.

use std::sync::LazyLock;

use redis::{Pipeline, Value};

use super::destination::Destination;
use super::server::{Server, string};
use crate::restore::words::{Words, is, is_any};

/// The name of an import's connections, and of the channel on which it announces itself.
const NAME: &str = "corelane-import";

/// This import's announcement. In a cluster, it may arrive after the import has subscribed.
static IMPORT_ID: LazyLock<String> =
    LazyLock::new(|| format!("{}-{}", std::process::id(), crate::now().0));

/// Why a flush of the source is not replayed.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum FlushRefusal {
    #[error("the target was not empty when the import began")]
    NotEmpty,
    #[error("another import has used the target")]
    OtherImport,
    #[error("the import cannot tell whether another one uses the target ({0})")]
    Unknown(String),
}

/// The state of the target at the start of an import.
pub(super) struct FlushGuard {
    /// The subscriber that gets the announcements of later imports. An error if no flush may be replayed.
    announcements: Result<Server, FlushRefusal>,
    may_have_functions: bool,
}

/// Makes an import visible to the others. An ACL user that may not do so gets a warning, and can still
/// import.
pub(super) fn announce(destination: &mut Destination) -> Result<(), String> {
    let mut rejection = None;

    for server in destination.servers() {
        let mut commands = Pipeline::new();
        commands.cmd("CLIENT").arg("SETNAME").arg(NAME);
        commands.cmd("PUBLISH").arg(NAME).arg(&*IMPORT_ID);

        let replies = server.ask(&mut commands)?;
        rejection = rejection.or(replies.into_iter().find_map(|reply| server.check(reply).err()));
    }

    if let Some(reason) = rejection {
        eprintln!(
            "warning: this import cannot announce itself ({reason}), so an `import --follow` to the \
             same target may delete its keys with a flush"
        );
    }
    Ok(())
}

/// Whether a command of the source deletes keys or functions without naming them.
pub(super) fn is_flush(command: &Words) -> bool {
    is_any(&command[0], &["FLUSHALL", "FLUSHDB"])
        || is(command, "FUNCTION") && command.get(1).is_some_and(|it| is_any(it, &["FLUSH"]))
}

impl FlushGuard {
    /// Examines a target to which this import has been announced, and has not written.
    pub(super) fn new(destination: &mut Destination) -> Self {
        let announcements = examine(destination);
        let may_have_functions = destination.servers().into_iter().any(may_have_functions);

        Self { announcements, may_have_functions }
    }

    /// Checks that `flush` would only delete what this import has written.
    pub(super) fn check(&self, flush: &Words) -> Result<(), FlushRefusal> {
        if self.may_have_functions && is(flush, "FUNCTION") {
            return Err(FlushRefusal::NotEmpty);
        }

        let subscriber = self.announcements.as_ref().map_err(Clone::clone)?;
        let imports = subscriber.messages().map_err(FlushRefusal::Unknown)?;

        let is_alone = imports.iter().all(|id| id == IMPORT_ID.as_bytes());
        if is_alone { Ok(()) } else { Err(FlushRefusal::OtherImport) }
    }
}

/// In this order, another import announces itself later, is still connected, or has left its keys.
fn examine(destination: &mut Destination) -> Result<Server, FlushRefusal> {
    let mut subscriber = Server::connect(destination.address()).map_err(FlushRefusal::Unknown)?;
    subscriber
        .query_one(redis::cmd("SUBSCRIBE").arg(NAME).clone())
        .map_err(FlushRefusal::Unknown)?;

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
    Ok(subscriber)
}

fn may_have_functions(server: &mut Server) -> bool {
    let libraries = server.query_one(redis::cmd("FUNCTION").arg("LIST").clone());

    !matches!(libraries, Ok(Value::Array(libraries)) if libraries.is_empty())
}

fn connected_imports(server: &mut Server) -> Result<usize, String> {
    let list = server.query_one(redis::cmd("CLIENT").arg("LIST").clone())?;
    let list = string(list).unwrap_or_default();

    Ok(String::from_utf8_lossy(&list).matches(&format!(" name={NAME} ")).count())
}
