//! The paths that a backend or a file may get in place of the one that a request was matched with.
//!
//! They are collected through all rules of the request, since only its delivery tells the destination,
//! and since its scripts must have run before a dry run can replay their commands.

use std::convert::Infallible;
use std::ops::Range;

use crate::ActiveConfig;
use crate::filter::{RequestEdits, RuleKey};
use crate::path_readings::Spelling;
use crate::policy::judged_paths::decode_unreserved;
use crate::reroute::Trail;
use crate::views::RequestTarget;

/// A name that stands for any other one, since no filter has a reason to single it out.
const OTHER_NAME: &[u8] = b"zqxj";
/// A path that stands for any other one, at a depth that few patterns name.
const OTHER_PATH: &[u8] = b"/zqxj/zqxj/zqxj/zqxj/zqxj";

/// Why a backend or a file may get a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PathKind {
    /// A backend may resolve the client's spelling to the path.
    Reading,
    /// A filter has built the path, or has chosen the file that the path names.
    Built,
    /// A FastCGI application routes the request by the path.
    Application,
}

/// A filter, by its rule and its position among the filters of that rule and of its backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FilterId {
    pub(crate) rule: RuleKey,
    pub(crate) position: usize,
}

/// The other paths of one request. Its buffers are reused.
#[derive(Debug, Default)]
pub(crate) struct OtherPaths {
    text: Vec<u8>,
    entries: Vec<Entry>,
    /// The number of entries whose dry runs have passed.
    passed: usize,
    /// The filters that have changed the request's path.
    builders: Vec<FilterId>,
    /// The path after the latest change in the current rule, in `text`.
    latest: Option<Range<usize>>,
    /// How much of the lists comes from earlier rules.
    inherited: Lengths,
    has_readings_of_rule: bool,
    /// A scratch buffer.
    alias: Vec<u8>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Lengths {
    text: usize,
    entries: usize,
    builders: usize,
}

/// A [`Candidate`], with its texts as ranges.
#[derive(Clone, Debug)]
struct Entry {
    kind: PathKind,
    path: Range<usize>,
    baselines: Range<usize>,
    spelling: Spelling,
    builder: Option<FilterId>,
    is_stripped: bool,
    is_rewritten: bool,
    is_for_own_scripts: bool,
    is_sibling: bool,
    queries: Option<Queries<Range<usize>>>,
    /// Whether the path comes from the one that was sent, without any filter.
    is_of_sent_path: bool,
}

/// The query of a rewritten request, whose refusal counts unless its fixed text is refused, too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Queries<T> {
    pub(super) built: T,
    pub(super) fixed: T,
}

/// A path that needs a dry run.
pub(super) struct Candidate<'a> {
    pub(super) kind: PathKind,
    pub(super) path: &'a [u8],
    pub(super) spelling: Spelling,
    /// The baselines, each on a line.
    baselines: &'a [u8],
    /// The filter that has built this path.
    pub(super) builder: Option<FilterId>,
    /// Whether that filter has only removed a prefix, so that the client has chosen the whole path.
    pub(super) is_stripped: bool,
    /// All filters that have changed the request's path. Empty for a reading.
    pub(super) builders: &'a [FilterId],
    /// Whether the path is more than the client's with the name of an index file or a sibling.
    pub(super) is_rewritten: bool,
    /// Whether only the scripts of the request's rule are asked, whichever rule matches the path.
    pub(super) is_for_own_scripts: bool,
    /// Whether the path is that of a precompressed sibling, whose original can take its place.
    pub(super) is_sibling: bool,
    /// Set if the dry run is about the query. It then asks no script, and the path is its own baseline.
    pub(super) queries: Option<Queries<&'a [u8]>>,
}

impl<'a> Candidate<'a> {
    /// The path by which the request's rule was matched.
    pub(super) fn sent(&self) -> &'a [u8] {
        self.baselines().next().unwrap_or_default()
    }

    /// Whether `baseline` is the one that stands for any path in place of a reading.
    pub(super) fn is_other_path(&self, baseline: &[u8]) -> bool {
        self.kind == PathKind::Reading && baseline == OTHER_PATH
    }

    /// The paths whose refusal by the same filter exempts the request. The first is the path by which
    /// its rule was matched.
    pub(super) fn baselines(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.baselines.split(|byte| *byte == b'\n').filter(|path| !path.is_empty())
    }
}

impl Entry {
    fn new(kind: PathKind, baselines: Range<usize>) -> Self {
        Self {
            kind,
            path: 0..0,
            baselines,
            spelling: Spelling::OfRequest,
            builder: None,
            is_stripped: false,
            is_rewritten: true,
            is_for_own_scripts: false,
            is_sibling: false,
            queries: None,
            is_of_sent_path: kind == PathKind::Reading,
        }
    }
}

impl OtherPaths {
    /// Adds the readings of the path by which the current rule was matched, once. `preserved` is its
    /// received spelling, if the backend gets that.
    pub(crate) fn add_readings(
        &mut self,
        served: &ActiveConfig,
        path: &[u8],
        preserved: Option<&[u8]>,
    ) {
        if std::mem::replace(&mut self.has_readings_of_rule, true) {
            return;
        }

        let entry = Entry::new(PathKind::Reading, self.push_baselines(path, OTHER_PATH));
        self.push_readings(served, &entry, path);

        if let Some(spelling) = preserved.map(decode_unreserved) {
            let mut segments = spelling.split(|byte| *byte == b'/');
            if segments.any(|segment| matches!(segment, b"." | b"..")) {
                self.push(&entry, &spelling);
            }
            self.push_readings(served, &entry, &spelling);
        }
    }

    /// Adds the path and the query in `edits`, as far as the filter `builder` has changed them. `sent`
    /// has the path with which the request has reached its rule, and the query if that is the client's.
    pub(crate) fn add_rewrite(
        &mut self,
        served: &ActiveConfig,
        sent: RequestTarget<'_>,
        edits: &mut RequestEdits,
        builder: FilterId,
    ) {
        let RequestTarget { path, query } = RequestTarget::parse(&edits.target);

        // The dry run of a built path has the client's query, and a fixed path has no dry run.
        if let Some(query) = query.filter(|it| !it.is_empty() && *it != edits.fixed_query)
            && (edits.is_literal_path || Some(query) != sent.query)
        {
            let built = self.push_text(query);
            let fixed = self.push_text(&edits.fixed_query);
            let entry = Entry {
                builder: Some(builder),
                queries: Some(Queries { built, fixed }),
                ..Entry::new(PathKind::Built, 0..0)
            };
            self.push_with_readings(served, &entry, path);
        }

        let sent = sent.path;
        if !path.is_empty() && path != self.latest_path(sent) {
            if !edits.is_literal_path && path != sent {
                let is_stripped = self.latest_path(sent).ends_with(path);
                let baselines = self.push_baselines(sent, &neutral_path(&edits.fixed_path, path));
                let entry = Entry {
                    builder: Some(builder),
                    is_stripped,
                    ..Entry::new(PathKind::Built, baselines)
                };
                self.push_with_readings(served, &entry, path);
            }

            self.builders.push(builder);
            self.latest = Some(self.push_text(path));
        }
        edits.fixed_path.clear();
    }

    /// Adds the own `path` of the file that a filter has chosen: an index file, the original of a
    /// compressed sibling, or a script.
    pub(crate) fn add_file(
        &mut self,
        served: &ActiveConfig,
        sent: &[u8],
        edits: &RequestEdits,
        path: &[u8],
    ) {
        if edits.is_literal_path {
            return;
        }

        let (directory, name) = split_name(path);
        let is_index = self.latest_path(sent).ends_with(b"/");
        let neutral = if is_index {
            neutral_path(&[b"/", name].concat(), path)
        } else {
            [directory, OTHER_NAME].concat()
        };

        let baselines = self.push_baselines(sent, &neutral);
        let is_rewritten = !edits.target.is_empty();
        let entry = Entry { is_rewritten, ..Entry::new(PathKind::Built, baselines) };
        self.push_with_readings(served, &entry, path);
    }

    /// Adds the `path` of the precompressed sibling that the request would get.
    pub(crate) fn add_sibling(
        &mut self,
        served: &ActiveConfig,
        sent: &[u8],
        edits: &RequestEdits,
        path: &[u8],
    ) {
        if edits.is_literal_path {
            return;
        }

        let (directory, name) = split_name(path);
        let extensions = &name[name.iter().position(|byte| *byte == b'.').unwrap_or(0)..];

        // The neutral path, such as `/zqxj.js.gz`, is the last of the baselines.
        let start = self.push_baselines(sent, directory).start;
        self.push_text(OTHER_NAME);
        let end = self.push_text(extensions).end;

        let entry = Entry { is_sibling: true, ..Entry::new(PathKind::Built, start..end) };
        self.push_with_readings(served, &entry, path);
    }

    /// Adds the `path` by which a FastCGI application routes the request. `has_scripts` says that the
    /// request's rule has some, which guard the whole application.
    pub(crate) fn add_application_path(
        &mut self,
        served: &ActiveConfig,
        sent: &[u8],
        path: &[u8],
        has_scripts: bool,
    ) {
        let baselines = self.push_baselines(sent, &[b"/", OTHER_NAME].concat());
        let entry = Entry::new(PathKind::Application, baselines);
        self.push_with_readings(served, &entry, path);

        if has_scripts {
            self.push_with_readings(served, &Entry { is_for_own_scripts: true, ..entry }, path);
        }
    }

    /// Keeps the paths that still matter after the step that `trail` has just taken.
    pub(crate) fn leave_rule(&mut self, trail: &Trail) {
        // Readings stay until they have passed, since a front controller gets the client's spelling. A
        // built path stays if the next rule gets it unmatched, and is judged again for that destination.
        let keeps_built_paths = trail.has_unmatched_path() && !trail.is_path_literal();
        let mut unpassed = (0..).map(|position| position >= self.passed);
        self.entries.retain(|entry| {
            let is_pending = unpassed.next() == Some(true);
            match entry.queries {
                _ if entry.is_of_sent_path => is_pending,
                Some(_) => trail.has_unmatched_path(),
                None => keeps_built_paths,
            }
        });
        if !keeps_built_paths {
            self.builders.clear();
        }

        self.latest = None;
        if let Some((path, fixed_text)) = trail.error_path().filter(|_| keeps_built_paths) {
            let entry = Entry::new(PathKind::Built, self.push_text(fixed_text));
            self.push(&entry, path);
        }

        self.inherited = Lengths {
            text: self.text.len(),
            entries: self.entries.len(),
            builders: self.builders.len(),
        };
        self.restart_rule();
    }

    /// Forgets what the current rule has added, since its filters begin again.
    pub(super) fn restart_rule(&mut self) {
        self.text.truncate(self.inherited.text);
        self.entries.truncate(self.inherited.entries);
        self.builders.truncate(self.inherited.builders);

        self.passed = 0;
        self.latest = None;
        self.has_readings_of_rule = false;
    }

    pub(super) fn clear(&mut self) {
        self.inherited = Lengths::default();
        self.restart_rule();
    }

    /// The size of the texts that the buffers can hold.
    pub(super) fn capacity(&self) -> usize {
        self.text.capacity() + self.alias.capacity()
    }

    pub(super) fn has_pending(&self) -> bool {
        self.passed < self.entries.len()
    }

    pub(super) fn first_pending(&self) -> Option<Candidate<'_>> {
        let entry = self.entries.get(self.passed)?;
        let text = |range: &Range<usize>| &self.text[range.clone()];
        let queries = entry.queries.as_ref();

        Some(Candidate {
            kind: entry.kind,
            path: text(&entry.path),
            baselines: text(if queries.is_some() { &entry.path } else { &entry.baselines }),
            spelling: entry.spelling,
            builder: entry.builder,
            is_stripped: entry.is_stripped,
            builders: if entry.is_of_sent_path { &[] } else { &self.builders },
            is_rewritten: entry.is_rewritten,
            is_for_own_scripts: entry.is_for_own_scripts,
            is_sibling: entry.is_sibling,
            queries: queries.map(|it| Queries { built: text(&it.built), fixed: text(&it.fixed) }),
        })
    }

    pub(super) fn pass_first(&mut self) {
        self.passed += 1;
    }

    fn latest_path<'a>(&'a self, sent: &'a [u8]) -> &'a [u8] {
        self.latest.clone().map_or(sent, |range| &self.text[range])
    }

    /// Stores the baselines of a new path: `sent`, the path from which it was built, and a
    /// `neutral` path. The second has its own dry run, and so passes its exemptions on.
    fn push_baselines(&mut self, sent: &[u8], neutral: &[u8]) -> Range<usize> {
        let start = self.push_text(sent).start;

        if let Some(latest) = self.latest.clone() {
            self.text.push(b'\n');
            self.text.extend_from_within(latest);
        }

        self.text.push(b'\n');
        self.text.extend_from_slice(neutral);
        start..self.text.len()
    }

    fn push_with_readings(&mut self, served: &ActiveConfig, entry: &Entry, path: &[u8]) {
        self.push(entry, path);
        self.push_readings(served, entry, path);
    }

    fn push_readings(&mut self, served: &ActiveConfig, entry: &Entry, path: &[u8]) {
        let mut alias = std::mem::take(&mut self.alias);
        let Ok(()) = served.try_readings::<Infallible>(path, &mut alias, |reading, spelling| {
            let kind = match (entry.kind, spelling) {
                (PathKind::Reading, Spelling::WithoutLastSlash) => PathKind::Built,
                (kind, _) => kind,
            };
            self.push(&Entry { kind, spelling, ..entry.clone() }, reading);
            Ok(())
        });
        self.alias = alias;
    }

    /// Adds `entry` with this path, unless it has that already or the path is the request's own.
    fn push(&mut self, entry: &Entry, path: &[u8]) {
        let sent = self.text[entry.baselines.clone()].split(|byte| *byte == b'\n').next();
        let is_known = |other: &Entry| {
            other.baselines == entry.baselines
                && other.kind == entry.kind
                && other.queries == entry.queries
                && other.is_for_own_scripts == entry.is_for_own_scripts
                && self.text[other.path.clone()] == *path
        };

        let is_own_reading = entry.kind == PathKind::Reading && sent == Some(path);
        if !is_own_reading && !self.entries.iter().any(is_known) {
            let path = self.push_text(path);
            self.entries.push(Entry { path, ..entry.clone() });
        }
    }

    fn push_text(&mut self, text: &[u8]) -> Range<usize> {
        let start = self.text.len();
        self.text.extend_from_slice(text);
        start..self.text.len()
    }
}

/// The built `path` with [`OTHER_NAME`] in place of the client's text, such as `/zqxj.html` for the fixed
/// text `/.html`. The fixed text alone could be refused for another reason, here as a dot file.
fn neutral_path(fixed_text: &[u8], path: &[u8]) -> Vec<u8> {
    let is_in_word = |at: usize| fixed_text[at - 1..=at].iter().all(u8::is_ascii_alphanumeric);
    let gaps = (1..fixed_text.len()).filter(|at| !is_in_word(*at));

    let parts = [fixed_text.len()].into_iter().chain(gaps).find_map(|at| {
        let (start, end) = fixed_text.split_at(at);
        Some((start, path.strip_prefix(start)?.strip_suffix(end)?, end))
    });
    let Some((start, client_text, end)) = parts.filter(|_| !fixed_text.is_empty()) else {
        return fixed_text.to_vec();
    };
    if client_text.is_empty() || client_text == b"/" {
        return path.to_vec();
    }

    let mut neutral = start.to_vec();
    if client_text.starts_with(b"/") && !start.ends_with(b"/") {
        neutral.push(b'/');
    }
    neutral.extend_from_slice(OTHER_NAME);
    if client_text.ends_with(b"/") && !end.is_empty() {
        neutral.push(b'/');
    }
    neutral.extend_from_slice(end);
    neutral
}

/// Splits a path after its last slash.
fn split_name(path: &[u8]) -> (&[u8], &[u8]) {
    path.split_at(path.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1))
}
