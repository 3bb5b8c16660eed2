//! The FastCGI filter of a converted rule.

use routing::config::fastcgi::CODE_PARAMETERS;

use super::file_root::FileRoot;
use super::path_set::escape;
use super::report::{Unsupported, unsupported};
use super::steps::{Found, Step, Target, TryFiles};
use super::text::{PATH, Template, Text, input, matching, syntax};
use super::yaml::{filter, map, quoted, texts};

/// The settings with which a rule's backend speaks FastCGI.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct FastCgi {
    pub(super) root: FileRoot,
    /// The ending of scripts, or empty if the whole path names the script.
    pub(super) split_path: String,
    pub(super) index: String,
    pub(super) checks_script: bool,
    /// Whether the backend gets the root with its symbolic links resolved.
    pub(super) resolves_root: bool,
    pub(super) parameters: Vec<(String, Template)>,
}

impl FastCgi {
    /// Sets a parameter. The last value of a name wins, as it does in PHP.
    pub(super) fn set(&mut self, name: &str, value: Text) -> Result<(), Unsupported> {
        let value = value.plain()?;
        if name == "CONTENT_LENGTH" {
            return unsupported("CONTENT_LENGTH is always the length of the body");
        }
        if CODE_PARAMETERS.contains(&name) && !value.is_literal() {
            return unsupported(format!("{name} would let the client choose the code that runs"));
        }

        self.unset(name);
        self.parameters.push((name.into(), value));
        Ok(())
    }

    /// Gives a parameter its standard value.
    pub(super) fn unset(&mut self, name: &str) {
        self.parameters.retain(|(known, _)| known != name);
    }

    /// A step that sends a request to `otherwise` unless its script exists in `local_root`. It takes
    /// the place of `checkScript` if the backend sees the files elsewhere.
    pub(super) fn script_test(
        &self,
        local_root: FileRoot,
        otherwise: Target,
    ) -> Result<Step, Unsupported> {
        let regex = match self.split_path.as_str() {
            "" => "(.*)".to_owned(),
            ending => format!("(.*?{}|.*)(?:/.*)?", escape(ending)),
        };
        let script = Text::group(1, &matching(input(PATH), &regex));

        let mut paths = vec![script.clone()];
        if !self.index.is_empty() {
            paths.push(Text::joined([script, Text::literal(&format!("/{}", self.index))])?);
        }

        let test = TryFiles::new(local_root, paths)?;
        Ok(Step::TryFiles(TryFiles { found: Found::Continue, otherwise: Some(otherwise), ..test }))
    }

    /// The filter as one line of YAML.
    pub(super) fn to_yaml(&self) -> Option<String> {
        let parameter = |(name, value): &(String, Template)| {
            format!("{}: {}", quoted(name), quoted(&syntax(&value.0, |text| text.into())))
        };
        let parameters: Vec<_> = self.parameters.iter().map(parameter).collect();
        let prefix = &self.root.strip_prefix;
        let opens_script = self.checks_script || self.resolves_root;

        let settings = [
            ("root", Some(quoted(&self.root.dir))),
            ("stripPrefix", (!prefix.is_empty()).then(|| quoted(prefix))),
            ("followLinks", texts(&self.root.link_targets).filter(|_| opens_script)),
            ("splitPath", Some(quoted(&self.split_path))),
            ("index", Some(quoted(&self.index))),
            ("checkScript", Some(opens_script.to_string())),
            ("resolveRoot", self.resolves_root.then(|| "true".to_owned())),
            (
                "parameters",
                (!parameters.is_empty()).then(|| format!("{{{}}}", parameters.join(", "))),
            ),
        ];
        filter("FastCGI", map(settings))
    }
}

/// Checks the ending or the name of a script.
pub(super) fn plain_name(text: &str) -> Result<String, Unsupported> {
    if text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)) {
        Ok(text.into())
    } else {
        unsupported(format!("{text} is no plain name"))
    }
}
