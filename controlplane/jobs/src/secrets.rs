//! Looks up the values of the Secrets to which a job refers, once for each attempt.

use std::fmt;

use documents::job_context::{JobContext, SecretError};
use documents::schedule::{
    Action, EnvSource, JobSpec, SecretKeyRef, SecretValue, Volume, VolumeSource,
};
use hyper::header::HeaderValue;
use serde::{Deserialize, Serialize};

use super::protocol::size_of_pairs;

const MAX_BYTES: usize = 1 << 20;
const SCHEMES: [&str; 4] = ["Bearer", "Basic", "Token", "ApiKey"];

/// The values that an attempt gets from Secrets. They are never logged, and workers keep them only
/// in memory.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretValues {
    /// Environment variables. Later ones override earlier ones.
    pub(super) env: Vec<(String, String)>,
    pub(super) headers: Vec<(String, String)>,
    /// The files of the command's volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) files: Vec<SecretFile>,
}

/// One value of a Secret that a container gets as a file.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SecretFile {
    /// The index of the file's volume in `command.volumes`.
    pub(super) volume: usize,
    /// The key in the Secret, which is a valid file name.
    pub(super) name: String,
    pub(super) data: Vec<u8>,
}

/// An error resolving the Secrets of an attempt. The messages never contain a secret value.
#[derive(Debug, thiserror::Error)]
pub(super) enum ResolveError {
    #[error(transparent)]
    Missing(#[from] SecretError),
    #[error("key '{}' of Secret {} cannot be an environment variable", .0.key.escape_debug(), .0.name)]
    NotVariable(SecretKeyRef),
    #[error("key '{}' of Secret {} cannot be sent as a header", .0.key.escape_debug(), .0.name)]
    NotHeader(SecretKeyRef),
    #[error("key '{}' of Secret {} cannot be a file name", .0.key.escape_debug(), .0.name)]
    NotFileName(SecretKeyRef),
    #[error("the values from Secrets have more than {MAX_BYTES} bytes")]
    TooLarge,
}

impl SecretValues {
    pub(super) fn resolve(spec: &JobSpec, context: &JobContext) -> Result<Self, ResolveError> {
        let mut values = Self::default();
        match &spec.action {
            Action::Command(command) => {
                for source in &command.env_from {
                    for variable in variables(&spec.name, source, context)? {
                        values.env.push(resolve_variable(&spec.name, variable, context)?);
                    }
                }
                for (index, volume) in command.volumes.iter().enumerate() {
                    values.files.extend(resolve_files(&spec.name, (index, volume), context)?);
                }
            }
            Action::Http(http) => {
                for header in &http.headers_from {
                    values.headers.push(resolve_header(&spec.name, header, context)?);
                }
            }
        }
        if values.size() > MAX_BYTES { Err(ResolveError::TooLarge) } else { Ok(values) }
    }

    pub(super) fn size(&self) -> usize {
        let files: usize = self.files.iter().map(|file| file.name.len() + file.data.len()).sum();
        size_of_pairs(&self.env) + size_of_pairs(&self.headers) + files
    }

    pub(super) fn is_empty(&self) -> bool {
        self.env.is_empty() && self.headers.is_empty() && self.files.is_empty()
    }

    /// The strings to mask in output. Credentials are also included without their scheme prefix,
    /// such as `Bearer`.
    pub(super) fn masked(&self) -> impl Iterator<Item = &str> {
        let values = self.env.iter().chain(&self.headers).map(|(_, value)| value.as_str());
        let values =
            values.chain(self.files.iter().filter_map(|it| std::str::from_utf8(&it.data).ok()));
        let credentials = values.clone().filter_map(|value| {
            let (scheme, rest) = value.split_once(' ')?;
            SCHEMES.iter().any(|known| scheme.eq_ignore_ascii_case(known)).then_some(rest)
        });
        values.chain(credentials)
    }
}

impl fmt::Debug for SecretValues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} secret values", self.env.len() + self.headers.len() + self.files.len())
    }
}

/// The name and the value of a header from a Secret.
pub(super) fn resolve_header(
    job: &str,
    SecretValue { name, source }: &SecretValue,
    context: &JobContext,
) -> Result<(String, String), ResolveError> {
    // A value from a file usually ends with a line break.
    let text = std::str::from_utf8(context.secret_value(job, source)?);
    let text = text.ok().map(str::trim).filter(|it| HeaderValue::from_bytes(it.as_bytes()).is_ok());
    let text = text.ok_or_else(|| ResolveError::NotHeader(source.clone()))?;
    Ok((name.clone(), text.into()))
}

fn resolve_files(
    job: &str,
    (index, volume): (usize, &Volume),
    context: &JobContext,
) -> Result<Vec<SecretFile>, ResolveError> {
    let sources = match &volume.source {
        VolumeSource::SecretKey(source) => vec![source.clone()],
        VolumeSource::Secret(name) => {
            let source = |key: &String| SecretKeyRef { name: name.clone(), key: key.clone() };
            context.secret(job, name)?.keys().map(source).collect()
        }
        VolumeSource::HostPath(_) | VolumeSource::Workspace(_) => Vec::new(),
    };
    let file = |source: SecretKeyRef| {
        if matches!(&*source.key, "" | "." | "..") || source.key.contains(['/', '\0', ':']) {
            return Err(ResolveError::NotFileName(source));
        }
        let data = context.secret_value(job, &source)?.into();
        Ok(SecretFile { volume: index, name: source.key, data })
    };
    sources.into_iter().map(file).collect()
}

fn variables(
    job: &str,
    source: &EnvSource,
    context: &JobContext,
) -> Result<Vec<SecretValue>, SecretError> {
    match source {
        EnvSource::Key(variable) => Ok(vec![variable.clone()]),
        EnvSource::Secret { name, prefix } => {
            let variable = |key: &String| SecretValue {
                name: format!("{prefix}{key}"),
                source: SecretKeyRef { name: name.clone(), key: key.clone() },
            };
            Ok(context.secret(job, name)?.keys().map(variable).collect())
        }
    }
}

fn resolve_variable(
    job: &str,
    SecretValue { name, source }: SecretValue,
    context: &JobContext,
) -> Result<(String, String), ResolveError> {
    let is_name = !name.is_empty() && !name.contains(['=', '\0']);
    match std::str::from_utf8(context.secret_value(job, &source)?) {
        Ok(value) if is_name && !value.contains('\0') => Ok((name, value.into())),
        _ => Err(ResolveError::NotVariable(source)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use documents::load_text;

    fn resolve(action: &str) -> Result<SecretValues, String> {
        let large = "x".repeat(MAX_BYTES / 4);
        let text = format!(
            "apiVersion: v1\nkind: Secret\nmetadata: {{name: db}}\n\
             stringData: {{USER: shop, TOKEN: \"Bearer abcd\\n\", PEM: \"a\\nb\"}}\n---\n\
             apiVersion: v1\nkind: Secret\nmetadata: {{name: raw}}\ndata: {{KEY: /wA=}}\n---\n\
             apiVersion: v1\nkind: Secret\nmetadata: {{name: large}}\nstringData: {{A: {large}}}\n---\n\
             apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: a}}\nspec: {{{action}}}\n"
        );
        let jobs = load_text("a.yaml", &text, 1).expect("documents").jobs;
        SecretValues::resolve(&jobs.get("a").unwrap(), jobs.context()).map_err(|it| it.to_string())
    }

    #[test]
    fn variables_and_headers_get_their_values() {
        let env = resolve("command: {argv: [a], envFrom: [{secretRef: {name: db}, prefix: DB_}]}");
        assert_eq!(env.unwrap().env[2], ("DB_USER".into(), "shop".into()));
        let binary = resolve("command: {argv: [a], envFrom: [{secretRef: {name: raw}}]}");
        assert_eq!(
            binary.unwrap_err(),
            "key 'KEY' of Secret raw cannot be an environment variable"
        );

        let header = |key: &str| {
            resolve(&format!(
                "http: {{url: 'http://a/', headersFrom: [{{name: A, secretKeyRef: {{name: db, key: {key}}}}}]}}"
            ))
        };
        assert_eq!(header("TOKEN").unwrap().masked().collect::<Vec<_>>(), ["Bearer abcd", "abcd"]);
        assert_eq!(header("PEM").unwrap_err(), "key 'PEM' of Secret db cannot be sent as a header");
    }

    #[test]
    fn credentials_in_variables_are_masked_without_their_scheme() {
        let env = [("A", "bearer abcd"), ("B", "two words")].map(|(a, b)| (a.into(), b.into()));
        let values = SecretValues { env: env.into(), ..SecretValues::default() };
        assert_eq!(values.masked().collect::<Vec<_>>(), ["bearer abcd", "two words", "abcd"]);
    }

    #[test]
    fn the_values_of_one_attempt_are_limited() {
        let resolve_copies = |copies: usize| {
            let sources = vec!["{secretRef: {name: large}}"; copies].join(", ");
            resolve(&format!("command: {{argv: [a], envFrom: [{sources}]}}")).map(drop)
        };
        assert_eq!(resolve_copies(3), Ok(()));
        assert_eq!(resolve_copies(4), Err(ResolveError::TooLarge.to_string()));
    }
}
