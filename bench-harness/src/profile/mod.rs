//! On-CPU and off-CPU flame graphs of a process.
//!
//! `perf` records both at once. The folded stacks are saved next to the graphs, so that a later
//! profile can be compared with them.

mod graph;
mod stacks;

use std::fs;
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

pub(crate) use graph::widest;
pub(crate) use stacks::Folded;

/// Sampling frequency in Hz. A prime avoids sampling in lockstep with periodic work.
const FREQUENCY: u32 = 997;

/// Output location for a profile's graphs.
#[derive(Clone, Debug)]
pub(crate) struct Graphs {
    pub(crate) directory: PathBuf,
    pub(crate) name: String,
    /// Name of an earlier profile to compare with.
    pub(crate) against: Option<String>,
}

/// Profiles process `pid` for `seconds` or until it exits. Includes only threads whose names start
/// with `thread`.
///
/// # Errors
/// Fails if `perf` fails, or if the process does not exist or produced no samples.
pub(crate) fn record(
    pid: u32,
    seconds: f64,
    thread: &str,
) -> Result<[(&'static str, Folded); 2], String> {
    if !Path::new(&format!("/proc/{pid}")).exists() {
        return Err(format!("there is no process {pid}"));
    }
    let data = std::env::temp_dir().join(format!("corelane-profile-{}", std::process::id()));
    let recorded = Command::new("perf")
        .args(["record", "-q", "-g", "--switch-events", "-e"])
        .arg(format!("cpu-clock/freq={FREQUENCY}/"))
        .args(["-e", "sched:sched_switch", "-p", &pid.to_string(), "-o"])
        .arg(&data)
        .args(["--", "sleep", &seconds.to_string()])
        .stdin(Stdio::null())
        .output();
    let folded = recorded
        .map_err(|error| format!("perf: {error} (apt-get install linux-perf)"))
        .and_then(|output| {
            let message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            match output.status.success() {
                true => Ok(()),
                false if message.is_empty() => Err(format!("perf record: {}", output.status)),
                false => Err(format!("perf record: {message}")),
            }
        })
        .and_then(|()| fold(&data));
    // The file may not have been created.
    let _ = fs::remove_file(&data);
    let stacks = folded?;
    let ours = |folded: Folded| -> Folded {
        folded.into_iter().filter(|(stack, _)| stack.starts_with(thread)).collect()
    };
    let (on, off) = (ours(stacks.on), ours(stacks.off));
    if on.is_empty() && off.is_empty() {
        return Err(match thread {
            "" => format!("process {pid} was idle during the recording"),
            _ => format!("process {pid} has no active thread '{thread}...'"),
        });
    }
    Ok([("on-cpu", on), ("off-cpu", off)])
}

fn fold(data: &Path) -> Result<stacks::Stacks, String> {
    let failed = |error: std::io::Error| format!("perf script: {error}");
    let mut script = Command::new("perf")
        .args(["script", "--show-switch-events", "-i"])
        .arg(data)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .map_err(failed)?;
    let output = script.stdout.take().ok_or("perf script has no output")?;
    let stacks = stacks::fold(BufReader::new(output)).map_err(failed)?;
    script.wait().map_err(failed)?;
    Ok(stacks)
}

impl Graphs {
    /// Checks that the earlier profile exists. Call this before recording.
    ///
    /// # Errors
    /// Returns a message that names the missing file.
    pub(crate) fn check(&self) -> Result<(), String> {
        let Some(earlier) = &self.against else { return Ok(()) };
        let file = self.directory.join(format!("{earlier}.on-cpu.folded"));
        let missing = || format!("--against {earlier}: there is no {}", file.display());
        file.is_file().then_some(()).ok_or_else(missing)
    }

    /// Writes the folded stacks, the flame graph and any differential graph for `kind` (on-CPU or
    /// off-CPU). Returns the paths written.
    ///
    /// # Errors
    /// Fails if a file cannot be read or written.
    pub(crate) fn write(&self, kind: &str, folded: &Folded) -> Result<Vec<PathBuf>, String> {
        let path = |name: &str, end: &str| self.directory.join(format!("{name}.{kind}.{end}"));
        let failed = |path: &Path, error: std::io::Error| format!("{}: {error}", path.display());
        let before = match &self.against {
            Some(name) => {
                let path = path(name, "folded");
                let text = fs::read_to_string(&path).map_err(|error| failed(&path, error))?;
                Some((name, graph::parse(&text)))
            }
            None => None,
        };
        let text = path(&self.name, "folded");
        fs::write(&text, graph::text(folded)).map_err(|error| failed(&text, error))?;
        let mut written = vec![text];
        let mut draw = |name: &str, subtitle: &str, lines: Vec<String>| {
            let file = path(name, "svg");
            let title = format!("{name}, {kind}");
            fs::write(&file, graph::draw(&title, subtitle, &lines)?)
                .map_err(|error| failed(&file, error))?;
            written.push(file);
            Ok::<(), String>(())
        };
        if !folded.is_empty() {
            draw(&self.name, "widths are time", graph::lines(folded))?;
        }
        if let Some((name, before)) = before {
            let lines = graph::difference(&before, folded);
            if !lines.is_empty() {
                let both = format!("{}-against-{name}", self.name);
                draw(&both, "red increased, blue decreased", lines)?;
            }
        }
        Ok(written)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn baseline_profile_must_exist() {
        let directory =
            std::env::temp_dir().join(format!("corelane-graphs-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        let graphs = |against: Option<&str>| Graphs {
            directory: directory.clone(),
            name: "new".into(),
            against: against.map(str::to_owned),
        };
        fs::write(directory.join("old.on-cpu.folded"), "").unwrap();
        assert_eq!((graphs(None).check(), graphs(Some("old")).check()), (Ok(()), Ok(())));
        assert!(graphs(Some("older")).check().unwrap_err().contains("older.on-cpu.folded"));
        fs::remove_dir_all(&directory).unwrap();
    }
}
