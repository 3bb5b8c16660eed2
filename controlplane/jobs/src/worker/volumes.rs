//! Turns the volumes of a command into mounts, and rejects paths that this worker does not allow.
//!
//! The engine resolves a host path again when it mounts it. By then another process may have put a
//! link in its place, so [`verify_mounts`] looks at the result before the container's command starts.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use documents::schedule::pipeline::is_allowed_path;
use documents::schedule::{Volume, VolumeSource};
use rustix::fs::{
    AtFlags, Mode, OFlags, ResolveFlags, Statx, StatxAttributes, StatxFlags, openat2, statx,
};

use super::step_outputs::OutputsFile;
use super::workspaces::Workspace;
use crate::secrets::SecretFile;

/// Why a volume cannot be mounted.
#[derive(Debug, thiserror::Error)]
pub(super) enum VolumeError {
    #[error("the volume {0} is outside the paths that this worker allows (--worker-volume)")]
    NotAllowed(String),
    #[error(
        "the volume at {0} has workspacePath, but the first job of its graph lacks `workspace: true`"
    )]
    NoWorkspace(String),
    #[error("the volume {0} was replaced while the engine mounted it")]
    Replaced(String),
    #[error(
        "the mount of {volume} cannot be verified: {source}; allow only this path instead of a \
         directory above it (--worker-volume)"
    )]
    Unverifiable { volume: String, source: io::Error },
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
    /// Whether the source lies inside an allowed directory, in which a job could replace it.
    pub(super) is_replaceable: bool,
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
            VolumeSource::HostPath(path) => (resolve(path, self.allowed)?.0, volume.is_read_only),
            VolumeSource::Secret(_) => (write_secrets()?, true),
            VolumeSource::SecretKey(source) => (write_secrets()?.join(&source.key), true),
            VolumeSource::Workspace(name) => {
                let workspace =
                    self.workspace.ok_or_else(|| VolumeError::NoWorkspace(target.clone()))?;
                (workspace.volume_path(name), volume.is_read_only)
            }
        };
        let is_own = volume.host_path().is_none();
        let is_replaceable =
            !is_own && source.parent().is_some_and(|parent| is_allowed(parent, self.allowed));
        Ok(Mount { source, target, is_read_only, is_own, is_replaceable })
    }
}

/// Creates the directories of the volumes with `workspacePath`.
pub(super) fn create_workspace_volumes(
    workspace: &Workspace,
    volumes: &[Volume],
) -> Result<(), VolumeError> {
    for volume in volumes {
        if let VolumeSource::Workspace(name) = &volume.source {
            let failed = |source| VolumeError::Io { volume: volume.mount_path.clone(), source };
            workspace.subdirectory(name).map_err(failed)?;
        }
    }
    Ok(())
}

/// Checks that each replaceable volume of a created container is the file or directory at its
/// allowed host path. `pid_file` has the ID of the container's first process.
pub(super) fn verify_mounts(
    pid_file: &Path,
    mounts: &[Mount],
    allowed: &[String],
) -> Result<(), VolumeError> {
    // A target inside another volume may be a link, which must not lead to another volume's mount.
    let mut mount_ids = HashSet::new();
    for mount in mounts.iter().filter(|mount| mount.is_replaceable) {
        let volume = mount.source.display().to_string();
        let (path, source) = resolve(&volume, allowed)?;
        match find_mount(&source, pid_file, &mount.target) {
            Ok(Some(id)) if path == mount.source && mount_ids.insert(id) => {}
            Ok(_) => return Err(VolumeError::Replaced(volume)),
            Err(source) => return Err(VolumeError::Unverifiable { volume, source }),
        }
    }
    Ok(())
}

/// The ID of the mount at `target` in the container of the process in `pid_file`, if `source` is
/// the root of that mount.
fn find_mount(source: &OwnedFd, pid_file: &Path, target: &str) -> io::Result<Option<u64>> {
    let root = File::open(format!("/proc/{}/root", fs::read_to_string(pid_file)?.trim()))?;
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let target = openat2(&root, target, flags, Mode::empty(), ResolveFlags::IN_ROOT)?;
    let fields = StatxFlags::INO | StatxFlags::MNT_ID;
    let stat = |file: &OwnedFd| statx(file, "", AtFlags::EMPTY_PATH, fields);
    let identity = |file: &Statx| (file.stx_dev_major, file.stx_dev_minor, file.stx_ino);
    let (source, target) = (stat(source)?, stat(&target)?);
    if !target.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT) {
        return Err(io::Error::other("that needs Linux 5.8"));
    }
    let is_root = target.stx_attributes.contains(StatxAttributes::MOUNT_ROOT);
    Ok((is_root && identity(&source) == identity(&target)).then_some(target.stx_mnt_id))
}

/// Opens a volume's host path, and checks the real path of the opened file against the `allowed`
/// paths. Returns both.
fn resolve(path: &str, allowed: &[String]) -> Result<(PathBuf, OwnedFd), VolumeError> {
    let failed = |source| VolumeError::Io { volume: path.into(), source };
    let file = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    let file = file.map_err(|error| failed(error.into()))?;
    let resolved = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).map_err(failed)?;
    // The engine would read the rest after a colon as another path.
    let is_plain = resolved.to_str().is_some_and(|text| !text.contains(':'));
    match is_plain && is_allowed(&resolved, allowed) {
        true => Ok((resolved, file)),
        false => Err(VolumeError::NotAllowed(path.into())),
    }
}

/// Whether a path without links is at or below one of the `allowed` paths, which may have links.
fn is_allowed(resolved: &Path, allowed: &[String]) -> bool {
    let allowed: Vec<_> = allowed.iter().filter_map(|it| fs::canonicalize(it).ok()).collect();
    is_allowed_path(resolved, &allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_cannot_lead_out_of_the_allowed_paths() {
        let root =
            std::env::temp_dir().join(format!("corelane-volumes-{}", net::runtime::random()));
        fs::create_dir_all(root.join("allowed/inner")).unwrap();
        std::os::unix::fs::symlink(&root, root.join("allowed/out")).unwrap();
        let path = |name: &str| root.join(name).display().to_string();
        let is_accepted = |name| resolve(&path(name), &[path("allowed")]).is_ok();
        let outcomes =
            ["allowed", "allowed/inner", "allowed/out", "allowed/none", ""].map(is_accepted);
        fs::remove_dir_all(&root).unwrap();
        assert_eq!(outcomes, [true, true, false, false, false]);
    }
}
