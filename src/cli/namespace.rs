//! The flag `-n`, for commands that name documents as `NAME` or `NAMESPACE/NAME`.

use clap::Args;
use documents::resources::{is_namespace, job_name, split_name};

/// The value of `-n`.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Namespace {
    /// Namespace, instead of NAMESPACE/ before a name. Lists show only this namespace.
    #[arg(short = 'n', long, value_name = "NAMESPACE", value_parser = parse)]
    namespace: Option<String>,
}

/// The value of `-n` in commands that read files.
#[derive(Debug, Args)]
pub(crate) struct FilesNamespace {
    /// Namespace of the documents that have none. A document of another namespace is then an error.
    #[arg(short = 'n', long, value_name = "NAMESPACE", value_parser = parse)]
    pub(crate) namespace: Option<String>,
}

/// A name whose namespace differs from `-n`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{}' is not in the namespace {namespace} of -n", name.escape_debug())]
pub(crate) struct OtherNamespace {
    name: String,
    namespace: String,
}

impl From<OtherNamespace> for String {
    fn from(error: OtherNamespace) -> Self {
        error.to_string()
    }
}

impl Namespace {
    /// Returns `name` as the admin API spells it, such as `ops/backup`.
    pub(crate) fn qualify(&self, name: &str) -> Result<String, OtherNamespace> {
        let Some(namespace) = &self.namespace else { return Ok(name.into()) };
        Ok(job_name(namespace, local_name(namespace, name)?).into_owned())
    }

    /// Like [`Self::qualify`] for an argument that may also be a run number. Run numbers are
    /// unique across namespaces.
    pub(crate) fn qualify_unless_run(&self, name: &str) -> Result<String, OtherNamespace> {
        if name.parse::<u64>().is_ok() { Ok(name.into()) } else { self.qualify(name) }
    }

    /// Like [`Self::qualify`] for an optional argument.
    pub(crate) fn qualify_some(
        &self,
        name: Option<&str>,
    ) -> Result<Option<String>, OtherNamespace> {
        name.map(|name| self.qualify(name)).transpose()
    }

    /// The value of the flag.
    pub(crate) fn into_name(self) -> Option<String> {
        self.namespace
    }

    /// Whether a list shows the entry with this name, as the admin API spells it.
    pub(crate) fn lists(&self, name: &str) -> bool {
        self.namespace.as_deref().is_none_or(|namespace| split_name(name).0 == namespace)
    }
}

/// Returns `name` without its namespace, which must be `namespace` or absent.
pub(crate) fn local_name<'a>(namespace: &str, name: &'a str) -> Result<&'a str, OtherNamespace> {
    match name.split_once('/') {
        None => Ok(name),
        Some((own, local)) if own == namespace => Ok(local),
        Some(_) => Err(OtherNamespace { name: name.into(), namespace: namespace.into() }),
    }
}

/// Splits `NAME` or `NAMESPACE/NAME`. The namespace comes from the name, or else from `-n`.
pub(crate) fn split<'a>(
    flag: Option<&'a str>,
    name: &'a str,
) -> Result<(Option<&'a str>, &'a str), OtherNamespace> {
    match flag.or(name.split_once('/').map(|(own, _)| own)) {
        Some(namespace) => Ok((Some(namespace), local_name(namespace, name)?)),
        None => Ok((None, name)),
    }
}

/// Checks the name of a namespace.
pub(crate) fn parse(text: &str) -> Result<String, &'static str> {
    let name = is_namespace(text).then(|| text.into());
    name.ok_or("expected a name of lowercase letters, digits, dashes and dots")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flag(namespace: &str) -> Namespace {
        Namespace { namespace: Some(namespace.into()) }
    }

    #[test]
    fn names_get_the_namespace() {
        for (namespace, name, expect) in [
            (flag("ops"), "backup", "ops/backup"),
            (flag("ops"), "ops/backup", "ops/backup"),
            (flag("default"), "backup", "backup"),
            (flag("default"), "default/backup", "backup"),
            (Namespace::default(), "ops/backup", "ops/backup"),
        ] {
            assert_eq!(namespace.qualify(name).unwrap(), expect);
        }
        assert!(flag("ops").qualify("shop/backup").is_err());
        assert_eq!(flag("ops").qualify_unless_run("12").unwrap(), "12");
        assert_eq!(flag("ops").qualify("12").unwrap(), "ops/12");
    }

    #[test]
    fn a_name_may_have_its_namespace() {
        assert_eq!(split(None, "web"), Ok((None, "web")));
        assert_eq!(split(None, "shop/web"), Ok((Some("shop"), "web")));
        assert_eq!(split(Some("shop"), "web"), Ok((Some("shop"), "web")));
        assert!(split(Some("ops"), "shop/web").is_err());
    }

    #[test]
    fn lists_show_one_namespace() {
        let names = ["backup", "ops/backup", "ops-2/backup"];
        assert_eq!(names.map(|name| flag("ops").lists(name)), [false, true, false]);
        assert_eq!(names.map(|name| flag("default").lists(name)), [true, false, false]);
        assert_eq!(names.map(|name| Namespace::default().lists(name)), [true; 3]);
    }
}
