//! `corelane completions` and `corelane man`: shell completions and man pages from the definition of
//! the command line.

use std::path::Path;

use clap_complete::Shell;

use super::args;
use crate::stdout::print_text;

/// Prints the completion script for a shell.
pub(crate) fn completions(shell: Shell) -> Result<(), String> {
    let all = args::command();
    // The generators would offer the hidden commands, which only the program itself may run.
    let visible = all.get_subcommands().filter(|command| !command.is_hide_set()).cloned();
    let mut command = clap::Command::new("corelane")
        .version(env!("CARGO_PKG_VERSION"))
        .args(all.get_arguments().cloned())
        .groups(all.get_groups().cloned())
        .subcommands(visible);
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "corelane", &mut script);
    print_text(&String::from_utf8_lossy(&script))
}

/// Writes `corelane.1`, and a page such as `corelane-job-run.1` for each command.
pub(crate) fn man_pages(directory: &Path) -> Result<(), String> {
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(args::command(), directory))
        .map_err(|error| format!("{}: {error}", directory.display()))
}
