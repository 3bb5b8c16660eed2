//! The reference page of all commands, generated from their definitions.

#![forbid(unsafe_code)]

use std::fmt::Write;

use super::spec::{CommandSpec, Flags, Group};
use super::table::COMMANDS;

/// Generates docs/reference/commands.md.
pub fn reference_markdown() -> String {
    let mut page = String::from(
        "# Commands\n\nThese are the Redis commands that Corelane supports. Their replies are tested \
         against a real server. This page is\ngenerated from the command table.\n\n| notation | \
         meaning |\n| --- | --- |\n| `<name>` | a value |\n| `WORD` | the word itself |\n| `[ .. ]` | \
         optional |\n| `a \\| b` | one of them |\n| `...` | can be repeated |\n",
    );
    let groups = [
        Group::String,
        Group::Hash,
        Group::List,
        Group::Set,
        Group::SortedSet,
        Group::Stream,
        Group::Bitmap,
        Group::HyperLogLog,
        Group::Geo,
        Group::Bloom,
        Group::CountMin,
        Group::Json,
        Group::Generic,
        Group::PubSub,
        Group::Transactions,
        Group::Scripting,
        Group::Connection,
        Group::Server,
        Group::Cluster,
        Group::Limits,
    ];
    for group in groups {
        let name = group.name();
        let capitals = if group == Group::Json { name.len() } else { 1 };
        let title = name[..capitals].to_uppercase() + &name[capitals..].replace('-', " ");
        // Writing to a string cannot fail.
        let _ = write!(
            page,
            "\n## {title}\n\n| command | effect | cost | since Redis or Valkey |\n| --- | --- | --- | --- |\n"
        );
        let is_listed =
            |spec: &&CommandSpec| spec.group == group && !spec.flags.has(Flags::CONTAINER);
        for spec in COMMANDS.iter().filter(is_listed) {
            let name = spec.name.to_uppercase().replace('|', " ");
            let syntax = spec.syntax.replace('|', "\\|");
            let usage = format!("{name} {syntax}");
            let _ = writeln!(
                page,
                "| `{}` | {} | {} | {} |",
                usage.trim_end(),
                spec.summary,
                spec.complexity,
                spec.since
            );
        }
    }
    page
}

#[cfg(test)]
mod tests {
    /// `CORELANE_UPDATE=1 cargo test` regenerates the page.
    #[test]
    fn the_page_is_up_to_date() {
        let path = "../docs/reference/commands.md";
        let page = super::reference_markdown();
        if std::env::var_os("CORELANE_UPDATE").is_some() {
            std::fs::write(path, &page).unwrap();
        }
        let stored = std::fs::read_to_string(path).unwrap_or_default();
        assert!(
            stored == page,
            "docs/reference/commands.md is stale: CORELANE_UPDATE=1 cargo test -p shards"
        );
    }
}
