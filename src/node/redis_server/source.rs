//! Decides which copy of the keys a start uses. It is never older than the one that Redis would use.

/// The state of the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Directory {
    /// There is none, or it has never had a journal.
    Unused,
    /// Only an earlier release has used it, so nothing tells whether Redis has run since.
    EarlierRelease,
    Used,
    /// An archive of it was unpacked over it.
    Unpacked,
}

/// The state of the RDB file, or of the append-only files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileState {
    Missing,
    /// The data directory has its keys, or newer ones.
    Own,
    /// Another program has put it there since the last start.
    Foreign,
    /// It was there at the last start, and was not read.
    Unread,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    Dump,
    AppendOnly,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// The data directory as it is.
    Directory,
    /// The data directory, without the files that the unpacked archive did not have.
    Archive,
    /// These files replace the keys of the data directory.
    Files(Format),
    /// These files and the data directory differ, and either could be meant.
    Ambiguous(Format),
}

pub(super) fn choose(
    directory: Directory,
    appendonly: bool,
    aof: FileState,
    dump: FileState,
) -> Source {
    let reads_aof = appendonly && matches!(aof, FileState::Foreign | FileState::Unread);
    let has_dump = dump != FileState::Missing;
    match directory {
        Directory::EarlierRelease => Source::Directory,
        Directory::Used if reads_aof && aof == FileState::Unread => {
            Source::Ambiguous(Format::AppendOnly)
        }
        _ if reads_aof => Source::Files(Format::AppendOnly),
        Directory::Unused if has_dump => Source::Files(Format::Dump),
        // The journal in the archive of a running server can be incomplete, unlike its dump.
        Directory::Unpacked if has_dump && !appendonly => Source::Files(Format::Dump),
        Directory::Unpacked => Source::Archive,
        Directory::Used if dump == FileState::Foreign => match (appendonly, aof) {
            (true, FileState::Own) => Source::Ambiguous(Format::Dump),
            _ => Source::Files(Format::Dump),
        },
        Directory::Unused | Directory::Used => Source::Directory,
    }
}

#[cfg(test)]
mod tests {
    use super::Directory::{EarlierRelease, Unpacked, Unused, Used};
    use super::FileState::{Foreign, Missing, Own, Unread};
    use super::Format::{AppendOnly, Dump};
    use super::*;

    #[test]
    fn each_situation_has_its_source() {
        for (situation, (directory, appendonly, aof, dump), source) in [
            ("a restart", (Used, true, Own, Own), Source::Directory),
            ("deleted files", (Used, true, Missing, Missing), Source::Directory),
            ("the first start", (Unused, true, Foreign, Foreign), Source::Files(AppendOnly)),
            ("the same without appendonly", (Unused, false, Foreign, Foreign), Source::Files(Dump)),
            ("a deleted directory", (Unused, true, Own, Own), Source::Files(Dump)),
            ("Redis has run", (Used, true, Foreign, Own), Source::Files(AppendOnly)),
            ("a restored dump", (Used, false, Own, Foreign), Source::Files(Dump)),
            ("the same, without other files", (Used, true, Missing, Foreign), Source::Files(Dump)),
            ("the same, beside a guard", (Used, true, Own, Foreign), Source::Ambiguous(Dump)),
            ("appendonly is turned on", (Used, true, Unread, Own), Source::Ambiguous(AppendOnly)),
            ("an archive", (Unpacked, false, Missing, Own), Source::Files(Dump)),
            ("an archive with a journal", (Unpacked, true, Own, Foreign), Source::Archive),
            ("an upgrade", (EarlierRelease, true, Foreign, Foreign), Source::Directory),
        ] {
            assert_eq!(choose(directory, appendonly, aof, dump), source, "{situation}");
        }
    }
}
