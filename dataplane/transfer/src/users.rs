//! ACL users: a backup saves and restores them, and an import reports those that it does not copy.

use std::collections::{BTreeMap, BTreeSet};

use redis::Pipeline;

use super::address::Address;
use super::server::{Server, strings};

/// The ACL rules of Redis' default user when it has no password and no restrictions.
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
pub fn report_uncopied(source: &Address, target: &Address) -> Result<(), String> {
    let Some(users) = list_users(source)? else { return Ok(()) };
    let existing = BTreeSet::from_iter(list_users(target)?.unwrap_or_default());
    let missing = users.iter().filter(|line| !existing.contains(*line));
    let names = Vec::from_iter(missing.filter_map(|line| configured_name(line)));
    if !names.is_empty() {
        eprintln!("warning: users not copied: {}; create them with ACL SETUSER", names.join(", "));
    }
    Ok(())
}

/// The lines of ACL LIST on one server.
fn list(server: &mut Server) -> Result<Vec<Vec<u8>>, String> {
    let lines = strings(server.query_when_room(redis::cmd("ACL").arg("LIST"))?);
    lines.ok_or_else(|| "unexpected reply to ACL LIST".into())
}

/// The words of a line of ACL LIST after `user`: the name, and then the rules.
fn words(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split(|byte| *byte == b' ').skip(1)
}

fn is_default(line: &[u8]) -> bool {
    line.starts_with(b"user default ")
}

/// The lines of ACL LIST for the users of all primaries.
pub fn list_all(address: &Address) -> Result<Vec<Vec<u8>>, String> {
    let mut users = BTreeMap::new();
    for mut server in Server::connect_all(address)? {
        for line in list(&mut server)? {
            let name = words(&line).next().unwrap_or_default().to_vec();
            if *users.entry(name.clone()).or_insert_with(|| line.clone()) != line {
                let name = String::from_utf8_lossy(&name);
                eprintln!(
                    "warning: the primaries differ in the user {name}; the backup has one version"
                );
            }
        }
    }
    Ok(users.into_values().collect())
}

/// Creates the users of ACL LIST lines on all servers, and returns their number.
pub fn restore(text: &[u8], mut servers: Vec<&mut Server>) -> Result<usize, String> {
    let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    for line in lines.clone().filter(|line| !is_default(line)) {
        let set_user = set_user(words(line));
        servers.iter_mut().try_for_each(|server| server.query_when_room(&set_user).map(drop))?;
    }
    if let Some((line, (first, others))) =
        lines.clone().find(|line| is_default(line)).zip(servers.split_first_mut())
    {
        let current = list(first)?.into_iter().find(|line| is_default(line)).unwrap_or_default();
        // The new cluster's own password stays, so that its password file continues to work.
        let own: Vec<_> = words(&current).filter(|word| word.starts_with(b"#")).collect();
        let is_kept =
            |word: &&[u8]| own.is_empty() || *word != b"nopass" && !word.starts_with(b"#");
        let set_user = set_user(words(line).filter(is_kept).chain(own.iter().copied()));
        first.query_when_room(&set_user)?;
        // The others may get the change from the first one earlier, and then reject this client.
        others.iter_mut().try_for_each(|server| server.query_unless_locked_out(&set_user))?;
    }
    Ok(lines.count())
}

/// The command that replaces all rules of a user.
fn set_user<'a>(mut words: impl Iterator<Item = &'a [u8]>) -> redis::Cmd {
    let mut command = redis::cmd("ACL");
    command.arg("SETUSER").arg(words.next()).arg("reset").arg("resetchannels");
    words.for_each(|rule| _ = command.arg(rule));
    command
}
