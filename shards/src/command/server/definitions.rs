//! Users, function libraries and loaded scripts, which all primaries of a sharded cache share.
//!
//! Each primary accepts changes by itself, and the latest version of a name wins. A *stamp* in the
//! catalog records the time and the digest of the last shared version, also of a removal. A
//! definition that differs from its stamp is a local change. The primary stamps it with
//! `CL.DEFINE STAMP`, and then sends it to the others with `CL.DEFINE MERGE`. Both run on all
//! shards under one lock, like ACL SETUSER.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};

use base::room::{self, Need};
use store::journal::{Bytes, put_string, take_string};
use store::{STORED_SCRIPT_PREFIX, Section};

use super::acl::{close_clients, close_denied_subscribers};
use crate::acl::{BACKUP_USER, DEFAULT_USER};
use crate::command::retained_memory::{room_beside_catalog, stored_script_bytes};
use crate::command::{Args, Availability, CommandError, Context, Shard};
use crate::reply::Reply;
use crate::script::{Script, from_hex, hex};
use crate::session::Session;

const STAMP: &[u8] = b"stamp ";

/// Number of cached scripts above which SCRIPT LOAD no longer stores new ones for replication.
const MAX_SCRIPTS: usize = 10_000;
const MAX_SCRIPT_BYTES: usize = 16 << 20;
/// Number of removed scripts that keep their stamps. A script that returns from a primary which
/// missed its removal is harmless, unlike a user or a library.
pub(in crate::command) const MAX_REMOVED_SCRIPTS: usize =
    if cfg!(test) { 8 } else { 2 * MAX_SCRIPTS };
/// Size at which a CL.DEFINE request, which shares ACL users, function libraries and scripts
/// between primaries, is full. The remaining ones go into the next request.
const REQUEST_BYTES: usize = 1 << 20;
/// Maximum size of the libraries and scripts in a `CL.DEFINE MERGE` with ACL users. That request may
/// revoke rights, so even a full primary accepts it.
const CODE_BYTES_BESIDE_USERS: usize = 4 << 10;

/// Identifies an ACL user, function library or script that the primaries share, by its kind and
/// name.
type DefinitionId = (Section, Vec<u8>);

/// The version of each ACL user, function library and script that the primaries share, by kind and
/// name.
pub type DefinitionVersions = BTreeMap<DefinitionId, Stamp>;

/// The version of an ACL user, function library or script that the primaries share: a timestamp and
/// a digest of its content. The latest version wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp {
    /// The version's timestamp in microseconds since the Unix epoch. Always later than that of the
    /// version that it replaces.
    time: u64,
    digest: u64,
}

impl Stamp {
    fn new(time: u64, body: &[u8]) -> Self {
        Self { time, digest: rapidhash::v3::rapidhash_v3(body) }
    }

    fn describes(self, body: &[u8]) -> bool {
        self == Self::new(self.time, body)
    }
}

fn stamp_name(section: Section, name: &[u8]) -> Vec<u8> {
    [STAMP, &[section as u8], name].concat()
}

fn script_name(script: &Script) -> Vec<u8> {
    [STORED_SCRIPT_PREFIX, &hex(&script.sha)].concat()
}

/// One version of an ACL user, function library or script in a CL.DEFINE request. An empty body
/// means that it was removed.
struct DefinitionEntry<'a> {
    section: Section,
    name: &'a [u8],
    body: &'a [u8],
    time: u64,
}

impl<'a> DefinitionEntry<'a> {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.section as u8);
        out.extend(self.time.to_le_bytes());
        put_string(out, self.name);
        put_string(out, self.body);
    }

    fn decode(bytes: &mut Bytes<'a>) -> Option<Self> {
        let (section, time) = (Section::numbered(bytes.u8()?)?, bytes.u64()?);
        let (name, body) = (take_string(bytes)?, take_string(bytes)?);
        (section != Section::Setting || name.starts_with(STORED_SCRIPT_PREFIX)).then_some(Self {
            section,
            name,
            body,
            time,
        })
    }

    fn stamp(&self) -> Stamp {
        Stamp::new(self.time, self.body)
    }
}

/// A view of a shard's ACL users, function libraries and scripts, which builds the CL.DEFINE
/// requests that share them with the other primaries.
#[derive(Clone, Copy)]
pub struct SharedDefinitions<'a>(&'a Shard);

impl<'a> SharedDefinitions<'a> {
    /// Creates a view of the ACL users, function libraries and scripts that `shard` stores.
    pub fn of(shard: &'a Shard) -> Self {
        Self(shard)
    }

    /// Builds the `CL.DEFINE STAMP` request that assigns new versions to the locally changed ACL
    /// users, function libraries and scripts. Returns it with those versions, or `None` if nothing
    /// has changed.
    ///
    /// A script that is only cached enters the catalog with its stamp. Without room for that, it is left
    /// to a later request.
    pub fn stamp_request(self, wall_us: u64) -> Option<(Vec<u8>, DefinitionVersions)> {
        let ids = self.ids();
        let changed = ids.iter().filter(|(section, name)| self.has_local_change(*section, name));
        let entries = changed.map(|(section, name)| {
            let next = self.stamp(*section, name).map_or(0, |stamp| stamp.time.saturating_add(1));
            let body = self.body(*section, name);
            DefinitionEntry { section: *section, name, body, time: wall_us.max(next) }
        });

        let mut room_left = room::left(Need::Write).saturating_sub(room_beside_catalog(self.0, 0));
        let fits = |entry: &DefinitionEntry<'_>| {
            let is_stored = self.0.store.catalog.get(entry.section, entry.name).is_some();
            if is_stored || entry.body.is_empty() {
                return true;
            }

            let Some(rest) = room_left.checked_sub(stored_script_bytes(self.0, entry.body)) else {
                return false;
            };
            room_left = rest;
            true
        };

        request(b"STAMP", entries.filter(fits))
    }

    /// Whether a local change still has no stamp.
    pub fn has_unstamped_changes(self) -> bool {
        self.ids().iter().any(|(section, name)| self.has_local_change(*section, name))
    }

    /// Builds the `CL.DEFINE MERGE` request that sends another primary the ACL users, function
    /// libraries and scripts whose current versions are not in `confirmed`. Returns it with those
    /// versions, or `None` if there are none.
    pub fn merge_request(
        self,
        confirmed: &DefinitionVersions,
    ) -> Option<(Vec<u8>, DefinitionVersions)> {
        let ids = self.ids();
        let entries = ids.iter().filter_map(|id| self.unconfirmed_entry(id, confirmed));

        // Users come first.
        let mut has_users = false;
        let mut code_bytes = 0;
        let entries = entries.take_while(|entry| {
            match entry.section {
                Section::User => has_users = true,
                _ => code_bytes += entry.body.len(),
            }
            !has_users || code_bytes <= CODE_BYTES_BESIDE_USERS
        });

        request(b"MERGE", entries)
    }

    /// Like [`Self::merge_request`], with only the removals. A full primary accepts these, and they may
    /// free the room for the rest.
    pub fn removal_request(
        self,
        confirmed: &DefinitionVersions,
    ) -> Option<(Vec<u8>, DefinitionVersions)> {
        let ids = self.ids();
        let entries = ids.iter().filter_map(|id| self.unconfirmed_entry(id, confirmed));

        request(b"MERGE", entries.filter(|entry| entry.body.is_empty()))
    }

    /// The current version of a definition, if it has a stamp that is not in `confirmed`.
    fn unconfirmed_entry(
        self,
        id: &'a DefinitionId,
        confirmed: &DefinitionVersions,
    ) -> Option<DefinitionEntry<'a>> {
        let (section, name) = id;
        let stamp = self.stamp(*section, name).filter(|it| confirmed.get(id) != Some(it))?;
        let body = self.body(*section, name);

        let entry = DefinitionEntry { section: *section, name, body, time: stamp.time };
        stamp.describes(body).then_some(entry)
    }

    /// Removes the versions whose stamps this primary has dropped.
    pub fn retain_stamped(self, versions: &mut DefinitionVersions) {
        versions.retain(|(section, name), _| self.stamp(*section, name).is_some());
    }

    /// The catalog names of the oldest stamps of removed scripts, beyond [`MAX_REMOVED_SCRIPTS`].
    fn excess_script_stamps(self) -> Vec<Vec<u8>> {
        let prefix = stamp_name(Section::Setting, &[]);
        let names = self.0.store.catalog.iter(Section::Setting).map(|(name, _)| name);
        let stamps = names.filter_map(|name| {
            let stamp = self.stamp(Section::Setting, name.strip_prefix(&prefix[..])?)?;
            stamp.describes(&[]).then_some((stamp, name))
        });
        let mut removed: Vec<_> = stamps.collect();
        removed.sort_unstable();
        removed.iter().rev().skip(MAX_REMOVED_SCRIPTS).map(|(_, name)| name.to_vec()).collect()
    }

    /// The IDs of all ACL users, function libraries and scripts to share with other primaries,
    /// including removed ones that still have a version record.
    fn ids(self) -> BTreeSet<DefinitionId> {
        let catalog = &self.0.store.catalog;
        let names = |section| catalog.iter(section).map(move |(name, _)| (section, name.to_vec()));
        let settings = names(Section::Setting).filter_map(|(section, name)| {
            match name.strip_prefix(STAMP).and_then(<[u8]>::split_first) {
                Some((section, name)) => Some((Section::numbered(*section)?, name.to_vec())),
                None => name.starts_with(STORED_SCRIPT_PREFIX).then_some((section, name)),
            }
        });
        // Scripts that were loaded before the cache was replicated are only cached.
        let has_room = self.0.has_room_for_scripts();
        let cached = self.0.scripts.loaded().filter(|_| has_room);
        let cached = cached.map(|script| (Section::Setting, script_name(script)));
        names(Section::User).chain(names(Section::Library)).chain(settings).chain(cached).collect()
    }

    fn body(self, section: Section, name: &[u8]) -> &'a [u8] {
        let cached = || {
            let sha = from_hex(
                name.strip_prefix(STORED_SCRIPT_PREFIX).filter(|_| section == Section::Setting)?,
            )?;
            self.0.scripts.get_loaded(&sha).map(|script| &*script.text)
        };
        self.0.store.catalog.get(section, name).or_else(cached).unwrap_or_default()
    }

    fn stamp(self, section: Section, name: &[u8]) -> Option<Stamp> {
        let stored = self.0.store.catalog.get(Section::Setting, &stamp_name(section, name))?;
        let mut bytes = Bytes(stored);
        Some(Stamp { time: bytes.u64()?, digest: bytes.u64()? })
    }

    fn has_local_change(self, section: Section, name: &[u8]) -> bool {
        let body = self.body(section, name);
        self.stamp(section, name).map_or(!body.is_empty(), |stamp| !stamp.describes(body))
    }
}

fn request<'a>(
    mode: &[u8],
    entries: impl Iterator<Item = DefinitionEntry<'a>>,
) -> Option<(Vec<u8>, DefinitionVersions)> {
    let (mut payload, mut versions) = (Vec::new(), DefinitionVersions::new());
    for entry in entries {
        entry.encode(&mut payload);
        versions.insert((entry.section, entry.name.to_vec()), entry.stamp());
        if payload.len() >= REQUEST_BYTES {
            break;
        }
    }
    let mut request = Reply::default();
    request.array(3);
    [b"CL.DEFINE", mode, &payload].iter().for_each(|word| request.bulk(word));
    (!versions.is_empty()).then_some((request.bytes, versions))
}

/// Whether a session may send CL.DEFINE, which only the nodes themselves may.
pub(in crate::command) fn may_define(session: &Session) -> bool {
    session.is_remote || session.username() == BACKUP_USER
}

/// The code of the new or longer libraries and scripts in a CL.DEFINE that needs room for them.
/// The other primary repeats a request that is refused.
pub(in crate::command) fn added_code<'a>(
    shard: &Shard,
    args: &Args<'a>,
) -> impl Iterator<Item = &'a [u8]> {
    let local = SharedDefinitions::of(shard);
    let mut payload = Bytes(args.at(2));
    let entries: Vec<_> = std::iter::from_fn(|| DefinitionEntry::decode(&mut payload)).collect();

    let needs_room = args.at(1) == b"MERGE" && entries.iter().all(|it| it.section != Section::User);
    let is_added = move |it: &DefinitionEntry<'_>| {
        it.body.len() > local.body(it.section, it.name).len()
            && local.stamp(it.section, it.name) < Some(it.stamp())
    };

    entries.into_iter().filter(move |it| needs_room && is_added(it)).map(|it| it.body)
}

pub(crate) fn define(c: &mut Context<'_>) -> Result<(), CommandError> {
    if !may_define(c.session) {
        return Err(CommandError::Text("ERR Only the nodes of a cluster may send this command"));
    }
    c.shard.check_new_formats()?;
    let (is_merge, mut payload) = (c.args.at(1) == b"MERGE", Bytes(c.args.at(2)));
    let mut entries = Vec::new();
    while !payload.0.is_empty() {
        entries.push(DefinitionEntry::decode(&mut payload).ok_or(CommandError::Syntax)?);
    }
    let local = SharedDefinitions::of(c.shard);
    entries.retain(|it| {
        let is_current = is_merge || local.body(it.section, it.name) == it.body;
        is_current && local.stamp(it.section, it.name) < Some(it.stamp())
    });
    // A local change stays. It gets a stamp above this one.
    let is_adopted = |it: &&DefinitionEntry<'_>| {
        c.shard.store.catalog.get(it.section, it.name).unwrap_or_default() != it.body
            && (!local.has_local_change(it.section, it.name)
                || local.body(it.section, it.name) == it.body)
    };
    let adopted: Vec<&DefinitionEntry<'_>> = entries.iter().filter(is_adopted).collect();
    // A function may move from one replaced library to another.
    let libraries = adopted.iter().filter(|entry| entry.section == Section::Library);
    libraries.for_each(|entry| c.shard.scripts.libraries.remove(entry.name));
    adopted.into_iter().for_each(|entry| adopt(c, entry));
    for entry in &entries {
        let Stamp { time, digest } = entry.stamp();
        let stamp = [time.to_le_bytes(), digest.to_le_bytes()].concat();
        c.shard.define(Section::Setting, &stamp_name(entry.section, entry.name), &stamp);
    }
    if entries.iter().any(|entry| entry.section == Section::Setting && entry.body.is_empty()) {
        for name in SharedDefinitions::of(c.shard).excess_script_stamps() {
            c.shard.define(Section::Setting, &name, &[]);
        }
    }
    c.reply.ok();
    Ok(())
}

fn adopt(c: &mut Context<'_>, DefinitionEntry { section, name, body, .. }: &DefinitionEntry<'_>) {
    let was_open = c.shard.users.default_user().is_open();
    c.shard.define(*section, name, body);
    c.shard.catalog_changes.mark_received(*section, name);
    if *section != Section::User {
        return;
    }
    // The primary of a new replica set may have admitted clients without a password.
    let has_lost_access = match *name == DEFAULT_USER {
        true => was_open && !c.shard.users.default_user().is_open(),
        false => body.is_empty(),
    };
    if has_lost_access {
        close_clients(c, |session| session.username() == *name);
    }
    close_denied_subscribers(c, name);
}

impl Shard {
    /// Whether this shard belongs to a primary of a sharded cache that can currently exchange ACL
    /// users, function libraries and scripts with the other primaries.
    pub fn shares_definitions(&self) -> bool {
        self.is_sharded() && self.stores_scripts() && !self.store.catalog.has_changes()
    }

    /// Whether this node is a primary that may currently write loaded scripts, and the version
    /// records of shared users, libraries and scripts, to its journal.
    pub(in crate::command) fn stores_scripts(&self) -> bool {
        self.replication.as_ref().is_some_and(|it| it.topology.incompatible_node.is_none())
            && self.availability == Availability::Open
    }

    fn has_room_for_scripts(&self) -> bool {
        self.scripts.len() <= MAX_SCRIPTS && self.scripts.text_bytes() <= MAX_SCRIPT_BYTES
    }

    /// Stores a script of SCRIPT LOAD, so that the replicas get it.
    pub(in crate::command) fn store_script(&mut self, script: &Script) {
        let name = script_name(script);
        if self.stores_scripts()
            && !script.text.is_empty()
            && self.store.catalog.get(Section::Setting, &name).is_none()
            && self.has_room_for_scripts()
            && self.check_new_formats().is_ok()
        {
            self.define(Section::Setting, &name, &script.text);
        }
    }

    /// Removes the scripts that SCRIPT LOAD has stored for replication. Does nothing while this
    /// node cannot write such changes to its journal.
    pub(in crate::command) fn remove_stored_scripts(&mut self) {
        let names = self.store.catalog.iter(Section::Setting).map(|(name, _)| name);
        let names: Vec<_> =
            names.filter(|name| name.starts_with(STORED_SCRIPT_PREFIX)).map(Vec::from).collect();
        if self.availability == Availability::Open {
            names.iter().for_each(|name| self.define(Section::Setting, name, &[]));
        }
    }

    /// Loads a script into the script cache, or unloads it, after its stored entry `name` in
    /// [`Section::Setting`] has changed. Ignores entries that are not scripts.
    pub(in crate::command) fn follow_stored_script(
        &mut self,
        name: &[u8],
    ) -> Result<(), CommandError> {
        let Some(sha) = name.strip_prefix(STORED_SCRIPT_PREFIX).and_then(from_hex) else {
            return Ok(());
        };
        match self.store.catalog.get(Section::Setting, name) {
            Some(text) => self.scripts.learn(text, true).map(drop),
            None => {
                self.scripts.unload(&sha);
                Ok(())
            }
        }
    }
}
