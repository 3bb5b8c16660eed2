//! Reports the ACL users of an import's source, because an import copies no users.

use std::collections::BTreeSet;

use redis::Pipeline;

use super::address::Address;
use super::server::{Server, strings};

/// The rule words of the default user while it has no password and no restrictions.
const UNRESTRICTED: [&str; 6] = ["on", "nopass", "sanitize-payload", "~*", "&*", "+@all"];

/// The lines of ACL LIST; `None` if the server rejects the command.
fn list_users(address: &Address) -> Result<Option<Vec<String>>, String> {
    let mut list = Pipeline::new();
    list.cmd("ACL").arg("LIST");
    let lines = Server::connect(address)?.ask(&mut list)?.pop().and_then(strings);
    Ok(lines.map(|lines| lines.iter().map(|it| String::from_utf8_lossy(it).into()).collect()))
}

/// The name of the user in a line of ACL LIST; `None` for the unrestricted default user.
fn configured_name(line: &str) -> Option<&str> {
    let mut words = line.split(' ').skip(1);
    let name = words.next()?;
    let is_open = words.all(|word| UNRESTRICTED.contains(&word) || word == "alldbs");
    (name != "default" || !is_open).then_some(name)
}

/// Warns about the users of `source`, except those that `target` has with the same rules.
pub(super) fn report_uncopied(source: &Address, target: &Address) -> Result<(), String> {
    let Some(users) = list_users(source)? else { return Ok(()) };
    let existing = BTreeSet::from_iter(list_users(target)?.unwrap_or_default());
    let missing = users.iter().filter(|line| !existing.contains(*line));
    let names = Vec::from_iter(missing.filter_map(|line| configured_name(line)));
    if !names.is_empty() {
        eprintln!("warning: users not copied: {}; create them with ACL SETUSER", names.join(", "));
    }
    Ok(())
}
