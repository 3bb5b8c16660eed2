//! Stores a key's memcached flags and CAS token in RDB files, as an auxiliary field before the key,
//! which Redis and Valkey skip.

use super::{mark, put_string};
use crate::store::ItemMeta;

pub(super) const FIELD: &[u8] = b"corelane-item";

/// Appends the auxiliary field with the next key's memcached metadata, unless the metadata is
/// empty.
pub(crate) fn put_meta(out: &mut Vec<u8>, meta: ItemMeta) {
    if !meta.is_empty() {
        out.push(mark::NOTE);
        put_string(out, FIELD);
        put_string(out, format!("{} {} {}", meta.flags, meta.cas, meta.state).as_bytes());
    }
}

pub(super) fn parse_meta(value: &[u8]) -> Option<ItemMeta> {
    let mut words = str::from_utf8(value).ok()?.split(' ');
    let (flags, cas) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
    Some(ItemMeta { flags, cas, state: words.next()?.parse().ok()? })
}
