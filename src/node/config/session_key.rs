//! Chooses the secret that signs the cookies of `sessionPersistence`.

use controlplane::configuration::ConfigState;
use dataplane::proxy::SessionKey;

use crate::node::options::ServeOptions;

const MIN_BYTES: usize = 16;

/// Reads the session secret from `--session-key-file`, or else from the applied configuration.
pub(crate) fn read(
    options: &ServeOptions,
    applied: Option<&ConfigState>,
) -> Result<SessionKey, String> {
    let Some(path) = &options.session_key_file else {
        return Ok(SessionKey(
            applied.and_then(ConfigState::session_key).unwrap_or_default().into(),
        ));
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
