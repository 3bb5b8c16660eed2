//! `corelane-bench profile`: flame graphs of a running process, or of a command.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use clap::Args;

use crate::profile::{Folded, Graphs, record, widest};
use crate::units;
use crate::verdict::Verdict;

/// Number of functions in the printed table.
const LISTED: usize = 15;

/// Flags of `corelane-bench profile`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ProfileOptions {
    /// Process ID.
    #[arg(value_name = "PID", required_unless_present = "command")]
    pid: Option<u32>,
    /// Command to start and profile, after --. It is ended afterwards.
    #[arg(last = true, value_name = "COMMAND", conflicts_with = "pid")]
    command: Vec<String>,
    /// Duration of the recording.
    #[arg(short, long, value_name = "TIME", default_value = "10s")]
    duration: String,
    /// Name of the graphs.
    #[arg(long, value_name = "NAME", default_value = "profile", value_parser = name)]
    name: String,
    /// Name of an earlier recording; draws the difference from it, too.
    #[arg(long, value_name = "NAME", value_parser = name)]
    against: Option<String>,
    /// Only threads whose names begin with this text.
    #[arg(long, value_name = "PREFIX", default_value = "")]
    thread: String,
    /// Output directory.
    #[arg(long, value_name = "DIRECTORY", default_value = "flamegraphs")]
    into: PathBuf,
}

/// Validates a graph name, which becomes part of file names.
fn name(text: &str) -> Result<String, String> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    let fine = !text.is_empty() && text.chars().all(plain);
    fine.then(|| text.to_owned()).ok_or_else(|| "expected letters, digits, - and _".into())
}

impl ProfileOptions {
    /// Records a profile, draws its graphs, and lists the most expensive functions.
    ///
    /// # Errors
    /// Returns a one-line message if recording or writing fails.
    pub(crate) fn run(self) -> Result<Verdict, String> {
        let seconds = units::time("--duration", &self.duration)?.0 as f64 / 1e9;
        std::fs::create_dir_all(&self.into)
            .map_err(|error| format!("--into {}: {error}", self.into.display()))?;
        let graphs = Graphs { directory: self.into, name: self.name, against: self.against };
        graphs.check()?;
        let kinds = match (self.pid, &self.command[..]) {
            (Some(pid), _) => record(pid, seconds, &self.thread)?,
            (None, [program, args @ ..]) => {
                let mut child = Command::new(program)
                    .args(args)
                    .stdin(Stdio::null())
                    .spawn()
                    .map_err(|error| format!("{program}: {error}"))?;
                let kinds = record(child.id(), seconds, &self.thread);
                // The command may have exited already.
                let _ = child.kill();
                child.wait().map_err(|error| format!("{program}: {error}"))?;
                kinds?
            }
            (None, []) => return Err("expected a process or a command".into()),
        };
        for (kind, folded) in &kinds {
            for file in graphs.write(kind, folded)? {
                outln!("{}", file.display());
            }
        }
        kinds.iter().for_each(|(kind, folded)| list(kind, folded));
        Ok(Verdict::Valid)
    }
}

/// Prints the most expensive functions as a Markdown table.
fn list(kind: &str, folded: &Folded) {
    outln!("\n| {kind}, with what it calls | share |\n| --- | --- |");
    for (function, share) in widest(folded, LISTED) {
        outln!("| `{function}` | {:.1} % |", share * 100.0);
    }
}
