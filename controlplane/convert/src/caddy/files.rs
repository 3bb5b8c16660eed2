//! Converts `file_server`, `try_files` and the matcher `file`.

use std::path::{Component, Path, PathBuf};

use super::Converter;
use super::directives::{State, Step};
use super::handlers::{encodings, unknown};
use crate::absolute;
use crate::file_root::FileRoot;
use crate::model::{Action, Files, Handler, Matcher, Rule};
use crate::path_set::{encode, escape};
use crate::report::{Directive, Unsupported, unsupported};
use crate::steps::{Found, Step as Filter, Target, TryFiles};
use crate::text::Part;

/// Makes `path` absolute, and resolves its `..` without following links, as Caddy does.
fn cleaned(path: &str) -> PathBuf {
    let mut cleaned = PathBuf::new();
    for component in Path::new(&absolute(Path::new(""), path)).components() {
        match component {
            Component::ParentDir => _ = cleaned.pop(),
            other => cleaned.push(other),
        }
    }
    cleaned
}

/// Translates an argument of `hide` into entries of the field `hide`.
fn hidden(pattern: &str, root: &str) -> Result<Vec<String>, Unsupported> {
    let stars = pattern.matches('*').count();
    if pattern.contains(['?', '[', '\\', '{']) || stars > usize::from(!pattern.contains('/')) {
        return unsupported(format!("{pattern} has wildcards that only names with one * can have"));
    }
    if !pattern.contains('/') {
        // The wildcard of the field needs a character.
        let empty = Some(pattern.replace('*', "")).filter(|it| stars > 0 && !it.is_empty());
        return Ok([pattern.into()].into_iter().chain(empty).collect());
    }
    let (file, root) = (cleaned(pattern), cleaned(root));
    let below = file.strip_prefix(&root).ok().or(root.starts_with(&file).then_some(Path::new("")));
    Ok(below.map(|path| format!("/{}", path.display())).into_iter().collect())
}

/// The files from which `block` was read, each once.
fn source_files<'d>(block: &'d Directive, all: &mut Vec<&'d Path>) {
    if !all.contains(&&*block.line.file) {
        all.push(&block.line.file);
    }
    block.block.iter().for_each(|it| source_files(it, all));
}

impl Converter<'_> {
    /// The filter that tries `candidates` below `root`. A last one such as `=404` is an error.
    pub(super) fn file_test(
        &self,
        (at, root): (&Directive, &str),
        candidates: &[&str],
        state: &State<'_>,
    ) -> Result<TryFiles, Unsupported> {
        let status = candidates.last().and_then(|it| it.strip_prefix('=')?.parse().ok());
        let candidates = &candidates[..candidates.len() - usize::from(status.is_some())];
        let candidates = if candidates.is_empty() { &["{path}"] } else { candidates };
        if let Some(other) = candidates.iter().find(|it| it.contains(['*', '['])) {
            return unsupported(format!("{other} has a wildcard"));
        }
        let paths = candidates.iter().map(|it| state.text(&it.replace("{uri}", "{path}")));
        let root = FileRoot::with_links(root.into(), self.report, at);
        let test = TryFiles::new(root, paths.collect::<Result<_, _>>()?)?;
        Ok(TryFiles {
            otherwise: status.filter(|it| (400..600).contains(it)).map(Target::Status),
            ..test
        })
    }

    pub(super) fn run_try_files<'a>(
        &self,
        directive: &Directive,
        rest: &[Step<'a>],
        mut state: State<'a>,
        within: &Matcher,
    ) -> Vec<Rule> {
        self.options(directive, |option| match (&*option.name, option.first()) {
            ("policy", "first_exist") => Ok(()),
            _ => unknown(),
        });
        let test = self.file_test((directive, &state.root), &directive.args(), &state);
        let Some(mut test) = self.report.check(directive, test) else { return within.reject(501) };
        let directories = test.other_directories().map(|path| match path.constant() {
            Some(path) => escape(&encode(path.trim_end_matches('/'))),
            None => ".*".into(),
        });
        state.directories.extend(directories);
        state.is_rewritten = true;
        // The filter takes one slash from a directory, and later matchers must see one.
        for path in &mut test.paths {
            if let Some(Part::Text(end)) = path.0.last_mut()
                && end.ends_with('/')
            {
                end.push('/');
            }
        }
        self.run_after(Some(Filter::TryFiles(test)), rest, state, within)
    }

    pub(super) fn file_server(
        &self,
        directive: &Directive,
        args: &[&str],
        state: &State<'_>,
    ) -> Result<Action, Unsupported> {
        if !args.is_empty() {
            self.report.error(directive, "directories are not listed");
        }
        let index = vec!["index.html".into(), "index.txt".into()];
        let (mut files, mut root) = (Files { index, ..Files::default() }, state.root.clone());
        self.options(directive, |option| {
            match &*option.name {
                "root" => root = state.constant(option.first())?,
                "index"
                    if option
                        .args
                        .iter()
                        .all(|it| !it.contains(['/', '{']) && !it.starts_with('.')) =>
                {
                    files.index.clone_from(&option.args);
                }
                "precompressed" => {
                    files.precompressed = encodings(option.args(), &["br", "zstd", "gzip"]);
                }
                "hide" => {}
                _ => return unknown(),
            }
            Ok(())
        });
        for hide in directive.children("hide") {
            let all: Result<Vec<_>, _> = hide.args.iter().map(|it| hidden(it, &root)).collect();
            let denying =
                |reason| Unsupported(format!("{reason}; all requests for these files are denied"));
            let Some(all) = self.report.check(hide, all.map_err(denying)) else {
                return Ok(Action { handler: Handler::status(403), ..Action::default() });
            };
            files.hidden.extend(all.concat());
        }
        let mut sources = vec![self.path];
        source_files(state.address.block, &mut sources);
        for source in sources {
            // The directory of a relative root is only known when the node runs.
            let pattern = match root.starts_with('/') {
                true => absolute(Path::new(""), &source.to_string_lossy()),
                false => source.file_name().unwrap_or_default().to_string_lossy().into(),
            };
            files.hidden.extend(
                hidden(&pattern, &root).unwrap_or_default().into_iter().filter(|it| !it.is_empty()),
            );
        }
        files.root = FileRoot::with_links(root, self.report, directive);
        let steps = index_steps(&files, state);
        let errors = self.error_routes(state, None);
        Ok(Action { steps, handler: Handler::Files(files), errors, ..state.action.clone() })
    }
}

/// The steps that make a file server treat directories and missing files as Caddy does.
fn index_steps(files: &Files, state: &State<'_>) -> Vec<Filter> {
    let index: Vec<_> = files.index.iter().map(|name| format!("/{name}")).collect();
    let rewritten = (!state.directories.is_empty() && !index.is_empty()).then(|| TryFiles {
        pattern: Some(format!("^(?:{})/?$", state.directories.join("|"))),
        ..TryFiles::of_path(&files.root, &index, Found::Rewrite)
    });
    // Without a file, neither the method nor a missing slash matters, and an error keeps its status.
    let existing = TryFiles {
        otherwise: Some(Target::Status(state.error.unwrap_or(404))),
        ..TryFiles::of_path(&files.root, &[&[String::new()], &index[..]].concat(), Found::Continue)
    };
    rewritten.into_iter().chain([existing]).map(Filter::TryFiles).collect()
}
