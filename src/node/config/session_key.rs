//! Chooses the secret that signs the cookies of `sessionPersistence`.

use documents::Loaded;
use documents::configuration::ConfigState;
use proxy::SessionKey;
use routing::config::RuleId;

use crate::node::options::ServeOptions;

const MIN_BYTES: usize = 16;

/// Reads the session secret from `--session-key-file`, or else from the applied configuration or from
/// Kubernetes.
pub(crate) fn read(
    options: &ServeOptions,
    loaded: &Loaded,
    applied: Option<&ConfigState>,
) -> Result<SessionKey, String> {
    let Some(path) = &options.session_key_file else {
        let key =
            applied.and_then(ConfigState::session_key).unwrap_or(loaded.session_key.as_bytes());
        if key.is_empty() && has_sessions(loaded) {
            tracing::warn!(
                "clients can forge the cookies of sessionPersistence; set --session-key-file"
            );
        }
        return Ok(SessionKey(key.into()));
    };
    let error = |reason: String| format!("--session-key-file {}: {reason}", path.display());
    let bytes = std::fs::read(path).map_err(|reason| error(reason.to_string()))?;
    match bytes.trim_ascii() {
        key if key.len() >= MIN_BYTES => Ok(SessionKey(key.into())),
        _ => Err(error(format!(
            "expected at least {MIN_BYTES} bytes, as from `openssl rand -hex 32`"
        ))),
    }
}

fn has_sessions(Loaded { config, .. }: &Loaded) -> bool {
    let mut filters = (0..config.rules()).filter_map(|rule| config.rule(RuleId(rule)).filters());
    filters.any(|filters| filters.session.is_some())
}
