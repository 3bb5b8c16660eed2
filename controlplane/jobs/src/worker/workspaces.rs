//! The directories that the steps of graph runs share on this worker.
//!
//! ```text
//! ROOT/RUN/files    ROOT is only traversable, RUN is open to the users of the steps, and
//!                   `files` is writable for all, since a container may run as any user
//! ROOT/RUN/volume-NAME   a volume with `workspacePath`. No container mounts its parent, so none can
//!                        replace it with a link.
//! ```

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, getxattr, setxattr};
use rustix::process::getuid;

use super::disk::Disk;
use crate::scheduler::WorkspaceUse;
use crate::state::RunId;

/// The environment variable with the path of the workspace.
pub(super) const VARIABLE: &str = "CORELANE_WORKSPACE";
/// The parent directory of workspaces if the worker runs as root. Its data directory cannot be
/// used, since jobs that run as other users cannot enter it.
const SHARED_PARENT: &str = "/var/tmp";
/// The name prefix of a workspace that is being deleted.
const TRASH_PREFIX: &str = "removed-";

#[derive(Debug, thiserror::Error)]
pub(super) enum WorkspaceError {
    #[error("the workspace is lost: its directory on this worker has been removed")]
    Lost,
    #[error("the workspace in {}: {source}", root.display())]
    Io { root: PathBuf, source: io::Error },
}

/// Fails if another user has put a directory or symlink in place of the workspaces' root directory.
fn check_owner(root: &Path) -> io::Result<()> {
    let root = fs::symlink_metadata(root)?;
    let is_own = root.is_dir() && root.uid() == getuid().as_raw();
    is_own.then_some(()).ok_or_else(|| io::Error::other("it belongs to another user"))
}

/// The workspace directories on one worker, each shared by the steps of one dependency graph run.
#[derive(Default)]
pub(crate) struct Workspaces {
    root: PathBuf,
}

/// The workspace directory that the steps of one dependency graph run share.
pub(super) struct Workspace {
    directory: PathBuf,
}

impl Workspaces {
    /// The workspaces of the worker with this output directory and identity. Creates nothing.
    pub(crate) fn new(output: &Path, identity: &str) -> Self {
        let is_shared = getuid().is_root()
            && rustix::fs::access(SHARED_PARENT, rustix::fs::Access::WRITE_OK).is_ok();
        let root = match is_shared {
            true => Path::new(SHARED_PARENT).join(format!("corelane-workspaces-{identity}")),
            false => output.with_file_name("workspaces"),
        };
        Self { root: std::path::absolute(&root).unwrap_or(root) }
    }

    /// Returns the workspace directory of a dependency graph run, creating it for the first step.
    pub(super) fn open(&self, wanted: WorkspaceUse) -> Result<Workspace, WorkspaceError> {
        let workspace = Workspace { directory: self.root.join(wanted.run.0.to_string()) };
        if wanted.must_exist && !workspace.path().is_dir() {
            return Err(WorkspaceError::Lost);
        }
        let create = || {
            create_directory(&self.root, 0o711)?;
            check_owner(&self.root)?;
            create_directory(&workspace.directory, 0o700)?;
            create_directory(&workspace.path(), 0o777)
        };
        create().map_err(|source| WorkspaceError::Io { root: self.root.clone(), source })?;
        Ok(workspace)
    }

    fn names(&self) -> impl Iterator<Item = String> {
        let entries = check_owner(&self.root).and_then(|()| fs::read_dir(&self.root));
        entries.into_iter().flatten().flatten().filter_map(|it| it.file_name().into_string().ok())
    }

    /// The graph runs that have a workspace directory on this worker.
    pub(super) fn list(&self) -> Vec<RunId> {
        self.names().filter_map(|name| name.parse().ok().map(RunId)).collect()
    }

    /// Deletes a workspace in the background. A repeated run can create a new one at once.
    pub(super) fn remove(&self, run: RunId, disk: &Disk) {
        let (root, runtime) = (self.root.clone(), tokio::runtime::Handle::current());
        disk.submit(move || {
            let trash = root.join(format!("{TRASH_PREFIX}{:x}", net::runtime::random()));
            let renamed =
                check_owner(&root).and_then(|()| fs::rename(root.join(run.0.to_string()), &trash));
            if renamed.is_ok() {
                runtime.spawn_blocking(move || delete(&trash));
            }
        });
    }

    /// Finishes deleting the workspace directories that an earlier worker process had started to
    /// delete.
    pub(super) fn empty_trash(&self) {
        let trash = self.names().filter(|name| name.starts_with(TRASH_PREFIX));
        trash.for_each(|name| delete(&self.root.join(name)));
    }

    /// Deletes all workspaces of a worker that will not return.
    pub(crate) fn remove_all(&self) {
        if check_owner(&self.root).is_ok() {
            delete(&self.root);
        }
    }
}

impl Drop for Workspaces {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.root); // only if it is empty
    }
}

impl Workspace {
    /// The path for `CORELANE_WORKSPACE`.
    pub(super) fn path(&self) -> PathBuf {
        self.directory.join("files")
    }

    /// Lets a command that runs as another user enter the workspace. On a filesystem without
    /// ACLs, the user of an earlier step loses access.
    pub(super) fn give_to(&self, user: u32) -> io::Result<()> {
        allow_traversal(&self.directory, user).or_else(|_| chown(&self.directory, Some(user), None))
    }

    /// The path of a volume's subdirectory.
    pub(super) fn volume_path(&self, name: &str) -> PathBuf {
        self.directory.join(format!("volume-{name}"))
    }

    /// Creates a volume's subdirectory in the workspace. Fails if an earlier step has put a symlink
    /// there.
    pub(super) fn subdirectory(&self, name: &str) -> io::Result<PathBuf> {
        let path = self.volume_path(name);
        create_directory(&path, 0o777)?;
        let is_directory = fs::symlink_metadata(&path)?.is_dir();
        is_directory.then_some(path).ok_or_else(|| io::ErrorKind::NotADirectory.into())
    }
}

/// Adds `user` to the POSIX ACL of a private directory, with the permission to traverse it.
fn allow_traversal(directory: &Path, user: u32) -> rustix::io::Result<()> {
    // Linux stores a version and sorted entries of a tag, permissions and an ID, little-endian.
    const ATTRIBUTE: &str = "system.posix_acl_access";
    const VERSION: [u8; 4] = 2u32.to_le_bytes();
    const OWNER: [u8; 4] = [0x01, 0, 0o7, 0];
    const USER: [u8; 4] = [0x02, 0, 0o1, 0];
    const GROUP_MASK_OTHERS: [[u8; 4]; 3] = [[0x04, 0, 0, 0], [0x10, 0, 0o1, 0], [0x20, 0, 0, 0]];
    let mut stored = [0; 4_096];
    let length = getxattr(directory, ATTRIBUTE, &mut stored[..]).unwrap_or(0);
    let words = stored[..length].as_chunks::<4>().0;
    let entries = words.get(1..).unwrap_or_default().as_chunks::<2>().0.iter();
    let known = entries.filter(|entry| entry[0] == USER).map(|entry| u32::from_le_bytes(entry[1]));
    let users: BTreeSet<u32> = known.chain([user]).collect();
    let mut acl = vec![VERSION, OWNER, [0xff; 4]];
    acl.extend(users.into_iter().flat_map(|user| [USER, user.to_le_bytes()]));
    acl.extend(GROUP_MASK_OTHERS.into_iter().flat_map(|entry| [entry, [0xff; 4]]));
    setxattr(directory, ATTRIBUTE, acl.as_flattened(), XattrFlags::empty())
}

/// Creates a directory with exactly this mode, unless the path exists.
pub(super) fn create_directory(path: &Path, mode: u32) -> io::Result<()> {
    match DirBuilder::new().mode(mode).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode))),
    }
}

fn delete(path: &Path) {
    if let Err(error) = fs::remove_dir_all(path) {
        tracing::warn!("cannot delete the workspace {}: {error}", path.display());
    }
}
