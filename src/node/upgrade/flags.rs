//! The flags that `corelane upgrade -- FLAGS` gives the new process, and the changes that an upgrade
//! cannot make.

use clap::Parser;

use crate::node::config::control::flags_of;
use crate::node::options::{Durability, ServeOptions};
use crate::node::startup::data_dir;

const SERVE: &str = "serve";

/// Why an upgrade refuses new flags.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FlagError {
    #[error("the running release rejects the flags: {0}")]
    Invalid(String),
    #[error("a change of {0} needs a restart; the new flags replace all earlier ones")]
    NeedsRestart(&'static str),
    #[error("`corelane redis-server` takes no new flags")]
    RedisServer,
}

/// The flags of the running process, and those of the upgrade in progress.
pub(crate) struct NodeFlags {
    running: ServeOptions,
    /// The arguments of the new process; `None` for those of the running one.
    next: Option<Vec<String>>,
}

#[derive(Parser)]
#[command(name = "corelane")]
struct CommandLine {
    #[command(flatten)]
    options: ServeOptions,
}

impl NodeFlags {
    pub(crate) fn new(running: ServeOptions) -> Self {
        Self { running, next: None }
    }

    pub(super) fn next(&self) -> Option<Vec<String>> {
        self.next.clone()
    }

    /// The `--keep-streams` of the upgrade in progress. New flags replace it, too.
    pub(super) fn keep_streams(&self) -> Option<u32> {
        let next = self.next.as_deref().and_then(|arguments| parse(arguments).ok());
        next.as_ref().unwrap_or(&self.running).keep_streams
    }

    /// Sets the flags of the upgrade that begins. Without `flags`, the running ones stay.
    pub(super) fn plan(
        &mut self,
        flags: Option<Vec<String>>,
        has_journal: bool,
    ) -> Result<(), FlagError> {
        self.next = None;
        let Some(mut arguments) = flags else { return Ok(()) };
        if self.running.redis_server.is_some() {
            return Err(FlagError::RedisServer);
        }

        if arguments.first().is_none_or(|first| first != SERVE) {
            arguments.insert(0, SERVE.into());
        }
        if let Some(flag) = fixed_change(&self.running, &parse(&arguments)?, has_journal) {
            return Err(FlagError::NeedsRestart(flag));
        }

        self.next = Some(arguments);
        Ok(())
    }
}

/// Parses `serve` and its flags.
fn parse(arguments: &[String]) -> Result<ServeOptions, FlagError> {
    let parsed = CommandLine::try_parse_from(arguments).map_err(|error| {
        if error.kind() == clap::error::ErrorKind::DisplayHelp {
            return FlagError::Invalid("`corelane serve --help` lists them".into());
        }

        let text = error.to_string();
        let reason = text.split("\n\n").next().unwrap_or_default();
        FlagError::Invalid(reason.trim_start_matches("error: ").into())
    })?;

    Ok(parsed.options)
}

/// The first changed flag that the new process would ignore, or that would cost the node its keys
/// or its place in a cluster.
fn fixed_change(old: &ServeOptions, new: &ServeOptions, has_journal: bool) -> Option<&'static str> {
    let absolute_directory = |options: &ServeOptions| {
        data_dir::path(options).and_then(|path| std::path::absolute(path).ok())
    };
    let directory = absolute_directory(old);

    let wants_journal = new.durability != Some(Durability::None);
    let switches_journal = old.durability != new.durability && wants_journal != has_journal;

    // A node with a configuration from flags takes no part in its cluster.
    let switches_source = flags_of(old).is_empty() != flags_of(new).is_empty();
    let is_member = || directory.as_deref().is_some_and(data_dir::is_of_cluster);

    [
        (
            "the data directory (--data-dir, or the port of --resp)",
            directory != absolute_directory(new),
        ),
        ("--durability to or from none", switches_journal),
        ("--resp-socket", old.resp_socket != new.resp_socket),
        ("--peer", format!("{:?}", old.peer) != format!("{:?}", new.peer)),
        ("--proxy-only", new.proxy_only && !old.proxy_only),
        ("--trust-domain", old.trust_domain != new.trust_domain),
        ("--kubernetes", old.kubernetes.is_enabled != new.kubernetes.is_enabled),
        ("--config or --proxy on a member of a cluster", switches_source && is_member()),
    ]
    .into_iter()
    .find_map(|(flag, has_changed)| has_changed.then_some(flag))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(String::from).collect()
    }

    #[test]
    fn only_changes_that_can_be_made_live_are_accepted() {
        let mut flags = NodeFlags::new(parse(&words("serve --data-dir a")).unwrap());

        for new in ["--data-dir ./a --compress", "serve --data-dir a --durability always"] {
            flags.plan(Some(words(new)), true).unwrap();
            assert_eq!(flags.next().unwrap()[..2], ["serve", "--data-dir"]);
        }

        for (new, reason) in [
            ("--compress", "the data directory"),
            ("--data-dir a --durability none", "--durability"),
            ("--data-dir a --resp-socket s", "--resp-socket"),
            ("--data-dir a --compres", "--compres"),
        ] {
            let error = flags.plan(Some(words(new)), true).unwrap_err().to_string();
            assert!(error.contains(reason), "{new}: {error}");
            assert_eq!(flags.next(), None);
        }
    }
}
