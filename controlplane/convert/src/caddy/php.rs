//! Converts `php_fastcgi`, which stands for a redirect, a `try_files` and a FastCGI proxy.

use super::Converter;
use super::directives::{State, Step};
use crate::arguments::is_in;
use crate::fastcgi::{FastCgi, plain_name};
use crate::file_root::FileRoot;
use crate::model::{Handler, Matcher, Rule};
use crate::path_change::Redirect;
use crate::path_set::escape;
use crate::report::{Directive, Unsupported, unsupported};
use crate::steps::{Found, Step as Filter, Target, TryFiles};
use crate::text::{PATH, Part, Text, input, matching};

/// The options that `reverse_proxy` lacks.
const OWN_OPTIONS: &str = "root split index try_files env resolve_root_symlink capture_stderr";

impl Converter<'_> {
    /// Builds the rules for `php_fastcgi`. Requests for other files than scripts go on to `rest`.
    pub(super) fn run_php_fastcgi<'a>(
        &self,
        directive: &Directive,
        rest: &[Step<'a>],
        mut state: State<'a>,
        within: &Matcher,
    ) -> Vec<Rule> {
        let rewrite = state.take_rewrite();

        match self.report.check(directive, self.php_rules(directive, rest, state)) {
            Some(rules) => self.named.after(vec![rewrite], within, rules),
            None => within.reject(501),
        }
    }

    fn php_rules<'a>(
        &self,
        directive: &Directive,
        rest: &[Step<'a>],
        mut state: State<'a>,
    ) -> Result<Vec<Rule>, Unsupported> {
        let settings = self.php_settings(directive, &state)?;
        let is_moved = std::mem::replace(&mut state.is_rewritten, true);

        let mut proxy = directive.clone();
        proxy.block.retain(|option| !is_in(OWN_OPTIONS, &option.name));
        let upstreams = super::directives::split_matcher(directive).1;
        let mut action = self.reverse_proxy(&proxy, &upstreams, &mut state.clone())?;
        action.fastcgi = Some(settings.clone());

        // The option `root` only concerns the backend. Caddy looks for files in the site's root.
        let local_root = FileRoot::with_links(state.root.clone(), self.report, directive);
        if !settings.checks_script && !settings.index.is_empty() {
            let has_script = settings.script_test(local_root.clone(), Target::Status(404))?;
            action = self.named.prepend(vec![has_script], action);
        }
        let script_rule = self.named.add(action.clone());

        // Caddy ignores the case of the ending, so that no script is served as a file.
        let ending = escape(&settings.split_path);
        let jump = |tail: &str, rule: &String| {
            let when = matching(input(PATH), &format!("(?i:.*{ending}{tail})"));
            Filter::Jump(vec![when], rule.clone())
        };

        let index = &settings.index;
        let steps = if index.is_empty() {
            vec![jump("(?:/.*)?", &script_rule)]
        } else {
            let in_directory = format!("{{path}}/{index}");
            let default = vec!["{path}", in_directory.as_str(), index.as_str()];
            let candidates =
                directive.children("try_files").last().map_or(default, Directive::args);
            let test = self.file_test((directive, &state.root), &candidates, &state)?;
            let test = Filter::TryFiles(test);

            // A path that continues after a missing script gets the other candidates, too.
            let fallback = self.named.add(self.named.prepend(vec![test.clone()], action.clone()));
            let has_script = settings.script_test(local_root.clone(), Target::Rule(fallback))?;
            let path_info_rule = self.named.add(self.named.prepend(vec![has_script], action));

            vec![jump("/.*", &path_info_rule), test, jump("", &script_rule)]
        };

        let all = Matcher::all();
        let rules = self.named.after(steps, &all, self.run(rest, &state, &all));
        // After a rewrite, the path is not the one that the client would have to ask for.
        if index.is_empty() || is_moved {
            return Ok(rules);
        }

        let redirect = Redirect::new(308, Text::of([PATH, Part::Text("/".into())]), true)?;
        let redirect = all.rule(self.responding(&state, Handler::Redirect(redirect)));
        let has_index = TryFiles::of_path(&local_root, &[format!("/{index}")], Found::Continue);
        let without_slash = self.named.by_file(&has_index, redirect, rules.clone());
        let lacks_slash = vec![matching(input(PATH), ".*[^/]")];

        Ok(self.named.choose(vec![(lacks_slash, without_slash), (Vec::new(), rules)]))
    }

    fn php_settings(
        &self,
        directive: &Directive,
        state: &State<'_>,
    ) -> Result<FastCgi, Unsupported> {
        let mut root = state.root.clone();
        let mut settings =
            FastCgi { split_path: ".php".into(), index: "index.php".into(), ..FastCgi::default() };

        for option in directive.block.iter().filter(|it| is_in(OWN_OPTIONS, &it.name)) {
            match (&*option.name, &option.args()[..]) {
                ("root", [dir]) => root = state.constant(dir)?,
                ("split", [ending]) => settings.split_path = plain_name(ending)?,
                ("index", ["off"]) => settings.index.clear(),
                ("index", [name]) => settings.index = plain_name(name)?,
                ("env", [name, value]) => settings.set(name, state.text(value)?)?,
                ("try_files", [_, ..]) => {}
                ("resolve_root_symlink", []) => settings.resolves_root = true,
                ("capture_stderr", []) => self.report.tuning(option),
                (name, _) => return unsupported(format!("{name} has a wrong number of arguments")),
            }
        }

        // With a root of its own, the scripts may exist only on the backend.
        settings.checks_script = root == state.root && !settings.index.is_empty();
        settings.root = FileRoot::with_links(root, self.report, directive);
        Ok(settings)
    }
}
