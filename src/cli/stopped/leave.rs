//! `corelane cluster leave`: takes the data directory of a stopped node out of its cluster.

use std::path::Path;

use controlplane::stopped::{Converted, Keep, MemberRole, StoredState};

use super::contents::Contents;
use super::{StoppedError, counted, describe_effects, keys, open, print_lines, warn_about_pairing};

/// Prints the contents of a directory, converts it, and prints where each part is now.
///
/// # Errors
/// If a node runs in the directory, it belongs to no cluster, or its files cannot be changed.
pub(crate) fn run(path: &Path, keep: Keep) -> Result<(), StoppedError> {
    if !path.join("node").exists() {
        return Err(StoppedError::NoDataDirectory(path.to_owned()));
    }
    drop(keys::lock_shared(path)?);
    let _lock = open(path, "corelane cluster leave")?;

    let state = StoredState::read(path);
    let keys = keys::read_if_small(path);
    let contents = Contents::new(path, &state, keys.as_ref());
    print_lines(&[contents.to_string()])?;
    contents.unreadable.iter().for_each(|file| eprintln!("warning: {}", file.message));

    let converted = state.leave(keep);
    let converted =
        converted.map_err(|error| StoppedError::Convert { path: path.into(), error })?;
    let archive = converted.archive.as_deref().unwrap_or(path);

    if contents.control.role == MemberRole::Alone {
        return Ok(print_lines(&describe_single_node(path, archive))?);
    }
    print_lines(&describe_member(&contents, &converted, archive))?;

    warn_about_pairing(&converted);
    if let Some(doubt) = contents.doubt_about_keys().filter(|_| keep != Keep::Nothing) {
        eprintln!("warning: {doubt}");
    }
    eprintln!(
        "warning: {} holds Secrets and private keys. Delete it once the node's next cluster has all \
         that you need",
        archive.display()
    );
    Ok(())
}

fn describe_single_node(path: &Path, archive: &Path) -> Vec<String> {
    let archived = archive.join("configuration");
    let original = path.join("configuration");

    vec![
        "the keys and tasks stay".into(),
        format!("the documents are moved to {}", archive.display()),
        format!(
            "it was in no cluster; it has no configuration now. `mv {} {}` brings the old one back",
            archived.display(),
            original.display()
        ),
    ]
}

fn describe_member(contents: &Contents, converted: &Converted, archive: &Path) -> Vec<String> {
    let archive = archive.display();
    let own_tasks = contents.control.tasks_before_join;
    let own_tasks = (own_tasks > 0).then(|| counted(own_tasks, "task"));

    let Some(revision) = converted.revision else {
        let mut lines = vec![
            "the keys stay".into(),
            format!(
                "the cluster's tasks and documents, and the membership, are moved to {archive}"
            ),
        ];
        lines.extend(own_tasks.map(|it| format!("from before the node joined, it keeps {it}")));
        lines.push("it belongs to no cluster, and has no configuration".into());
        return lines;
    };

    let mut lines = vec![
        "the keys, tasks and documents stay".into(),
        format!("the membership is moved to {archive}"),
    ];
    lines.extend(own_tasks.map(|it| {
        format!(
            "{archive}/jobs/log now has the {it} from before the node joined, which it does not run"
        )
    }));
    lines.push(format!("it belongs to no cluster, and begins with revision {revision}"));
    lines.extend(describe_effects(converted));
    lines
}
