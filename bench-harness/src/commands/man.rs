//! `corelane-bench man`: writes man pages from the definition of the command line.

use std::io;
use std::path::PathBuf;

use clap::Args;

use crate::verdict::Verdict;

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
    pub(crate) fn run(self, command: clap::Command) -> Result<Verdict, ManError> {
        std::fs::create_dir_all(&self.directory)
            .and_then(|()| clap_mangen::generate_to(command, &self.directory))
            .map_err(|source| ManError { directory: self.directory, source })?;

        Ok(Verdict::Valid)
    }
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
        std::fs::remove_dir_all(&directory).unwrap();
    }
}
