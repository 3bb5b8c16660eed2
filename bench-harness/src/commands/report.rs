//! `corelane-bench report`: combines JSON results into one HTML page.

use std::path::PathBuf;

use clap::Args;
use serde_json::Value;

use crate::output;
use crate::report::{check_outputs, page};
use crate::verdict::Verdict;

/// Flags of `corelane-bench report`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ReportOptions {
    /// Files written by --json. NAME=FILE sets the name of a run; the default is its URL.
    #[arg(value_name = "[NAME=]FILE", required = true)]
    results: Vec<String>,
    /// HTML page to write.
    #[arg(long, value_name = "FILE")]
    html: PathBuf,
}

impl ReportOptions {
    /// Reads the results and writes the page.
    ///
    /// # Errors
    /// Returns a message naming the file that is invalid or cannot be written.
    pub(crate) fn run(self) -> Result<Verdict, String> {
        let inputs: Vec<PathBuf> = self.results.iter().map(|it| split_name(it).1.into()).collect();
        check_outputs(&[("--html", self.html.as_path())], &inputs)?;

        let mut runs = Vec::new();
        for result in &self.results {
            runs.extend(read(result)?);
        }
        output::write_file(&self.html, page(&runs))
            .map_err(|error| format!("--html {}: {error}", self.html.display()))?;
        Ok(Verdict::Valid)
    }
}

/// Splits `[NAME=]FILE`.
fn split_name(result: &str) -> (Option<&str>, &str) {
    match result.split_once('=') {
        Some((name, path)) if !std::path::Path::new(result).exists() => (Some(name), path),
        _ => (None, result),
    }
}

/// Reads the runs in a result file: one from `run`, or several from `curve`.
fn read(result: &str) -> Result<Vec<Value>, String> {
    let (name, path) = split_name(result);
    let text = std::fs::read(path).map_err(|error| format!("{path}: {error}"))?;
    let document: Value = serde_json::from_slice(&text)
        .map_err(|error| format!("{path}: expected a result file of --json: {error}"))?;
    let mut runs = match document {
        Value::Array(runs) => runs,
        run => vec![run],
    };
    for run in &mut runs {
        if run["percentiles"].as_array().is_none() || run["latency"]["p99_us"].as_f64().is_none() {
            return Err(format!("{path}: expected a result file of `corelane-bench run --json`"));
        }
        if let Some(name) = name {
            run["name"] = name.into();
        }
    }
    Ok(runs)
}
