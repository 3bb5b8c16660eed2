//! Lays out the help of `corelane` and `corelane serve`: commands by task, and a short `-h`.
//!
//! The texts of the commands come from their definitions. Man pages and the reference do not use
//! this layout.

use std::fmt::Write;

use clap::{Arg, Command};

/// The commands by task, in the order of the help. A test checks that none is missing.
pub(crate) const GROUPS: [(&str, &[&str]); 7] = [
    ("Run", &["serve", "redis-server", "demo", "sidecar", "worker"]),
    ("Write a configuration", &["validate", "explain", "convert", "schema"]),
    ("Change a running node", &["apply", "diff", "get", "delete", "history", "rollback", "reload"]),
    ("Watch and control", &["status", "tap", "audit", "job", "limit", "purge"]),
    ("Move and recover keys", &["import", "export", "inspect", "salvage"]),
    ("Operate a cluster or mesh", &["cluster", "upgrade", "certificate", "intercept", "cni"]),
    ("Get help", &["completions", "man", "help"]),
];

/// The flags of `serve` that the short help shows, with their summaries.
const COMMON_FLAGS: [(&str, &str); 18] = [
    ("resp", "Address for Redis clients"),
    ("maxmemory", "Maximum memory for keys and values, such as 4gb"),
    ("data-dir", "Directory for keys and documents [default: corelane-data/PORT]"),
    ("durability", "Writes that a crash can lose"),
    ("requirepass-file", "File with the password for Redis clients"),
    ("http", "Address for HTTP clients [default: 127.0.0.1:8080]"),
    ("config", "Configuration file, or a directory of them"),
    ("proxy", "Forward HTTP requests to a backend"),
    ("tls-cert", "PEM file with the certificate for HTTPS and Redis over TLS"),
    ("tls-key", "PEM file with its private key"),
    ("acme", "Get certificates from Let's Encrypt"),
    ("access-log", "File that gets a JSON line for each request"),
    ("admin", "Address of the console, metrics and API"),
    ("join", "Join a cluster, with a token from `corelane cluster token`"),
    ("worker", "Let jobs run commands on this node"),
    ("driver", "Kernel interface for network I/O"),
    ("shards", "Number of threads that serve requests"),
    ("key-shards", "Number of shards that own keys"),
];

const EXAMPLES: &str = "\
Examples:
  corelane                                  start a node with a cache and without routes
  corelane --proxy http://127.0.0.1:9000    forward HTTP requests from port 8080 to port 9000
  corelane --config shop.yaml               serve the routes of a configuration file
  corelane apply -f shop.yaml               change the configuration of a running node
  corelane explain HTTPRoute                describe a part of the configuration";

const ALL_FLAGS: &str = "`corelane serve --help` lists all flags of a node.";

/// Gives the definition of the command line its layout of the help.
pub(super) fn lay_out(root: Command) -> Command {
    let short = format!(
        "{}\n{EXAMPLES}\n\n`corelane --help` describes the commands. {ALL_FLAGS}",
        command_names()
    );
    let long = format!(
        "{}{}\n{EXAMPLES}\n\n`corelane COMMAND --help` describes a command. {ALL_FLAGS}",
        commands(&root),
        common_flags(&root),
    );
    root.help_template("{about}\n\n{usage-heading} {usage}{after-help}")
        .after_help(short)
        .after_long_help(long)
        .mut_subcommand("serve", |serve| {
            serve.mut_args(shorten).after_help(ALL_FLAGS).after_long_help(EXAMPLES)
        })
}

fn command_names() -> String {
    let rows = GROUPS.map(|(task, names)| format!("  {task:<27}{}\n", names.join(", ")));
    format!("Commands:\n{}", rows.concat())
}

fn commands(root: &Command) -> String {
    let mut text = String::new();
    for (task, names) in GROUPS {
        let _ = writeln!(text, "{task}:");
        for name in names {
            // clap adds `help` only while it parses.
            let about = root.find_subcommand(name).and_then(Command::get_about);
            let about = about.map_or("Print the help of a command".into(), ToString::to_string);
            let _ = writeln!(text, "  {name:<14}{about}");
        }
        text.push('\n');
    }
    text
}

fn common_flags(root: &Command) -> String {
    let mut text = String::from("Common options of a node:\n");
    for (name, summary) in COMMON_FLAGS {
        let Some(flag) = root.get_arguments().find(|it| it.get_long() == Some(name)) else {
            continue;
        };
        let value = flag.get_value_names().filter(|_| flag.get_action().takes_values());
        let value = value.into_iter().flatten().map(|value| format!(" <{value}>"));
        let spelling = format!("--{name}{}", value.collect::<String>());
        let default = flag.get_default_values().first();
        let default = default.map(|it| format!(" [default: {}]", it.to_string_lossy()));
        let _ = writeln!(text, "  {spelling:<28}{summary}{}", default.unwrap_or_default());
    }
    let _ = writeln!(text, "  {:<28}Print the version", "-V, --version");
    let _ = writeln!(text, "  {:<28}Print this help; -h is shorter", "-h, --help");
    text
}

/// Limits the short help to the common flags and their summaries.
fn shorten(flag: Arg) -> Arg {
    let common = COMMON_FLAGS.iter().find(|(name, _)| flag.get_long() == Some(name));
    match (common, flag.get_long_help().or(flag.get_help()).cloned()) {
        (Some((_, summary)), Some(whole)) => flag.long_help(whole).help(*summary),
        _ if flag.is_hide_set() => flag,
        _ => flag.hide_short_help(true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::args;

    fn help(arguments: &[&str]) -> String {
        let arguments = ["corelane"].iter().chain(arguments);
        lay_out(args::command()).try_get_matches_from(arguments).unwrap_err().to_string()
    }

    #[test]
    fn each_command_is_in_one_group() {
        let mut root = args::command();
        root.build();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn help_fits_its_screen() {
        for (arguments, max_lines) in
            [(&["--help"][..], 100), (&["-h"], 24), (&["serve", "-h"], 50)]
        {
            let text = help(arguments);
            assert!(text.lines().count() <= max_lines, "{text}");
            assert!(text.lines().all(|line| line.len() <= 120), "{text}");
        }
        assert_eq!(help(&["help"]), help(&["--help"]));
    }

    #[test]
    fn short_help_has_the_common_flags_and_long_help_has_all() {
        for text in [help(&["--help"]), help(&["serve", "-h"])] {
            for (name, summary) in COMMON_FLAGS {
                let flag = format!("--{name} ");
                assert!(
                    text.lines().any(|it| it.contains(&flag) && it.contains(summary)),
                    "{name}"
                );
            }
        }
        let (root, text) = (args::command(), help(&["serve", "--help"]));
        for flag in root.get_arguments() {
            let (name, heading) = (flag.get_long().unwrap(), flag.get_help_heading());
            let is_listed = text.split_whitespace().any(|word| word == format!("--{name}"));
            assert_eq!(is_listed, !flag.is_hide_set(), "{name}");
            assert!(heading.is_some() || flag.is_hide_set(), "{name} is in no group");
        }
    }
}
