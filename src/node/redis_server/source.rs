//! Decides which copy of the keys a start uses. It is never older than the one that Redis would use.

/// The state of the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Directory {
    /// There is none, or it has never had a journal.
    Unused,
    /// Only an earlier release has used it, so nothing shows whether Redis has run since.
    EarlierRelease,
    Used,
    /// An archive with an inventory was unpacked over it.
    Unpacked,
    /// An archive of an earlier release was unpacked over it, so its files cannot be told apart.
    Mixed,
}

/// The state of the RDB file, or of the append-only files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileState {
    Missing,
    /// The RDB file is missing, although the last server has written it as it stopped.
    Removed,
    /// The data directory has its keys, or newer ones.
    Own,
    /// Another program has put it there since the last start.
    Foreign,
    /// Its keys were never in the data directory, and nothing shows which are newer.
    Unrelated,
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
    /// The server starts without keys.
    Empty,
    /// No copy can be trusted.
    None,
}

pub(super) fn choose(
    directory: Directory,
    appendonly: bool,
    aof: FileState,
    dump: FileState,
) -> Source {
    let aof = if appendonly { aof } else { FileState::Missing };
    let has_dump = !matches!(dump, FileState::Missing | FileState::Removed);
    match (directory, aof) {
        (Directory::EarlierRelease, _) => Source::Directory,
        // The journal in the archive of a running server can be incomplete, unlike its dump.
        (Directory::Unpacked | Directory::Mixed, _) if has_dump && !appendonly => {
            Source::Files(Format::Dump)
        }
        (Directory::Mixed, _) => Source::None,
        (_, FileState::Unrelated) => Source::Ambiguous(Format::AppendOnly),
        (_, FileState::Foreign) => Source::Files(Format::AppendOnly),
        (Directory::Unpacked, _) => Source::Archive,
        (Directory::Unused, _) if has_dump => Source::Files(Format::Dump),
        (Directory::Used, FileState::Own) if dump == FileState::Foreign => {
            Source::Ambiguous(Format::Dump)
        }
        (Directory::Used, _) if dump == FileState::Foreign => Source::Files(Format::Dump),
        (Directory::Used, _) if dump == FileState::Removed && !appendonly => Source::Empty,
        (Directory::Unused | Directory::Used, _) => Source::Directory,
    }
}

#[cfg(test)]
mod tests {
    use super::Directory::{EarlierRelease, Mixed, Unpacked, Unused, Used};
    use super::FileState::{Foreign, Missing, Own, Removed, Unrelated};
    use super::Format::{AppendOnly, Dump};
    use super::*;

    #[test]
    fn each_situation_has_its_source() {
        for (situation, (directory, appendonly, aof, dump), source) in [
            ("a restart", (Used, true, Own, Own), Source::Directory),
            ("deleted files", (Used, true, Missing, Missing), Source::Directory),
            ("a deleted dump", (Used, false, Missing, Removed), Source::Empty),
            ("the same with appendonly", (Used, true, Missing, Removed), Source::Directory),
            ("the same after a crash", (Used, false, Missing, Missing), Source::Directory),
            ("the first start", (Unused, true, Foreign, Foreign), Source::Files(AppendOnly)),
            ("the same without appendonly", (Unused, false, Foreign, Foreign), Source::Files(Dump)),
            ("a deleted directory", (Unused, true, Own, Own), Source::Files(Dump)),
            ("Redis has run", (Used, true, Foreign, Own), Source::Files(AppendOnly)),
            ("a restored dump", (Used, false, Own, Foreign), Source::Files(Dump)),
            ("the same, without other files", (Used, true, Missing, Foreign), Source::Files(Dump)),
            ("the same, beside a guard", (Used, true, Own, Foreign), Source::Ambiguous(Dump)),
            ("appendonly is new", (Used, true, Unrelated, Own), Source::Ambiguous(AppendOnly)),
            ("an archive", (Unpacked, false, Missing, Own), Source::Files(Dump)),
            ("an archive with a journal", (Unpacked, true, Own, Foreign), Source::Archive),
            ("an old archive", (Mixed, false, Foreign, Own), Source::Files(Dump)),
            ("an old archive with a journal", (Mixed, true, Foreign, Own), Source::None),
            ("an upgrade", (EarlierRelease, true, Foreign, Foreign), Source::Directory),
        ] {
            assert_eq!(choose(directory, appendonly, aof, dump), source, "{situation}");
        }
    }
}
