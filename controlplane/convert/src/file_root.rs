//! A directory of files, with the symbolic links that lead out of it. nginx and Caddy follow all
//! links, whereas a route must name their targets.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fs;
use std::path::{Component, Path, PathBuf};

use super::report::{Directive, Report};

/// Maximum number of directory entries that are searched for links below one root.
const MAX_ENTRIES: usize = 500_000;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct FileRoot {
    pub(super) dir: String,
    /// The beginning of a request's path that is not part of the file's name.
    pub(super) strip_prefix: String,
    pub(super) link_targets: Vec<String>,
}

/// The result of a search for links.
#[derive(Clone, Default)]
struct Links {
    targets: Vec<PathBuf>,
    is_complete: bool,
}

impl FileRoot {
    /// A root whose links may lead wherever they do now. `at` is the directive that names it.
    pub(super) fn with_links(dir: String, report: &Report, at: &Directive) -> Self {
        thread_local!(static KNOWN: RefCell<HashMap<String, Links>> = RefCell::default());
        let Links { targets, is_complete } = KNOWN.with_borrow_mut(|it| {
            it.entry(dir.clone()).or_insert_with(|| search(dir.as_ref())).clone()
        });
        let link_targets: Vec<_> = targets.iter().map(|it| it.display().to_string()).collect();
        let text = match (is_complete, targets.len()) {
            (false, _) => {
                format!("not all of {dir} could be searched for links; those that lead out of it")
            }
            (true, 0) => format!("later links that lead out of {dir}"),
            (true, _) => format!("the targets of the links in {dir} are allowed; later ones"),
        };
        report.note(at, format!("{text} need followLinks"));
        if !link_targets.is_empty() {
            report.note(at, format!("links may lead to {}", link_targets.join(", ")));
        }
        Self { dir, strip_prefix: String::new(), link_targets }
    }
}

/// Finds the targets of the links below `root`, and below those targets, that a route must allow.
fn search(root: &Path) -> Links {
    let Ok(root) = fs::canonicalize(root) else { return Links::default() };
    let mut links = Links { targets: Vec::new(), is_complete: true };
    let (mut open, mut searched, mut budget) =
        (vec![root.clone()], vec![root.clone()], MAX_ENTRIES);
    while let Some(dir) = open.pop().filter(|_| budget > 0) {
        let entries = fs::read_dir(&dir);
        links.is_complete &= entries.is_ok() || !dir.is_dir();
        for entry in entries.into_iter().flatten().flatten().take(budget) {
            budget -= 1;
            let name = entry.file_name();
            if name.as_encoded_bytes().starts_with(b".") && name != ".well-known" {
                continue;
            }
            if entry.file_type().is_ok_and(|it| it.is_dir()) {
                open.push(entry.path());
            }
            let Ok(link) = fs::read_link(entry.path()) else { continue };
            let (target, leaves_root) = follow(&dir, &link, &root);
            if leaves_root {
                links.targets.push(target);
            }
            if let Ok(real) = fs::canonicalize(entry.path())
                && !searched.iter().any(|it| real.starts_with(it))
            {
                searched.push(real.clone());
                open.push(real);
            }
        }
    }
    links.is_complete &= budget > 0;
    links.targets.sort();
    links.targets.dedup_by(|later, earlier| later.starts_with(earlier));
    links
}

/// The target of a link in the resolved directory `dir`, and whether the way there leaves `root`.
/// Further links stay unresolved, since a deployment may change them.
fn follow(dir: &Path, link: &Path, root: &Path) -> (PathBuf, bool) {
    let (mut target, mut components) = (dir.to_owned(), link.components());
    while components.clone().next() == Some(Component::ParentDir) {
        components.next();
        target.pop();
    }
    let leaves_root = link.is_absolute() || !target.starts_with(root);
    (target.join(components.as_path()).components().collect(), leaves_root)
}
