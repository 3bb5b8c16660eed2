//! Decides where the node's configuration comes from, and where changes by `corelane apply` are
//! stored.

use std::path::PathBuf;

use atomic_file::stored_file::FileError;
use controlplane::api::AdminToken;
use controlplane::stopped::Part;
use controlplane::{Home, last_served};
use documents::configuration::ConfigState;

use crate::counts::grouped;
use crate::node::options::ServeOptions;
use crate::node::startup::data_dir;

const LOG_TARGET: &str = "corelane::control";

/// Loads the configuration stored by `corelane apply`. `None` if there is none or flags override
/// it.
///
/// # Errors
/// If the stored configuration is damaged or unreadable.
pub(crate) fn applied(options: &ServeOptions) -> Result<Option<ConfigState>, String> {
    let path = data_dir::path(options);
    if !flags_of(options).is_empty() {
        if path.as_deref().is_some_and(data_dir::is_of_cluster) {
            warn_outside_cluster(options);
        }
        // A damaged file must not prevent serving the configuration from flags.
        if let Some(state) = path.and_then(|path| last_served(&path).ok().flatten()) {
            warn_hidden_documents(options, &state);
        }
        return Ok(None);
    }
    let Some(path) = path else { return Ok(None) };
    controlplane::stopped::check_membership(&path).map_err(|error| error.to_string())?;

    match last_served(&path) {
        Ok(state) => Ok(state),
        // No sign of a stored configuration: the node may run without a data directory.
        Err(FileError::Io(..))
            if options.data_dir.is_none() && !data_dir::may_have_files(&path) =>
        {
            Ok(None)
        }
        Err(FileError::Io(file, error)) => Err(data_dir::explained(&path, &file, &error)),
        Err(newer @ FileError::Newer(_)) => Err(newer.to_string()),
        Err(damaged @ FileError::Damaged(..)) => {
            Err(data_dir::with_remedy(&path, Part::Configuration, damaged))
        }
    }
}

/// Warns that this cluster member was started outside its cluster.
fn warn_outside_cluster(options: &ServeOptions) {
    let flags = flags_of(options).join(" and ");
    tracing::warn!(
        target: LOG_TARGET, "this node belongs to a cluster, but it takes no part in it, since it was started with {flags}. Restart it \
         without {flags} to take part"
    );
}

/// Warns that the configuration stored by `corelane apply` is not served, because command-line
/// flags specify another one.
fn warn_hidden_documents(options: &ServeOptions, state: &ConfigState) {
    let documents = match state.documents().len() {
        0 => return,
        1 => "1 document".into(),
        more => format!("{} documents", grouped(more)),
    };
    let flags = flags_of(options).join(" and ");
    tracing::warn!(
        target: LOG_TARGET, revision = state.revision(),
        "the data directory has a configuration of {documents} from `corelane apply`. It is not \
         served, since the node was started with {flags}. Restart it without {flags} to serve it"
    );
}

/// Returns the names of those flags in `options` that specify a configuration source, such as
/// `--config`.
pub(in crate::node) fn flags_of(options: &ServeOptions) -> Vec<&'static str> {
    let flags = [
        ("--config", !options.config.is_empty()),
        ("--proxy", !options.proxy.is_empty()),
        ("--kubernetes", options.kubernetes.is_enabled),
    ];
    flags.into_iter().filter_map(|(flag, is_given)| is_given.then_some(flag)).collect()
}

/// Why the node rejects `corelane apply`, if its flags give the configuration another source.
pub(crate) fn read_only_reason(options: &ServeOptions) -> Option<String> {
    if options.kubernetes.is_enabled {
        return Some(
            "this node reads its configuration from Kubernetes; change it with kubectl".into(),
        );
    }
    (!options.config.is_empty() || !options.proxy.is_empty()).then(|| how_to_move(options))
}

/// Returns where `corelane apply` stores the configuration, or the reason why the configuration is
/// read-only.
pub(crate) fn home(
    read_only: Option<String>,
    directory: Option<PathBuf>,
    token: Option<AdminToken>,
) -> Home {
    if let Some(reason) = read_only {
        return Home::ReadOnly(reason);
    }

    match directory.zip(token) {
        Some((path, token)) => Home::Directory { path, token },
        None => Home::ReadOnly(
            "this node has no data directory and cannot store a configuration; start it with \
             --data-dir DIR"
                .into(),
        ),
    }
}

/// The error message that explains how to switch from flags to `corelane apply`.
fn how_to_move(options: &ServeOptions) -> String {
    let mut commands = Vec::new();
    if !options.config.is_empty() {
        let files: Vec<_> = options.config.iter().map(|file| file.display().to_string()).collect();
        commands.push(format!("corelane apply -f {}", files.join(" ")));
    }
    if !options.proxy.is_empty() {
        commands.push("corelane serve --print --proxy ... | corelane apply -f -".into());
    }
    format!(
        "this node reads its configuration from {}. To change it with commands instead, restart \
         the node without that flag and run once:\n  {}",
        flags_of(options).join(" and "),
        commands.join("\n  ")
    )
}
