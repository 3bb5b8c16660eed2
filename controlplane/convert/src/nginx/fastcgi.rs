//! Converts `fastcgi_pass`, with its parameters and its checks of the script.

use documents::nginx::header_name;
use routing::config::fastcgi::SCRIPT_FILENAME;

use super::Converter;
use super::scope::Scope;
use crate::arguments::is_in;
use crate::fastcgi::{FastCgi, plain_name};
use crate::file_root::FileRoot;
use crate::model::{Action, Handler, HeaderChange, Headers};
use crate::report::{Directive, Unsupported, unsupported};
use crate::steps::Target;
use crate::text::Text;

/// The directives that are converted together with `fastcgi_pass`.
pub(super) const DIRECTIVES: &str = "fastcgi_param fastcgi_index fastcgi_split_path_info \
    fastcgi_read_timeout fastcgi_intercept_errors fastcgi_hide_header fastcgi_buffering \
    fastcgi_ignore_headers fastcgi_max_temp_file_size fastcgi_cache fastcgi_cache_valid";

/// Parameters, each with the values of nginx for which the filter's own value stands.
const STANDARD: [(&str, &str); 20] = [
    ("QUERY_STRING", "$query_string $args"),
    ("REQUEST_METHOD", "$request_method"),
    ("CONTENT_TYPE", "$content_type"),
    ("CONTENT_LENGTH", "$content_length"),
    ("SCRIPT_NAME", "$fastcgi_script_name"),
    ("PATH_INFO", "$fastcgi_path_info"),
    ("REQUEST_URI", "$request_uri"),
    ("DOCUMENT_URI", "$document_uri $uri"),
    ("DOCUMENT_ROOT", "$document_root $realpath_root"),
    ("SERVER_PROTOCOL", "$server_protocol"),
    ("REQUEST_SCHEME", "$scheme"),
    ("HTTPS", "$https"),
    ("GATEWAY_INTERFACE", "CGI/1.1"),
    ("SERVER_SOFTWARE", "nginx/$nginx_version nginx"),
    ("REMOTE_ADDR", "$remote_addr"),
    ("REMOTE_PORT", "$remote_port"),
    ("REMOTE_USER", "$remote_user"),
    ("SERVER_ADDR", "$server_addr"),
    ("SERVER_PORT", "$server_port"),
    ("REDIRECT_STATUS", "200"),
];

const SCRIPT_NAME: &str = "$fastcgi_script_name";

/// Whether a directive only responds with 404 if the script is missing, as `checkScript` does.
pub(super) fn is_script_check(directive: &Directive) -> bool {
    match (&*directive.name, &directive.block[..]) {
        ("try_files", _) => directive.args() == [SCRIPT_NAME, "=404"],
        ("if", [only]) if only.name == "return" && only.args() == ["404"] => {
            let condition = directive.args.concat().replace("$realpath_root", "$document_root");
            condition.trim_matches(['(', ')']) == "!-f$document_root$fastcgi_script_name"
        }
        _ => false,
    }
}

/// Whether the `candidates` of a `try_files` test nothing but the script. A path below a script, as in
/// `/index.php$uri`, is no file.
pub(super) fn tries_only_script(candidates: &[&str], settings: &FastCgi) -> bool {
    let is_below_script = |candidate: &&str| {
        !settings.split_path.is_empty()
            && candidate.contains(&format!("{}$uri", settings.split_path))
    };
    matches!(candidates, [SCRIPT_NAME, others @ ..] if others.iter().all(is_below_script))
}

/// The values of a location's parameters that come from maps. A parameter has no conditions, so each
/// result of a map needs a rule.
pub(super) fn mapped_values<'a>(scope: &Scope<'a>) -> Vec<&'a str> {
    if scope.own(|name| name == "fastcgi_pass").is_none() {
        return Vec::new();
    }

    let parameters = scope.inherited(&["fastcgi_param"]);
    let values = parameters.into_iter().filter_map(|directive| directive.args.get(1));
    values.map(String::as_str).filter(|value| scope.open_map(value).is_some()).collect()
}

fn has_script_check(scope: &Scope<'_>) -> bool {
    scope.location().is_some_and(|it| it.block.iter().any(is_script_check))
}

impl Converter<'_> {
    pub(super) fn fastcgi(
        &self,
        scope: &Scope<'_>,
        pass: &Directive,
    ) -> Result<Action, Unsupported> {
        let backend = self.backend(scope, "http", &scope.constant(pass.first())?)?;
        let mut action = self.responding(scope, Handler::Proxy(backend));
        let settings = self.fastcgi_settings(scope, &mut action.request_headers)?;

        if has_script_check(scope) && !settings.checks_script {
            let Some((root, None)) = self.root(scope)? else {
                return unsupported("its test for the script needs a root");
            };
            action.steps.push(settings.script_test(root, Target::Status(404))?);
        }
        action.fastcgi = Some(settings);
        action.cache = self.cache(scope, "fastcgi");
        action.options = self.proxy_options(scope, pass, action.options);
        action.errors.includes_backends = scope.is_on("fastcgi_intercept_errors");

        let hidden = scope.inherited(&["fastcgi_hide_header"]).into_iter().map(Directive::first);
        let names = ["X-Accel-Expires", "X-Accel-Buffering"].into_iter().chain(hidden);
        let mut own = Headers::default();
        for name in names {
            self.report.check(pass, own.change_response(HeaderChange::Remove(name.into())));
        }
        action.response_headers.changes.splice(..0, own.changes);

        Ok(action)
    }

    /// Adds the removal of a header to `headers` for each parameter `HTTP_NAME` that is not sent.
    fn fastcgi_settings(
        &self,
        scope: &Scope<'_>,
        headers: &mut Headers,
    ) -> Result<FastCgi, Unsupported> {
        let mut settings = FastCgi::default();
        match self.root(scope)? {
            Some((root, None)) => settings.root = root,
            Some(_) => return unsupported("its alias belongs to a regular expression"),
            None => {}
        }
        if let Some(split) = scope.setting("fastcgi_split_path_info") {
            settings.split_path = script_ending(split.first())?;
            if !split.first().contains(r"?\.") {
                self.report.note(split, "a path with two such endings is split after the first");
            }
        }
        if let Some(index) = scope.setting("fastcgi_index") {
            settings.index = plain_name(index.first())?;
        }
        settings.checks_script = has_script_check(scope);

        let parameters = scope.inherited(&["fastcgi_param"]);
        for directive in parameters.iter().filter(|it| it.first() != SCRIPT_FILENAME) {
            if let Err(reason) = self.fastcgi_parameter(scope, directive, &mut settings) {
                self.report.error(directive, &reason);
            }

            if let Some(name) = directive.first().strip_prefix("HTTP_")
                && name != "PROXY"
                && !settings.parameters.iter().any(|(set, _)| set == directive.first())
            {
                headers.hide_from_backend(&header_name(name));
            }
        }
        let script = parameters.iter().rfind(|it| it.first() == SCRIPT_FILENAME);
        if let Some(script) = script
            && let Some(value) = script.args.get(1)
        {
            set_script(scope, value, &mut settings)?;

            settings.resolves_root = value.strip_suffix(SCRIPT_NAME) == Some("$realpath_root");
            if value.contains("$realpath_root") && !settings.resolves_root {
                let text = "links in this path are not resolved; reload PHP-FPM after they change";
                self.report.note(script, text);
            }
        }

        if settings.root.dir.is_empty() {
            return unsupported("there is no root");
        }
        Ok(settings)
    }

    fn fastcgi_parameter(
        &self,
        scope: &Scope<'_>,
        directive: &Directive,
        settings: &mut FastCgi,
    ) -> Result<(), Unsupported> {
        let (name, value, is_optional) = match directive.args()[..] {
            [name, value] => (name, value, false),
            [name, value, "if_not_empty"] => (name, value, true),
            _ => return unsupported("wrong number of arguments"),
        };

        // `try_files` clears `$fastcgi_path_info`, so configurations keep a copy of it.
        let is_copy = |it: &Directive| it.args() == [value, "$fastcgi_path_info"];
        let is_path_info = scope.location().is_some_and(|it| it.children("set").any(is_copy));
        let value = if is_path_info { "$fastcgi_path_info" } else { value };

        if STANDARD.iter().any(|(own, values)| *own == name && is_in(values, value)) {
            settings.unset(name);
            return Ok(());
        }
        if name == "PATH_TRANSLATED" && value.contains("$fastcgi_") {
            self.report.note(directive, "PATH_TRANSLATED is not sent; PHP derives it");
            return Ok(());
        }

        let text = scope.text(value)?;
        if text.constant() == Some("") && (is_optional || name == "HTTP_PROXY") {
            return Ok(());
        }
        if is_optional && text.constant().is_none() {
            self.report.note(directive, "the parameter is also sent if it is empty");
        }
        settings.set(name, text)
    }
}

/// Converts the `value` of `SCRIPT_FILENAME` into the root of the scripts, or into a fixed script.
fn set_script(scope: &Scope<'_>, value: &str, settings: &mut FastCgi) -> Result<(), Unsupported> {
    let value = value.replace("$realpath_root", "$document_root");
    if value == "$request_filename" {
        return Ok(());
    }

    let Some(dir) = value.strip_suffix(SCRIPT_NAME) else {
        let script = scope.constant(&value)?;
        if settings.root.dir.is_empty() {
            settings.root.dir = "/".into();
        }
        settings.checks_script = false;
        return settings.set(SCRIPT_FILENAME, Text::literal(&script));
    };
    if dir.trim_end_matches('/') == "$document_root" {
        // With an alias, nginx tests another file than the one that it runs.
        settings.checks_script &= settings.root.strip_prefix.is_empty();
        settings.root.strip_prefix.clear();
        return Ok(());
    }

    // The backend sees the files elsewhere, as in a container, so the filter cannot check them.
    let dir = scope.constant(dir)?;
    if dir.trim_end_matches('/') != settings.root.dir.trim_end_matches('/') {
        settings.checks_script = false;
        settings.root = FileRoot { dir, ..FileRoot::default() };
    }
    settings.root.strip_prefix.clear();
    Ok(())
}

/// The ending of scripts in an expression such as `^(.+?\.php)(/.*)$`.
fn script_ending(regex: &str) -> Result<String, Unsupported> {
    let ending = || {
        let (script, path_info) = regex.strip_prefix("^(")?.split_once(")(")?;
        let (start, ending) = script.rsplit_once(r"\.")?;
        let is_any = |text: &str| matches!(text, ".+" | ".+?" | ".*" | ".*?");
        let path_info = path_info.trim_end_matches(['$', '?', ')', '|']);
        let path_info = path_info.trim_start_matches(['|', '\\', '/', '?']);

        (is_any(start) && is_any(path_info)).then(|| format!(".{ending}"))
    };

    match ending() {
        Some(ending) => plain_name(&ending),
        None => unsupported("fastcgi_split_path_info must split the path after an ending"),
    }
}
