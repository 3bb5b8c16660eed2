//! What the command line does with configurations: load, validate, explain, print.

use std::io::{self, ErrorKind, Write};
use std::net::Ipv4Addr;
use std::path::PathBuf;

use controlplane::configuration::ConfigState;
use controlplane::resources::{self, Diagnostic, SourceLocation};
use controlplane::{Compiler, Loaded, PROXY_FLAG, Rejected, STDIN, Sources};
use routing::config::{BackendId, EndpointId};

use crate::cli::args::ServeOptions;
use crate::node::certificates;
use crate::node::listeners::Listeners;

const LOG_TARGET: &str = "corelane::config";

/// Errors that are told one by one; more would hide what a log has beside them.
const SHOWN: usize = 100;

/// The configuration of a node, from its files and flags; at start, and anew when it is told to.
pub(crate) fn load(
    compiler: &Compiler,
    options: &ServeOptions,
    generation: u64,
) -> Result<Loaded, Vec<Diagnostic>> {
    let read = sources(options).and_then(|sources| compiler.load(&sources, generation));
    warn(&read, |warning| tracing::warn!(target: LOG_TARGET, "{warning}"));
    read.map_err(|rejected| rejected.errors)
}

/// Refuses files without a document: a running node does not give its configuration up for them, since
/// most likely they are just being written.
///
/// # Errors
/// In words.
pub(crate) fn refuse_empty(loaded: &Loaded, files: &[PathBuf]) -> Result<(), String> {
    match files {
        [first, ..] if loaded.summary.documents == 0 => {
            let file = first.display();
            Err(format!(
                "{file}: no document in it; a running node keeps the documents that it has"
            ))
        }
        _ => Ok(()),
    }
}

/// The configuration that commands have made.
///
/// # Errors
/// When it is not right for this version, which has checked it if it has written it.
pub(crate) fn load_applied(
    compiler: &Compiler,
    state: &ConfigState,
    generation: u64,
) -> Result<Loaded, String> {
    compiler.load_state(state, generation).map_err(|faults| described(&faults))
}

/// What flags name.
fn sources(options: &ServeOptions) -> Result<Sources, Rejected> {
    let sources = Sources { paths: options.config.clone(), proxy: options.proxy.clone() };
    if sources.paths.iter().any(|path| path.as_os_str() == STDIN) {
        let text = "standard input cannot be read again at SIGHUP; write it to a file";
        let errors = vec![Diagnostic::new(&SourceLocation::file("--config -"), text)];
        return Err(Rejected { errors, warnings: Vec::new() });
    }
    Ok(sources)
}

/// Refuses certificates that nobody could be offered.
fn with_certificates(loaded: Loaded) -> Result<Loaded, Rejected> {
    let errors = certificates::faults(&loaded.certificates);
    if errors.is_empty() { Ok(loaded) } else { Err(Rejected { errors, warnings: loaded.warnings }) }
}

/// Refuses endpoints that are the node's own listeners: RFC 9110 section 7.6 forbids forwarding
/// a message to oneself without an end.
///
/// # Errors
/// All of them, a line each.
pub(crate) fn refuse_own(loaded: &Loaded, listeners: &Listeners) -> Result<(), String> {
    let mut faults = Vec::new();
    for endpoint in (0..loaded.config.endpoints()).map(EndpointId) {
        let endpoint = loaded.config.endpoint(endpoint);
        let Some(own) = listeners.reached_by(endpoint) else { continue };
        for spot in loaded.locations.of(endpoint) {
            let text = format!(
                "{endpoint} is an address of this node, which listens on {own}; requests would \
                 loop. Use another backend"
            );
            faults.push(match &*spot.file {
                PROXY_FLAG => Diagnostic::new(
                    &SourceLocation::file(&format!("{PROXY_FLAG} http://{endpoint}")),
                    text,
                ),
                _ => Diagnostic::new(spot, format!("ports: {text}")),
            });
        }
    }
    // Of all names this one is known at once.
    let backends = (0..loaded.config.backends()).map(|n| loaded.config.backend(BackendId(n)));
    for (name, port) in backends.flat_map(|it| it.names()).filter(|(name, _)| *name == "localhost")
    {
        let Some(own) = listeners.reached_by((Ipv4Addr::LOCALHOST, port).into()) else { continue };
        for spot in loaded.locations.of_name(name, port) {
            let text = format!(
                "{name}:{port} leads back to this node, which listens on {own}: requests would go \
                 round; name another server"
            );
            faults.push(match &*spot.file {
                PROXY_FLAG => Diagnostic::new(
                    &SourceLocation::file(&format!("{PROXY_FLAG} http://{name}:{port}")),
                    text,
                ),
                _ => Diagnostic::new(spot, format!("ports: {text}")),
            });
        }
    }
    if faults.is_empty() { Ok(()) } else { Err(described(&faults)) }
}

/// All that is wrong, a line each, and how much that is; in one line where that is no matter of
/// lines.
pub(crate) fn described(faults: &[Diagnostic]) -> String {
    if let [one] = faults
        && one.location.line == 0
    {
        return one.to_string();
    }
    let lines: String = faults.iter().take(SHOWN).map(|fault| format!("\n{fault}")).collect();
    let errors = if faults.len() == 1 { "error" } else { "errors" };
    let more = beyond_shown(faults).map_or_else(String::new, |more| format!("\n{more}"));
    format!("{} {errors} in the configuration{lines}{more}", grouped(faults.len()))
}

/// How many are not shown, if any.
fn beyond_shown(faults: &[Diagnostic]) -> Option<String> {
    let more = faults.len().saturating_sub(SHOWN);
    (more > 0).then(|| format!("and {} more", grouped(more)))
}

/// As in 9,900.
pub(crate) fn grouped(number: usize) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (n, digit) in digits.chars().enumerate() {
        if n > 0 && (digits.len() - n).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// As in `1 key` and `2 keys`.
pub(crate) fn keys(count: u64) -> String {
    if count == 1 { "1 key".into() } else { format!("{count} keys") }
}

/// Tells all that there is to warn of, whether the configuration is right or not.
fn warn(read: &Result<Loaded, Rejected>, tell: impl Fn(&str)) {
    let (Ok(Loaded { warnings, .. }) | Err(Rejected { warnings, .. })) = read;
    warnings.iter().take(SHOWN).for_each(|warning| tell(&warning.to_string()));
    if let Some(more) = beyond_shown(warnings) {
        tell(&format!("{more} warnings"));
    }
}

/// The same to standard error, for commands that have no log; and what is wrong as their error.
fn checked(read: Result<Loaded, Rejected>) -> Result<Loaded, String> {
    warn(&read, |warning| eprintln!("warning: {warning}"));
    read.map_err(|rejected| described(&rejected.errors))
}

/// `corelane validate`
pub(crate) fn validate(files: Vec<PathBuf>) -> Result<(), String> {
    let sources = Sources { paths: files, ..Sources::default() };
    let loaded = checked(controlplane::load(&sources, 1).and_then(with_certificates))?;
    // A node starts without documents, and reads such files again while it has none.
    if let Err(why) = refuse_empty(&loaded, &sources.paths) {
        eprintln!("warning: {why}");
    }
    say(&format!("valid: {}\n", loaded.summary))
}

/// `corelane serve --print`
pub(crate) fn print(options: &ServeOptions) -> Result<(), String> {
    let read = sources(options).and_then(|sources| controlplane::load(&sources, 1));
    let loaded = checked(read.and_then(with_certificates))?;
    say(&loaded.proxy)
}

/// `corelane explain`
pub(crate) fn explain(what: Option<&str>) -> Result<(), String> {
    say(&what.map_or_else(|| Ok(resources::kinds()), resources::explain)?)
}

/// `corelane schema`
pub(crate) fn schema(kind: Option<&str>) -> Result<(), String> {
    say(&match kind {
        Some(kind) => resources::json_schema_of(kind)?,
        None => resources::json_schema(),
    })
}

/// To standard output; who has closed it wants no more.
pub(crate) fn say(text: &str) -> Result<(), String> {
    match io::stdout().lock().write_all(text.as_bytes()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.to_string()),
        _ => Ok(()),
    }
}
