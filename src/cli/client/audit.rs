//! `corelane audit`: prints the audit log.

use clap::Args;
use controlplane::api::{AuditEntry, AuditLog};
use controlplane::table::table;

use super::{Format, Server, error_message, show};
use crate::stdout::print_text;

/// Flags of `corelane audit`.
#[derive(Debug, Args)]
pub(crate) struct AuditOptions {
    /// Output format.
    #[arg(short = 'o', long = "output", value_name = "FORMAT", value_enum, default_value_t = Format::Table)]
    output: Format,
    #[command(flatten)]
    server: Server,
}

/// Runs `corelane audit`.
pub(crate) fn audit(options: &AuditOptions) -> Result<(), String> {
    let log: AuditLog = options.server.client()?.get("/api/v1/audit").map_err(error_message)?;
    print_text(&match options.output {
        Format::Table if log.entries.is_empty() => "no changes\n".into(),
        Format::Table => {
            let head = ["TIME", "WHO", "FROM", "WHAT", "REVISION", "DOCUMENTS"];
            let head = head.map(str::to_owned).to_vec();
            table(&std::iter::once(head).chain(log.entries.iter().map(row)).collect::<Vec<_>>())
        }
        Format::Yaml => show::yaml_of(&log)?,
        Format::Json => show::json_of(&log)?,
    })
}

fn row(entry: &AuditEntry) -> Vec<String> {
    let at = jiff::Timestamp::from_millisecond(entry.at_ms as i64);
    let at = at.map_or_else(|_| "-".into(), |at| at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string());
    let mut documents = entry.documents.join(", ");
    if entry.more > 0 {
        documents += &format!(" and {} more", entry.more);
    }
    let or_dash = |text: String| if text.is_empty() { "-".into() } else { text };
    vec![
        at,
        entry.by.clone(),
        or_dash(entry.from.clone()),
        entry.what.clone(),
        or_dash(entry.revision.map_or_else(String::new, |it| it.to_string())),
        or_dash(documents),
    ]
}
