//! Commands that call a running node's admin API, named as in kubectl.

mod audit;
mod certificate;
mod cluster;
mod error;
mod explain;
mod instances;
mod limit;
mod local_node;
mod purge;
mod reload;
mod server;
mod show;
mod standby;
mod tap;
mod token;
mod upgrade;
mod verify;
mod workload_ca;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use controlplane::api::{
    Action, ApplyRequest, CallError, Client, DeleteRequest, DocumentList, Fault, History,
    RollbackRequest, Status, Written,
};
use documents::resources::{
    Diagnostic, Key, SourceMap, document_keys, find_kind, set_default_namespace, unknown_kind,
};
use jobs::JobList;

use crate::cli::namespace;
use crate::node::config::load::described;
use crate::stdout::print_text;
pub(crate) use audit::{AuditOptions, audit};
pub(crate) use certificate::{CertificateOptions, certificate};
pub(crate) use cluster::{ClusterOptions, cluster};
pub(crate) use explain::{ExplainCommand, explain};
pub(crate) use limit::{LimitOptions, limit};
pub(crate) use purge::{PurgeOptions, purge};
pub(crate) use reload::{ReloadOptions, reload};
#[cfg(test)]
pub(crate) use server::CONNECTION;
pub(crate) use server::Server;
pub(crate) use tap::{TapOptions, tap};
pub(crate) use upgrade::{UpgradeOptions, upgrade};

/// The input files of `apply` and `diff`.
#[derive(Debug, Args)]
struct Files {
    /// Files, or directories with *.yaml, *.yml and *.json files; - for standard input.
    #[arg(value_name = "FILE_OR_DIR", required_unless_present = "flagged")]
    files: Vec<PathBuf>,
    /// The same files as a flag, as in kubectl.
    #[arg(short = 'f', long = "file", value_name = "FILE_OR_DIR", num_args = 1..)]
    flagged: Vec<PathBuf>,
    #[command(flatten)]
    namespace: namespace::FilesNamespace,
}

/// Flags of `corelane apply`.
#[derive(Debug, Args)]
pub(crate) struct ApplyOptions {
    #[command(flatten)]
    files: Files,
    /// Check the change without applying it.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    server: Server,
}

/// Flags of `corelane diff`.
#[derive(Debug, Args)]
pub(crate) struct DiffOptions {
    #[command(flatten)]
    files: Files,
    /// Exit with status 1 if there are differences, and with 2 after an error.
    #[arg(long)]
    pub(crate) exit_code: bool,
    #[command(flatten)]
    server: Server,
}

/// Flags of `corelane get`.
#[derive(Debug, Args)]
pub(crate) struct GetOptions {
    /// Kind of the documents, such as HTTPRoute or httproutes; `all` for all kinds. `instances` lists
    /// the sidecars of the service mesh.
    #[arg(value_name = "KIND[/NAME]")]
    kind: String,
    /// Name of one document, as NAME or NAMESPACE/NAME.
    name: Option<String>,
    /// Documents of all namespaces, which is the default without a name.
    #[arg(short = 'A', long, conflicts_with = "namespace")]
    all_namespaces: bool,
    /// Only documents of this namespace. With a name the default is `default`, otherwise all namespaces.
    #[arg(short = 'n', long, value_name = "NAMESPACE")]
    namespace: Option<String>,
    /// Output format. `apply` accepts the formats yaml and json.
    #[arg(short = 'o', long = "output", value_name = "FORMAT", value_enum, default_value_t = Format::Table)]
    output: Format,
    #[command(flatten)]
    server: Server,
}

/// Output formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// A summary.
    #[value(alias = "wide")]
    Table,
    /// All details as YAML.
    Yaml,
    /// All details as JSON.
    Json,
}

/// Flags of `corelane delete`.
#[derive(Debug, Args)]
pub(crate) struct DeleteOptions {
    /// Kind of the document, such as HTTPRoute.
    #[arg(value_name = "KIND[/NAME]", required_unless_present = "files")]
    kind: Option<String>,
    /// Name of the document, as NAME or NAMESPACE/NAME.
    name: Option<String>,
    /// Delete the documents of these files in one revision.
    #[arg(short = 'f', long = "file", value_name = "FILE_OR_DIR", num_args = 1.., conflicts_with_all = ["kind", "dry_run"])]
    files: Vec<PathBuf>,
    /// Namespace of the document, or of those in the files that have none. Default: `default`.
    #[arg(short = 'n', long, value_name = "NAMESPACE")]
    namespace: Option<String>,
    /// Check the change without applying it.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    server: Server,
}

/// Flags of `corelane history`.
#[derive(Debug, Args)]
pub(crate) struct HistoryOptions {
    #[command(flatten)]
    server: Server,
}

/// Flags of `corelane rollback`.
#[derive(Debug, Args)]
pub(crate) struct RollbackOptions {
    /// Revision to restore, as `history` lists it.
    revision: u64,
    /// Also end replication, or begin or end a pairing with a standby. A second rollback cannot undo that.
    #[arg(long)]
    force: bool,
    /// Check the change without applying it.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    server: Server,
}

/// Flags of `corelane status`.
#[derive(Debug, Args)]
pub(crate) struct StatusOptions {
    /// Exit with status 1 if there is no quorum, or if a node is not ready.
    #[arg(long)]
    exit_code: bool,
    /// Like --exit-code, and also exit with status 1 until all copies of a replicated cache are in sync, and
    /// new nodes have their votes. Together with --exit-code, exit with status 1 for any listed problem.
    #[arg(long)]
    strict: bool,
    /// Also list the memory, descriptors and disk space that each system of each node uses.
    #[arg(long)]
    budgets: bool,
    /// Output format.
    #[arg(short = 'o', long = "output", value_name = "FORMAT", value_enum, default_value_t = Format::Table)]
    output: Format,
    #[command(flatten)]
    server: Server,
}

/// Runs `corelane apply`.
pub(crate) fn apply(options: &ApplyOptions) -> Result<(), String> {
    let written = send(&options.files, options.dry_run, &options.server)?;
    report(&written, options.dry_run)
}

/// Runs `corelane diff`, and returns whether there are differences.
pub(crate) fn diff(options: &DiffOptions) -> Result<bool, String> {
    let written = send(&options.files, true, &options.server)?;
    print_text(&show::differences(&written)?)?;
    Ok(written.documents.iter().any(|it| it.action != Action::Unchanged))
}

fn send(files: &Files, dry_run: bool, server: &Server) -> Result<Written, String> {
    let (paths, namespace) = ([&files.flagged[..], &files.files].concat(), &files.namespace);
    let (mut files, warnings) =
        documents::read_texts(&paths).map_err(|faults| described(&faults))?;
    if let Some(namespace) = &namespace.namespace {
        let conflicts: Vec<_> =
            files.iter_mut().flat_map(|file| set_default_namespace(file, namespace)).collect();
        if !conflicts.is_empty() {
            return Err(described(&conflicts));
        }
    }
    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    let request = ApplyRequest { files, dry_run };
    let written = server.client()?.post("/api/v1/apply", &request);
    // The node does not know the files. If it cannot serve a document, it only names the document.
    let places = LazyCell::new(|| SourceMap::of(&request.files));
    let explain = |words: String| places.explain(&words);
    let written: Written = written.map_err(|error| match error {
        CallError::Refused(rejection) if rejection.errors.is_empty() => explain(rejection.message),
        error => error_message(error),
    })?;
    for warning in &written.warnings {
        let text = Diagnostic::from(warning.clone()).to_string();
        eprintln!("warning: {}", if warning.line == 0 { explain(text) } else { text });
    }
    Ok(written)
}

/// Runs `corelane get`.
pub(crate) fn get(options: &GetOptions) -> Result<(), String> {
    let (word, name) = kind_and_name(&options.kind, options.name.as_deref());
    if ["instance", "instances"].contains(&&*word.to_lowercase()) {
        return instances::get(options, name);
    }
    let mut query = Vec::new();
    if word != "all" {
        query.push(format!("kind={}", kind(word)?));
    }
    let (namespace, name) = match name {
        Some(name) => {
            let (namespace, name) = namespace::split(options.namespace.as_deref(), name)?;
            (namespace, Some(name))
        }
        None => (options.namespace.as_deref(), None),
    };
    let namespace = namespace.or(name.filter(|_| !options.all_namespaces).map(|_| "default"));
    for (field, value) in [("namespace", namespace), ("name", name)] {
        let Some(value) = value else { continue };
        if !value.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)) {
            return Err(format!("'{value}' is no {field}"));
        }
        query.push(format!("{field}={value}"));
    }
    let path = format!("/api/v1/documents?{}", query.join("&"));
    let list: DocumentList = options.server.client()?.get(&path).map_err(error_message)?;
    if let (Some(name), []) = (name, &list.items[..]) {
        return Err(format!("there is no {} {name}", kind(word)?));
    }
    if let Some(stale) = &list.stale {
        eprintln!("warning: {stale}");
    }
    print_text(&match options.output {
        Format::Table => show::documents(&list.items),
        Format::Yaml => show::yaml(&list.items)?,
        Format::Json => show::json(list.items, name.is_some()),
    })
}

/// Runs `corelane delete`.
pub(crate) fn delete(options: &DeleteOptions) -> Result<(), String> {
    let Some(word) = &options.kind else { return delete_files(options) };
    let (word, name) = kind_and_name(word, options.name.as_deref());
    let name = name.ok_or("the name of the document is missing")?;
    let (namespace, name) = namespace::split(options.namespace.as_deref(), name)?;
    let namespace = namespace.unwrap_or("default").into();
    delete_one(options, Key { kind: kind(word)?.into(), namespace, name: name.into() })
}

fn delete_one(options: &DeleteOptions, key: Key) -> Result<(), String> {
    let request = DeleteRequest { key, others: Vec::new(), dry_run: options.dry_run };
    let written = options.server.client()?.post("/api/v1/delete", &request);
    let written = written.map_err(|error| match &error {
        CallError::Refused(rejection) if !rejection.errors.is_empty() => {
            let fields = fields_by_document(&rejection.errors);
            format!(
                "other documents refer to {}: delete or change them first\n{fields}",
                request.key
            )
        }
        _ => error_message(error),
    })?;
    report_with_warnings(&written, options.dry_run)
}

/// Lists the fields that refer to a document being deleted, with one line per referring document.
fn fields_by_document(errors: &[Fault]) -> String {
    const MAX_DISPLAYED: usize = 100;
    let mut documents: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for error in errors {
        let field = error.text.split(": ").next().unwrap_or_default();
        documents.entry(&error.file).or_default().push(field);
    }
    let displayed = documents.iter().take(MAX_DISPLAYED);
    let mut lines: Vec<_> =
        displayed.map(|(it, fields)| format!("{it}: {}", fields.join(", "))).collect();
    if documents.len() > MAX_DISPLAYED {
        lines.push(format!("and {} more", documents.len() - MAX_DISPLAYED));
    }
    lines.join("\n")
}

/// Deletes documents in one revision, and returns the keys that were not deleted: they do not
/// exist, or the node is of an older release that deletes only the first.
fn delete_together(options: &DeleteOptions, mut keys: Vec<Key>) -> Result<Vec<Key>, String> {
    let [key, others @ ..] = &keys[..] else { return Ok(keys) };
    let request = DeleteRequest { key: key.clone(), others: others.to_vec(), dry_run: false };
    let names: BTreeSet<String> = keys.iter().map(Key::to_string).collect();
    let written: Written = match options.server.client()?.post("/api/v1/delete", &request) {
        Ok(written) => written,
        Err(CallError::Refused(rejection))
            if rejection.errors.iter().any(|error| !names.contains(&error.file)) =>
        {
            let fields = fields_by_document(&rejection.errors);
            return Err(format!(
                "other documents refer to these: delete or change them first\n{fields}"
            ));
        }
        Err(CallError::Refused(rejection)) if !rejection.errors.is_empty() => return Ok(keys),
        Err(error) => return Err(error_message(error)),
    };
    report_with_warnings(&written, false)?;
    let deleted: BTreeSet<&Key> = written.documents.iter().map(|outcome| &outcome.key).collect();
    keys.retain(|key| !deleted.contains(key));
    Ok(keys)
}

fn delete_files(options: &DeleteOptions) -> Result<(), String> {
    let (mut texts, _) =
        documents::read_texts(&options.files).map_err(|faults| described(&faults))?;
    if let Some(namespace) = &options.namespace {
        let namespace = namespace::parse(namespace).map_err(|reason| format!("-n: {reason}"))?;
        // Only a warning, since released command lines have -n beside files of any namespace.
        for conflict in texts.iter_mut().flat_map(|text| set_default_namespace(text, &namespace)) {
            eprintln!("warning: {conflict}");
        }
    }
    let mut keys = delete_together(options, document_keys(&texts))?;
    loop {
        let (count, mut refused) = (keys.len(), Vec::new());
        keys.retain(|key| match delete_one(options, key.clone()) {
            Ok(()) => false,
            Err(reason) => {
                refused.push(reason);
                true
            }
        });
        if keys.is_empty() {
            return Ok(());
        }
        if keys.len() == count {
            return Err(refused.join("\n"));
        }
    }
}

/// Splits `KIND/NAME`, so that `service/web` equals `service web`.
fn kind_and_name<'a>(word: &'a str, name: Option<&'a str>) -> (&'a str, Option<&'a str>) {
    match (word.split_once('/'), name) {
        (Some((kind, name)), None) => (kind, Some(name)),
        _ => (word, name),
    }
}

/// Runs `corelane history`.
pub(crate) fn history(options: &HistoryOptions) -> Result<(), String> {
    let history: History =
        options.server.client()?.get("/api/v1/history").map_err(error_message)?;
    print_text(&show::history(&history))
}

/// Runs `corelane rollback`.
pub(crate) fn rollback(options: &RollbackOptions) -> Result<(), String> {
    let request = RollbackRequest {
        revision: options.revision,
        expected_revision: None,
        force: options.force,
        dry_run: options.dry_run,
    };
    let written =
        options.server.client()?.post("/api/v1/rollback", &request).map_err(error_message)?;
    report_with_warnings(&written, options.dry_run)
}

/// Runs `corelane status`.
pub(crate) fn status(options: &StatusOptions) -> Result<(), String> {
    let status = options.server.client()?.get("/api/v1/status?problems=true");
    let status: Status = status.map_err(error_message)?;
    print_text(&match options.output {
        Format::Table if options.budgets => show::status(&status) + &show::budgets(&status),
        Format::Table => show::status(&status),
        Format::Yaml => show::yaml_of(&status)?,
        Format::Json => show::json_of(&status)?,
    })?;
    if (options.exit_code || options.strict) && !show::is_healthy(&status) {
        return Err("there is no quorum, or a node is not ready".into());
    }
    let unsynced = status.nodes.iter().find_map(|node| Some((&node.name, node.sync_fault()?)));
    if let Some((name, fault)) = unsynced.filter(|_| options.strict) {
        return Err(format!("node {name}: {fault}"));
    }
    if let Some(fault) = status.voter_fault().filter(|_| options.strict) {
        return Err(fault.into());
    }
    if options.strict && options.exit_code && status.problems.is_none() {
        eprintln!("warning: the node runs an older release, which lists no problems");
    }
    match status.problems.iter().flatten().next().filter(|_| options.strict && options.exit_code) {
        Some(problem) => Err(format!("{}: {}", problem.subject, problem.cause)),
        None => Ok(()),
    }
}

/// The path of the node's admin token, also if its configuration comes from files.
fn token_file(client: &Client) -> Result<Option<String>, String> {
    let status: Status = client.get("/api/v1/status").map_err(error_message)?;
    // Under --config only the list of jobs names the file.
    Ok(status.token_file.or_else(|| client.get::<JobList>("/api/v1/jobs?limit=0").ok()?.token_file))
}

fn kind(word: &str) -> Result<&'static str, String> {
    find_kind(word).ok_or_else(|| unknown_kind(word))
}

/// Formats an API error, with document errors as `validate` prints them.
pub(crate) fn error_message(error: CallError) -> String {
    match error {
        CallError::Refused(rejection) if !rejection.errors.is_empty() => {
            let errors: Vec<Diagnostic> = rejection.errors.into_iter().map(Into::into).collect();
            described(&errors)
        }
        error => error.to_string(),
    }
}

/// Prints the result of a write with [`report`], along with warnings about its effect on
/// replication and tasks.
fn report_with_warnings(written: &Written, dry_run: bool) -> Result<(), String> {
    let is_effect = |it: &&Fault| it.file.starts_with("Keyspace") || it.file.starts_with("job ");
    for warning in written.warnings.iter().filter(is_effect) {
        eprintln!("warning: {}: {}", warning.file, warning.text);
    }
    report(written, dry_run)
}

/// Prints one line for each document, and the new revision.
fn report(written: &Written, dry_run: bool) -> Result<(), String> {
    let suffix = if dry_run { " (dry run)" } else { "" };
    let mut text = String::new();
    for outcome in &written.documents {
        let action = show::action(outcome.action);
        text += &format!("{} {action}{suffix}\n", outcome.key);
    }
    for step in &written.rebalancing {
        text += &format!("  {step}\n");
    }
    let is_changed = written.documents.iter().any(|it| it.action != Action::Unchanged);
    if is_changed && !dry_run {
        text += &format!("revision {}\n", written.revision);
    }
    print_text(&text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_grouped_by_document() {
        let error = |file: &str, text: &str| {
            let (file, text) = (file.into(), text.into());
            Fault { file, line: 0, column: 0, text }
        };
        let errors = [error("b", "x[1]: none"), error("a", "x[0]: none"), error("b", "x[0]: none")];
        assert_eq!(fields_by_document(&errors), "a: x[0]\nb: x[1], x[0]");
    }
}
