//! Turns the volumes of a command into mounts, and rejects paths that this worker does not allow.

use std::io;
use std::path::PathBuf;

use super::step_outputs::OutputsFile;
use super::workspaces::Workspace;
use crate::jobs::secrets::SecretFile;
use crate::schedule::pipeline::is_allowed_path;
use crate::schedule::{Volume, VolumeSource};

/// Why a volume cannot be mounted.
#[derive(Debug, thiserror::Error)]
pub(super) enum VolumeError {
    #[error("the volume {0} is outside the paths that this worker allows (--worker-volume)")]
    NotAllowed(String),
    #[error(
        "the volume at {0} has workspacePath, but the first job of its graph lacks `workspace: true`"
    )]
    NoWorkspace(String),
    #[error("the volume {volume}: {source}")]
    Io { volume: String, source: io::Error },
}

/// A path on the worker that is mounted into a container.
pub(super) struct Mount {
    pub(super) source: PathBuf,
    pub(super) target: String,
    pub(super) is_read_only: bool,
    /// Whether the worker created the mounted files itself for this container, so that SELinux may
    /// relabel them.
    pub(super) is_own: bool,
}

impl Mount {
    /// The value of the engine's option `--volume`.
    pub(super) fn option(&self) -> String {
        let access = if self.is_read_only { "ro" } else { "rw" };
        let label = if self.is_own { ",z" } else { "" };
        format!("{}:{}:{access}{label}", self.source.display(), self.target)
    }
}

/// The files from which the volumes of one attempt come.
pub(super) struct VolumeSources<'a> {
    /// The host paths that volumes may mount (`--worker-volume`).
    pub(super) allowed: &'a [String],
    pub(super) secrets: &'a [SecretFile],
    /// The attempt's `CORELANE_OUTPUT` file, in whose private directory the files of Secret volumes
    /// are also written.
    pub(super) outputs_file: &'a OutputsFile,
    pub(super) workspace: Option<&'a Workspace>,
}

impl VolumeSources<'_> {
    /// Prepares the volume with this index in `command.volumes`.
    pub(super) fn mount(&self, index: usize, volume: &Volume) -> Result<Mount, VolumeError> {
        let target = volume.mount_path.clone();
        let failed = |source| VolumeError::Io { volume: target.clone(), source };
        let write_secrets = || {
            let files = self.secrets.iter().filter(|file| file.volume == index);
            self.outputs_file.write_secrets(index, files).map_err(failed)
        };
        let (source, is_read_only) = match &volume.source {
            VolumeSource::HostPath(path) => (resolve(path, self.allowed)?, volume.is_read_only),
            VolumeSource::Secret(_) => (write_secrets()?, true),
            VolumeSource::SecretKey(source) => (write_secrets()?.join(&source.key), true),
            VolumeSource::Workspace(name) => {
                let workspace =
                    self.workspace.ok_or_else(|| VolumeError::NoWorkspace(target.clone()))?;
                (workspace.subdirectory(name).map_err(failed)?, volume.is_read_only)
            }
        };
        Ok(Mount { source, target, is_read_only, is_own: volume.host_path().is_none() })
    }
}

/// Resolves all symlinks in a volume's host path, and checks the result against the `allowed`
/// paths.
fn resolve(path: &str, allowed: &[String]) -> Result<PathBuf, VolumeError> {
    let resolved = std::fs::canonicalize(path)
        .map_err(|source| VolumeError::Io { volume: path.into(), source })?;
    let allowed: Vec<_> = allowed.iter().filter_map(|it| std::fs::canonicalize(it).ok()).collect();
    // The engine would read the rest after a colon as another path.
    let is_plain = resolved.to_str().is_some_and(|text| !text.contains(':'));
    let is_allowed = is_plain && is_allowed_path(&resolved, &allowed);
    is_allowed.then_some(resolved).ok_or_else(|| VolumeError::NotAllowed(path.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_cannot_lead_out_of_the_allowed_paths() {
        let root =
            std::env::temp_dir().join(format!("corelane-volumes-{}", crate::runtime::random()));
        std::fs::create_dir_all(root.join("allowed/inner")).unwrap();
        std::os::unix::fs::symlink(&root, root.join("allowed/out")).unwrap();
        let path = |name: &str| root.join(name).display().to_string();
        let is_mounted = |name| resolve(&path(name), &[path("allowed")]).is_ok();
        let outcomes =
            ["allowed", "allowed/inner", "allowed/out", "allowed/none", ""].map(is_mounted);
        std::fs::remove_dir_all(&root).unwrap();
        assert_eq!(outcomes, [true, true, false, false, false]);
    }
}
