//! What a rule does before and after its handler: rewrites, tests for files, and routing again.

use super::file_root::FileRoot;
use super::path_change::PathChange;
use super::report::{Unsupported, unsupported};
use super::text::{PATH, Part, Template, Text, When, syntax, url_text};

/// A filter that runs before the rule's handler.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step {
    Rewrite(PathChange),
    /// Hands the request to the named rule if all conditions hold.
    Jump(Vec<When>, String),
    TryFiles(TryFiles),
}

/// Where a request is routed again.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Target {
    /// The rule that matches this path and query.
    Path(Text),
    Rule(String),
    /// No rule: the client gets this status. Only a [`TryFiles`] can have it.
    Status(u16),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct TryFiles {
    pub(super) root: FileRoot,
    /// A regex that must be found in the path, and whose groups the templates may use.
    pub(super) pattern: Option<String>,
    pub(super) when: Vec<When>,
    /// The paths to try. One that ends with a slash must be a directory.
    pub(super) paths: Vec<Template>,
    pub(super) found: Found,
    /// Whether the new path keeps repeated slashes, as in nginx.
    pub(super) keeps_slashes: bool,
    pub(super) otherwise: Option<Target>,
}

/// What a [`TryFiles`] does with the first path that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Found {
    Rewrite,
    Reroute,
    /// The request goes on unchanged.
    Continue,
}

/// Where a rule's requests go after an error.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ErrorRoutes {
    pub(super) routes: Vec<ErrorRoute>,
    /// Whether the responses of backends count, too.
    pub(super) includes_backends: bool,
    pub(super) is_recursive: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct ErrorRoute {
    pub(super) statuses: Vec<u16>,
    pub(super) target: Target,
    pub(super) status: ErrorStatus,
    pub(super) keeps_method: bool,
}

pub(super) use routing::config::reroute_filters::ErrorStatus;

impl Target {
    /// A target whose path and query are `text`.
    pub(super) fn path(text: Text) -> Result<Self, Unsupported> {
        text.path_pattern()?;
        let written = syntax(text.parts(), url_text);
        match written.starts_with(['/', '$']) && !written.contains('#') {
            true => Ok(Self::Path(text)),
            false => unsupported(format!("{written} is no path")),
        }
    }

    pub(super) fn rule(&self) -> Option<&str> {
        if let Self::Rule(name) = self { Some(name) } else { None }
    }
}

impl TryFiles {
    /// Rewrites the path to the first of `paths` that exists, whose groups must have one source.
    pub(super) fn new(root: FileRoot, paths: Vec<Text>) -> Result<Self, Unsupported> {
        let pattern = Text::joined(paths.iter().cloned())?.path_pattern()?;
        let with_slash = |text: Text| match text.parts().first() {
            Some(Part::Text(start)) if !start.starts_with('/') => {
                [Part::Text("/".into())].into_iter().chain(text.template.0).collect()
            }
            _ => text.template,
        };
        let paths: Vec<Template> = paths.into_iter().map(with_slash).collect();
        let is_invalid = |it: &String| it.is_empty() || it.contains(['?', '#']);
        if let Some(path) = paths.iter().map(|it| syntax(&it.0, url_text)).find(is_invalid) {
            return unsupported(format!("'{path}' is not the path of a file"));
        }
        let is_hidden = |name: &str| name.starts_with('.') && name != ".well-known";
        if paths.iter().any(|it| syntax(&it.0, url_text).split('/').any(is_hidden)) {
            return unsupported("a file whose name begins with a dot cannot be tested");
        }
        Ok(Self {
            root,
            pattern,
            when: Vec::new(),
            paths,
            found: Found::Rewrite,
            keeps_slashes: false,
            otherwise: None,
        })
    }

    /// A filter for the request's path followed by each of `endings`.
    pub(super) fn of_path(root: &FileRoot, endings: &[String], found: Found) -> Self {
        let path = |ending: &String| [PATH, Part::Text(ending.clone())].into_iter().collect();
        let (root, paths) = (root.clone(), endings.iter().map(path).collect());
        Self {
            root,
            pattern: None,
            when: Vec::new(),
            paths,
            found,
            keeps_slashes: false,
            otherwise: None,
        }
    }

    /// The paths of the directories that the filter may put in place of the request's own.
    pub(super) fn other_directories(&self) -> impl Iterator<Item = &Template> {
        self.paths.iter().filter(|path| {
            let is_directory = matches!(path.0.last(), Some(Part::Text(end)) if end.ends_with('/'));
            self.found == Found::Rewrite && is_directory && path.0 != [PATH, Part::Text("/".into())]
        })
    }
}

impl Step {
    /// The named rule to which the step may hand the request.
    pub(super) fn rule(&self) -> Option<&str> {
        match self {
            Self::Rewrite(_) => None,
            Self::Jump(_, name) => Some(name),
            Self::TryFiles(it) => it.otherwise.as_ref()?.rule(),
        }
    }

    /// Whether later steps may see another path.
    pub(super) fn changes_path(&self) -> bool {
        match self {
            Self::Rewrite(change) => *change != PathChange::Unchanged,
            Self::Jump(..) => false,
            Self::TryFiles(it) => {
                it.found == Found::Rewrite && it.paths.iter().any(|it| it.0 != [PATH])
            }
        }
    }

    /// Whether the request may end, or leave its rule, at this step.
    pub(super) fn may_leave(&self) -> bool {
        match self {
            Self::Rewrite(_) => false,
            Self::Jump(..) => true,
            Self::TryFiles(it) => it.found == Found::Reroute || it.otherwise.is_some(),
        }
    }
}
