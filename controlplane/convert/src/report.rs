//! Collects the directives that could not be converted, each with its file and line.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::rc::Rc;

/// A line of a source file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Line {
    pub(super) file: Rc<Path>,
    pub(super) number: usize,
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file.display(), self.number)
    }
}

/// Why a directive cannot be converted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct Unsupported(pub(super) String);

/// Returns an [`Unsupported`] error with `reason`.
pub(super) fn unsupported<T>(reason: impl Into<String>) -> Result<T, Unsupported> {
    Err(Unsupported(reason.into()))
}

/// A syntax error for which nginx or Caddy would also reject the file.
#[derive(Debug, thiserror::Error)]
#[error("{0}: {1}")]
pub struct SyntaxError(pub(super) Line, pub(super) String);

/// An nginx or Caddy directive with its arguments and its block.
#[derive(Clone, Debug)]
pub(super) struct Directive {
    pub(super) line: Line,
    pub(super) name: String,
    pub(super) args: Vec<String>,
    pub(super) block: Vec<Directive>,
}

impl Directive {
    pub(super) fn args(&self) -> Vec<&str> {
        self.args.iter().map(String::as_str).collect()
    }

    /// The first argument, or an empty string.
    pub(super) fn first(&self) -> &str {
        self.args.first().map_or("", String::as_str)
    }

    /// Whether an argument of this directive, or of one within it, passes `test`.
    pub(super) fn any_argument(&self, test: &dyn Fn(&str) -> bool) -> bool {
        self.args.iter().any(|it| test(it)) || self.block.iter().any(|it| it.any_argument(test))
    }

    /// Returns the directives called `name` in this directive's block.
    pub(super) fn children<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Self> {
        self.block.iter().filter(move |child| child.name == name)
    }
}

/// The messages of one conversion. A directive that is visited twice is reported once.
#[derive(Debug, Default)]
pub(super) struct Report {
    /// Directives that change behaviour and are not converted.
    pub(super) errors: RefCell<BTreeSet<(Line, String)>>,
    /// Notes about ignored tuning directives and minor differences in behaviour.
    pub(super) notes: RefCell<BTreeSet<(Line, String)>>,
}

impl Report {
    pub(super) fn error(&self, at: &Directive, reason: impl fmt::Display) {
        let text = format!("{}: not converted: {reason}", at.name.escape_debug());
        self.errors.borrow_mut().insert((at.line.clone(), text));
    }

    pub(super) fn note(&self, at: &Directive, text: impl fmt::Display) {
        self.notes.borrow_mut().insert((at.line.clone(), format!("note: {}: {text}", at.name)));
    }

    pub(super) fn tuning(&self, at: &Directive) {
        self.note(at, "left out, since it only tunes the server");
    }

    /// Whether the line of the directive `at` has a message.
    pub(super) fn mentions(&self, at: &Directive) -> bool {
        let has_line = |all: &RefCell<BTreeSet<(Line, String)>>| {
            let all = all.borrow();
            all.range((at.line.clone(), String::new())..).next().is_some_and(|it| it.0 == at.line)
        };
        has_line(&self.errors) || has_line(&self.notes)
    }

    /// Reports the error in `result`, if any, at the directive `at`. Returns the value otherwise.
    pub(super) fn check<T>(&self, at: &Directive, result: Result<T, Unsupported>) -> Option<T> {
        result.map_err(|reason| self.error(at, reason)).ok()
    }
}
