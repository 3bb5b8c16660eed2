//! Converts how nginx serves files: `root`, `alias`, `index` and media types.

use super::Converter;
use super::locations::{Kind, kind_of};
use super::scope::Scope;
use crate::absolute;
use crate::file_root::FileRoot;
use crate::model::{Action, Files, Handler, HeaderChange};
use crate::path_change::PathChange;
use crate::path_set::encode_decoded;
use crate::report::{Directive, Unsupported, unsupported};
use crate::steps::{Found, Step, Target, TryFiles};
use crate::text::{Part, SEARCH, Text, Variable, input, matching};

/// The media types of an `http` block without `types`.
const DEFAULT_TYPES: [(&str, &str); 3] =
    [("html", "text/html"), ("gif", "image/gif"), ("jpg", "image/jpeg")];

/// A root, and the rewrite from the request's path to that of the file, if a prefix is not enough.
pub(super) type Mapping = (FileRoot, Option<PathChange>);

impl Converter<'_> {
    /// Converts the `root` or `alias` of a scope. `None` if it has neither.
    pub(super) fn root(&self, scope: &Scope<'_>) -> Result<Option<Mapping>, Unsupported> {
        let Some(directive) = scope.inherited(&["root", "alias"]).pop() else { return Ok(None) };
        let (dir, strip_prefix, rewrite) = match directive.name.as_str() {
            "root" => (scope.constant(directive.first())?, String::new(), None),
            _ => alias(scope, directive)?,
        };
        if !dir.starts_with('/') {
            self.report
                .note(directive, "the path is taken as relative to the configuration's directory");
        }
        let dir = absolute(self.dir, &dir);
        let root = match scope.setting("disable_symlinks").is_some()
            && !scope.is_off("disable_symlinks")
        {
            true => FileRoot { dir, ..FileRoot::default() },
            false => FileRoot::with_links(dir, self.report, directive),
        };
        Ok(Some((FileRoot { strip_prefix, ..root }, rewrite)))
    }

    /// The action of a location without another handler.
    pub(super) fn files(&self, scope: &Scope<'_>) -> Result<Action, Unsupported> {
        let Some((root, rewrite)) = self.root(scope)? else {
            return Ok(self.responding(scope, Handler::status(404)));
        };
        // A link within the root may lead to the files of a protected location.
        if let Some(at) = scope.setting("disable_symlinks").filter(|it| it.first() != "off") {
            self.report.error(at, "requests for its files are denied");
            return Ok(self.responding(scope, Handler::status(403)));
        }
        let listed = scope.inherited(&["index"]).into_iter().flat_map(Directive::args);
        let mut listed: Vec<_> = listed.collect();
        // A last entry that is a path may depend on the request, as `/index.php$request_uri` does.
        let fallback = listed.pop_if(|it| it.starts_with('/') && scope.constant(it).is_err());
        let fallback = fallback.map(|it| scope.text(it).and_then(Target::path)).transpose()?;
        let mut index: Vec<String> =
            listed.into_iter().map(|it| scope.constant(it)).collect::<Result<_, _>>()?;
        index.extend((index.is_empty() && fallback.is_none()).then(|| "index.html".into()));
        let is_on = |name| scope.setting(name).is_some_and(|it| it.first() != "off");
        let precompressed = [("brotli_static", "br"), ("gzip_static", "gzip")].into_iter();
        for at in
            precompressed.clone().filter(|it| is_on(it.0)).filter_map(|it| scope.setting(it.0))
        {
            self.report.note(at, "a compressed file is served only if its original exists");
        }
        let mut files = Files {
            precompressed: precompressed.filter(|(name, _)| is_on(name)).map(|it| it.1).collect(),
            media_types: self.media_types(scope),
            default_media_type: self.default_type(scope).map(String::from),
            directory_status: Some(403),
            root,
            ..Files::default()
        };
        let steps = match rewrite {
            // The index file of a directory matches the same regular expression.
            Some(rewrite) => {
                let is_name = |it: &String| !it.contains('/') && !it.starts_with('.');
                let are_names = fallback.is_none() && index.iter().all(is_name);
                if let Some(at) = scope.setting("index").filter(|_| !are_names) {
                    self.report.error(at, "beside this alias, an index must be a plain name");
                }
                files.index = index.into_iter().filter(is_name).collect();
                vec![Step::Rewrite(rewrite)]
            }
            None => vec![index_step(&files.root, index, fallback)],
        };
        let mut action = Action { steps, ..self.responding(scope, Handler::Files(files)) };
        if scope.is_off("etag") {
            action.response_headers.changes.push(HeaderChange::Remove("ETag".into()));
        }
        Ok(action)
    }

    /// Each extension with its media type. `None` if nginx's table is not known.
    pub(super) fn media_types(&self, scope: &Scope<'_>) -> Option<Vec<(String, String)>> {
        let is_missing =
            |it: &Directive| it.name == "include" && it.first().ends_with("mime.types");
        let has_types =
            |level: &&Directive| level.block.iter().any(|it| it.name == "types" || is_missing(it));
        let Some(at) = scope.levels.iter().rposition(has_types) else {
            return self.is_whole.then(|| DEFAULT_TYPES.map(|(a, b)| (a.into(), b.into())).into());
        };
        let level = scope.levels[at];
        if level.block.iter().any(is_missing) || at == 0 && !self.is_whole {
            let text = "without mime.types, files get the media types of Corelane; convert the whole configuration";
            level.children("types").for_each(|types| self.report.error(types, text));
            return None;
        }
        let mut all: Vec<(String, String)> = Vec::new();
        for entry in level.children("types").flat_map(|types| &types.block) {
            for extension in entry.args.iter().map(|it| it.to_ascii_lowercase()) {
                all.retain(|(known, _)| *known != extension);
                all.push((extension, entry.name.clone()));
            }
        }
        Some(all)
    }

    fn default_type<'a>(&self, scope: &Scope<'a>) -> Option<&'a str> {
        let own = scope.setting("default_type").map(Directive::first).filter(|it| !it.is_empty());
        own.or(self.is_whole.then_some("text/plain"))
    }

    /// The media type of a text that nginx returns for `path`.
    pub(super) fn media_type(&self, scope: &Scope<'_>, path: &str) -> String {
        let extension = path.rsplit_once('.').map(|(_, it)| it.to_ascii_lowercase());
        let mut types = self.media_types(scope).into_iter().flatten();
        let known = types.find(|(own, _)| Some(own) == extension.as_ref()).map(|(_, it)| it);
        known.unwrap_or_else(|| self.default_type(scope).unwrap_or("text/plain").into())
    }
}

/// The step with which nginx looks for an index file.
fn index_step(root: &FileRoot, mut index: Vec<String>, fallback: Option<Target>) -> Step {
    let fixed =
        index.iter().position(|it| it.starts_with('/')).map(|at| index.split_off(at).remove(0));
    let otherwise =
        fixed.map(|path| Target::Path(Text::of([Part::Text(path), SEARCH]))).or(fallback);
    // The filter needs a path, and that of a directory names no file.
    index.extend(index.is_empty().then(String::new));
    Step::TryFiles(TryFiles {
        pattern: Some("/$".into()),
        when: vec![matching(input(Part::Variable(Variable::Method)), "GET|HEAD|POST")],
        otherwise,
        ..TryFiles::of_path(root, &index, Found::Reroute)
    })
}

/// Converts an `alias` into a root, the prefix that is no part of a file's name, and a rewrite.
fn alias(
    scope: &Scope<'_>,
    alias: &Directive,
) -> Result<(String, String, Option<PathChange>), Unsupported> {
    let owner =
        scope.levels.iter().rev().find(|it| it.block.iter().any(|it| std::ptr::eq(it, alias)));
    let (kind, prefix) = owner.map_or((Kind::Named, ""), |owner| kind_of(owner));
    if matches!(kind, Kind::Exact | Kind::Prefix | Kind::PrefixBeforeRegex) {
        let dir = scope.constant(alias.first())?;
        if kind != Kind::Exact && prefix.ends_with('/') && !dir.ends_with('/') {
            return unsupported("its location ends with a slash, and the alias does not");
        }
        return Ok((dir, encode_decoded(prefix.trim_end_matches('/')), None));
    }
    let mut target = scope.text_for_site(alias.first())?;
    let Some(Part::Text(start)) = target.template.0.first_mut() else {
        return unsupported("it must begin with a directory");
    };
    let (dir, name) = start.rsplit_once('/').unwrap_or((".", start));
    let dir = format!("{dir}/");
    *start = format!("/{name}");
    Ok((dir, String::new(), Some(PathChange::to(&target, true)?)))
}
