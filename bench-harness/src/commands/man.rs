//! `corelane-bench man`: writes man pages from the definition of the command line.

use std::io;
use std::path::{Path, PathBuf};

use clap::{Args, Command};
use clap_mangen::Man;

use crate::output;
use crate::verdict::Verdict;

/// The footer of each page.
const SOURCE: &str = concat!("corelane-bench ", env!("CARGO_PKG_VERSION"));
/// The last sections of each page.
const COMMON_SECTIONS: &str = include_str!("man.roff");

/// Flags of `corelane-bench man`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ManOptions {
    /// The directory, such as /usr/local/share/man/man1.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

/// The pages could not be written.
#[derive(Debug, thiserror::Error)]
#[error("{directory}: {source}")]
pub(crate) struct ManError {
    directory: PathBuf,
    source: io::Error,
}

impl ManOptions {
    /// Writes `corelane-bench.1`, and a page such as `corelane-bench-run.1` for each command.
    pub(crate) fn run(self, command: Command) -> Result<Verdict, ManError> {
        let mut command = command.disable_help_subcommand(true);
        command.build();

        std::fs::create_dir_all(&self.directory)
            .and_then(|()| write_pages(&command, &self.directory))
            .map_err(|source| ManError { directory: self.directory, source })?;

        Ok(Verdict::Valid)
    }
}

/// Writes the pages of `command` and of all commands below it.
fn write_pages(command: &Command, directory: &Path) -> io::Result<()> {
    for subcommand in command.get_subcommands().filter(|it| !it.is_hide_set()) {
        write_pages(subcommand, directory)?;
    }

    // The usage line of `--help` is shorter than the generated synopsis, and has the values.
    let usage = command.clone().render_usage().to_string();
    let usage = usage.trim_start_matches("Usage: ").to_owned();
    // An empty date would move the source out of its place in the title line.
    let man = Man::new(command.clone().override_usage(usage)).date("\"\"").source(SOURCE);

    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    if command.get_long_about().is_some() {
        man.render_description_section(&mut page)?;
    }
    man.render_options_section(&mut page)?;
    if command.has_subcommands() {
        man.render_subcommands_section(&mut page)?;
    }
    page.extend_from_slice(COMMON_SECTIONS.as_bytes());

    output::write_file(&directory.join(man.get_filename()), page)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn each_command_gets_a_page() {
        let name = format!("corelane-bench-man-{}", std::process::id());
        let directory = std::env::temp_dir().join(name);

        ManOptions { directory: directory.clone() }.run(crate::Cli::command()).unwrap();

        let page = |name: &str| std::fs::read_to_string(directory.join(name)).unwrap();
        assert!(page("corelane-bench.1").contains("wrk2"));
        assert!(page("corelane-bench-run.1").contains("replay"));

        for name in ["corelane-bench.1", "corelane-bench-run.1", "corelane-bench-floor-http.1"] {
            let page = page(name);
            let footer = format!(" 1 \"\" \"{SOURCE}\"");
            for part in [footer.as_str(), ".SH EXIT STATUS", ".SH EXAMPLES", ".SH SEE ALSO"] {
                assert!(page.contains(part), "{part} in {page}");
            }
            assert!(!page.contains("EXTRA") && !page.contains("Usage:"), "{page}");
        }

        std::fs::remove_dir_all(&directory).unwrap();
    }
}
