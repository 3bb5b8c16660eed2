//! Opens a path below a directory, so that no `..`, symbolic link or race leads out of it.
//!
//! The kernel does this in `openat2`. Linux before 5.6 lacks that call, and systemd's
//! `RestrictSUIDSGID` and older container profiles forbid it. There the path is walked with the
//! same results: the kernel gets one name at a time, never `..`, and follows no link.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{FileType, Mode, OFlags, ResolveFlags, fstat, openat, openat2, readlinkat};
use rustix::io::Errno;

/// Maximum attempts to resolve a path, which can fail while other processes rename directories.
const MAX_ATTEMPTS: usize = 8;
/// The kernel's limit of symbolic links in one path (`MAXSYMLINKS`).
pub(super) const MAX_LINKS: usize = 40;
const DIRECTORY_FLAGS: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Opens the relative `path` below `root`. Fails with `EXDEV` if the path or a link in it is
/// absolute or leaves the root, even if it leads back.
pub(super) fn open(root: BorrowedFd<'_>, path: &[u8], flags: OFlags) -> Result<OwnedFd, Errno> {
    let attempt = || match open_in_kernel(root, path, flags) {
        Err(Errno::NOSYS | Errno::PERM) => walk(root, path, flags),
        result => result,
    };
    let mut attempts = std::iter::repeat_with(attempt).take(MAX_ATTEMPTS);
    let opened = attempts.find(|result| !matches!(result, Err(Errno::AGAIN)));

    opened.unwrap_or(Err(Errno::AGAIN)).and_then(host_info::descriptors::outside_reserve)
}

fn open_in_kernel(root: BorrowedFd<'_>, path: &[u8], flags: OFlags) -> Result<OwnedFd, Errno> {
    openat2(root, path, flags, Mode::empty(), ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS)
}

fn walk(root: BorrowedFd<'_>, path: &[u8], flags: OFlags) -> Result<OwnedFd, Errno> {
    if path.contains(&0) {
        return Err(Errno::INVAL);
    }
    if path.len() >= libc::PATH_MAX as usize {
        return Err(Errno::NAMETOOLONG);
    }
    // `..` returns to the previous descriptor, since a moved directory may have a parent outside.
    let mut entered: Vec<OwnedFd> = Vec::new();
    let (mut remaining, mut links) = (Vec::new(), 0);
    push_names(&mut remaining, path)?;
    while let Some(name) = remaining.pop() {
        let dir = entered.last().map_or(root, AsFd::as_fd);
        let is_last = remaining.is_empty();
        if name == b"." || name == b".." {
            openat(dir, c".", DIRECTORY_FLAGS, Mode::empty())?; // both need search permission
            if name == b".." {
                entered.pop().ok_or(Errno::XDEV)?;
            }
            continue;
        }
        let flags = if is_last { flags } else { DIRECTORY_FLAGS };
        match open_unless_link(dir, &name, flags) {
            Ok(file) if is_last => return Ok(file),
            Ok(dir) => entered.push(dir),
            Err(errno @ (Errno::LOOP | Errno::NOTDIR)) => {
                let target = match readlinkat(dir, &name[..], Vec::new()) {
                    // The link has just been replaced.
                    Err(Errno::INVAL) if errno == Errno::LOOP => return Err(Errno::AGAIN),
                    Err(Errno::INVAL) => return Err(errno),
                    target => target?,
                };
                links += 1;
                if links > MAX_LINKS {
                    return Err(Errno::LOOP);
                }
                push_names(&mut remaining, target.as_bytes())?;
            }
            Err(errno) => return Err(errno),
        }
    }
    openat(entered.last().map_or(root, AsFd::as_fd), c".", flags, Mode::empty())
}

/// Opens one name. A symbolic link gives `ELOOP` or `ENOTDIR`.
fn open_unless_link(dir: BorrowedFd<'_>, name: &[u8], flags: OFlags) -> Result<OwnedFd, Errno> {
    let file = openat(dir, name, flags | OFlags::NOFOLLOW, Mode::empty())?;

    // `O_PATH` alone opens the link itself.
    let may_be_link = flags.contains(OFlags::PATH) && !flags.contains(OFlags::DIRECTORY);
    if may_be_link && FileType::from_raw_mode(fstat(&file)?.st_mode) == FileType::Symlink {
        return Err(Errno::LOOP);
    }
    Ok(file)
}

/// Pushes the components of `path` on a stack, so that the first one is on top.
fn push_names(stack: &mut Vec<Vec<u8>>, path: &[u8]) -> Result<(), Errno> {
    match path {
        [] => return Err(Errno::NOENT),
        [b'/', ..] => return Err(Errno::XDEV),
        [.., b'/'] => stack.push(b".".into()), // only a directory may end in a slash
        _ => {}
    }
    stack.extend(path.rsplit(|byte| *byte == b'/').filter(|it| !it.is_empty()).map(Vec::from));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::symlink;
    use std::path::PathBuf;

    use super::*;

    const LINKS: [(&str, &str); 11] = [
        ("to-file", "dir/file"),
        ("to-dir", "dir/"),
        ("to-file-slash", "file/"),
        ("dir/up", ".."),
        ("dir/sibling", "../file"),
        ("out", "../secret"),
        ("out-and-back", "../root/file"),
        ("absolute", "/"),
        ("loop", "loop"),
        ("dangling", "missing"),
        ("self", "."),
    ];

    /// A directory with the file `secret`, beside a `root` with files and [`LINKS`].
    struct Tree(PathBuf, File);

    impl Tree {
        fn new(name: &str) -> Self {
            let top = std::env::temp_dir().join(format!("beneath-{name}-{}", std::process::id()));
            fs::create_dir_all(top.join("root/dir")).unwrap();
            for file in ["secret", "root/file", "root/dir/file"] {
                fs::write(top.join(file), file).unwrap();
            }
            for (link, target) in LINKS {
                symlink(target, top.join("root").join(link)).unwrap();
            }
            let root = File::open(top.join("root")).unwrap();
            Self(top, root)
        }
    }

    impl Drop for Tree {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    #[test]
    fn the_walk_stays_below_the_root() {
        let tree = Tree::new("stays");
        let read = |path: &str| {
            let file = walk(tree.1.as_fd(), path.as_bytes(), OFlags::RDONLY)?;
            Ok(std::io::read_to_string(File::from(file)).unwrap())
        };
        assert_eq!(read("to-dir/up/to-file"), Ok("root/dir/file".into()));
        assert_eq!(read("dir/sibling"), Ok("root/file".into()));
        assert_eq!(read(&("self/".repeat(MAX_LINKS) + "file")), Ok("root/file".into()));
        assert_eq!(read(&("self/".repeat(MAX_LINKS + 1) + "file")), Err(Errno::LOOP));
        for path in ["../secret", "out", "out-and-back", "dir/up/../secret", "absolute", "/"] {
            assert_eq!(read(path), Err(Errno::XDEV), "{path}");
        }
    }

    #[test]
    fn the_walk_gives_the_results_of_openat2() {
        let tree = Tree::new("same");
        let links = LINKS.map(|(link, _)| link.trim_start_matches("dir/"));
        let names = [&links[..], &["", ".", "..", "dir", "file", "missing", "a\0"]].concat();
        let mut paths: Vec<String> = names.iter().map(|name| (*name).into()).collect();
        for (first, second) in names.iter().flat_map(|a| names.iter().map(move |b| (a, b))) {
            paths.push(format!("{first}/{second}"));
            paths.extend(names.iter().map(|third| format!("{first}/{second}/{third}")));
        }
        paths.extend([2_045, 2_046].map(|count| "./".repeat(count) + "file"));
        paths.push("n".repeat(256));
        let inode = |file: OwnedFd| rustix::fs::fstat(file).unwrap().st_ino;
        for path in paths {
            let (root, bytes) = (tree.1.as_fd(), path.as_bytes());
            for flags in [OFlags::RDONLY, OFlags::PATH] {
                // A rename or a mount anywhere in the system can give EAGAIN.
                let mut expected = std::iter::repeat_with(|| open_in_kernel(root, bytes, flags));
                let expected = expected.find(|it| !matches!(it, Err(Errno::AGAIN))).unwrap();
                assert_eq!(walk(root, bytes, flags).map(inode), expected.map(inode), "{path}");
            }
        }
    }
}
