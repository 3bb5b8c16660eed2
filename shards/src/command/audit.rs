//! Records the commands that flush keys, or change users or settings, for the node's log.
//!
//! An entry has the names of users and settings, and never their rules or values.

#![forbid(unsafe_code)]

use super::{Args, Context};
use crate::effects::{AuditEntry, AuditedClient, Slow};
use crate::ids::ShardId;
use crate::session::ServerMode;

const MAX_NAMES: usize = 16;
const MAX_NAME_BYTES: usize = 64;

/// Records a command that has succeeded. Of one that runs on all shards, only the first records it.
#[cold]
pub(crate) fn record(c: &mut Context<'_>) {
    let runs_on_one_shard = match c.spec.name {
        "config|set" => true,
        "flushall" | "flushdb" => c.session.mode == ServerMode::Cluster,
        _ => false,
    };
    if !runs_on_one_shard && c.shard.id != ShardId(0) {
        return;
    }

    let command = describe(c.spec.name, c.args);
    let client = match c.session.stands_for.filter(|_| c.session.is_remote) {
        Some((shard, connection)) => AuditedClient::Remote { shard, connection },
        None => AuditedClient::of(c.session),
    };
    c.shard.log_slow(Slow::Audit(Box::new(AuditEntry { command, db: c.session.db, client })));
}

fn describe(spec_name: &str, args: &Args<'_>) -> String {
    if spec_name == "memcached|flush" {
        return "flush_all".into();
    }

    let mut command = spec_name.replace('|', " ").to_ascii_uppercase();
    let names: Vec<&[u8]> = match spec_name {
        "config|set" => args.from(2).step_by(2).take(MAX_NAMES).collect(),
        "acl|deluser" => args.from(2).take(MAX_NAMES).collect(),
        "acl|setuser" => vec![args.at(2)],
        _ => Vec::new(),
    };
    for name in names {
        command.push(' ');
        command.extend(name[..name.len().min(MAX_NAME_BYTES)].escape_ascii().map(char::from));
    }

    command
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::OwnedArgs;

    fn described(spec_name: &str, line: &str) -> String {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        describe(spec_name, &OwnedArgs::of(&words[..]).as_args())
    }

    #[test]
    fn an_entry_has_names_but_no_secret_or_line_break() {
        assert_eq!(
            described("config|set", "config set requirepass secret hz 5"),
            "CONFIG SET requirepass hz"
        );
        assert_eq!(described("acl|setuser", "acl setuser ann on >secret"), "ACL SETUSER ann");
        assert_eq!(described("acl|deluser", "acl deluser ann b\nc"), "ACL DELUSER ann b\\nc");
        assert_eq!(described("flushall", "flushall async"), "FLUSHALL");
    }
}
