//! Finds the limit and the bucket of a descriptor.
//!
//! A limit with the field `descriptor` matches by domain, keys and values. Any other matches if the
//! descriptor's first value is its name, and the further values are then its key.

use std::collections::{HashMap, HashSet};

use routing::config::limits::{DescriptorMatch, EntryMatch};
use routing::config::{CompiledConfig, LimitId};

use super::messages::Entry;
use crate::ActiveConfig;

type Bytes = Box<[u8]>;

/// The limits that have the field `descriptor`.
#[derive(Debug, Default)]
pub(crate) struct DescriptorTree {
    domains: HashMap<Bytes, Node>,
    limits: HashSet<LimitId>,
}

/// The limits whose descriptors begin with the same entries.
#[derive(Debug, Default)]
struct Node {
    /// The limit whose descriptor ends here.
    limit: Option<LimitId>,
    by_key: HashMap<Bytes, Branches>,
}

/// The continuations of a [`Node`] with one key.
#[derive(Debug, Default)]
struct Branches {
    by_value: HashMap<Bytes, Node>,
    /// The entries without a value, each with its exceptions.
    variables: Vec<(HashSet<Bytes>, Node)>,
}

/// The limit of a descriptor.
pub(super) struct Matched<'a> {
    pub(super) limit: LimitId,
    /// The values that select the bucket.
    pub(super) key: Vec<&'a [u8]>,
}

impl DescriptorTree {
    pub(crate) fn of(config: &CompiledConfig) -> Self {
        let mut tree = Self::default();
        for id in (0..config.limits()).map(LimitId) {
            if let Some(descriptor) = config.limit(id).descriptor() {
                tree.insert(&descriptor, id);
            }
        }
        tree
    }

    fn insert(&mut self, descriptor: &DescriptorMatch, limit: LimitId) {
        let root = self.domains.entry(descriptor.domain.as_bytes().into()).or_default();
        descriptor.entries.iter().fold(root, Node::child).limit.get_or_insert(limit);
        self.limits.insert(limit);
    }

    /// Whether any limit has a descriptor in this domain.
    pub(super) fn has_domain(&self, domain: &[u8]) -> bool {
        self.domains.contains_key(domain)
    }

    fn find<'a>(&self, domain: &[u8], entries: &'a [Entry]) -> Option<Matched<'a>> {
        self.domains.get(domain)?.find(entries)
    }
}

impl Node {
    fn child<'n>(&'n mut self, entry: &EntryMatch) -> &'n mut Self {
        let branches = self.by_key.entry(entry.key.as_bytes().into()).or_default();
        if let Some(value) = &entry.value {
            return branches.by_value.entry(value.as_bytes().into()).or_default();
        }

        let except: HashSet<Bytes> = entry.except.iter().map(|it| it.as_bytes().into()).collect();
        let variables = &mut branches.variables;
        let index = variables.iter().position(|(it, _)| *it == except).unwrap_or(variables.len());
        if index == variables.len() {
            variables.push((except, Self::default()));
        }
        &mut variables[index].1
    }

    fn find<'a>(&self, entries: &'a [Entry]) -> Option<Matched<'a>> {
        let Some((entry, rest)) = entries.split_first() else {
            return self.limit.map(|limit| Matched { limit, key: Vec::new() });
        };
        let branches = self.by_key.get(&entry.key[..])?;
        let value = &entry.value[..];

        branches.by_value.get(value).and_then(|node| node.find(rest)).or_else(|| {
            let mut nodes = branches.variables.iter().filter(|(except, _)| !except.contains(value));
            let mut matched = nodes.find_map(|(_, node)| node.find(rest))?;
            matched.key.insert(0, value);
            Some(matched)
        })
    }
}

impl ActiveConfig {
    pub(super) fn match_descriptor<'a>(
        &self,
        domain: &[u8],
        entries: &'a [Entry],
    ) -> Option<Matched<'a>> {
        if let Some(matched) = self.descriptors.find(domain, entries) {
            return Some(matched);
        }

        let (name, key) = entries.split_first()?;
        let limit = self.config.limit_named(&name.value)?;
        let fits = [0, key.len()].contains(&self.config.limit(limit).keys().len());

        (fits && !self.descriptors.limits.contains(&limit))
            .then(|| Matched { limit, key: key.iter().map(|entry| &entry.value[..]).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses entries such as `a=1 b c!2`, where `!` precedes an exception.
    fn descriptor(text: &str) -> DescriptorMatch {
        let entry = |word: &str| {
            let mut parts = word.split('!').map(String::from);
            let first = parts.next().unwrap();
            let mut pair = first.split('=').map(String::from);
            EntryMatch { key: pair.next().unwrap(), value: pair.next(), except: parts.collect() }
        };
        DescriptorMatch { domain: "shop".into(), entries: text.split(' ').map(entry).collect() }
    }

    #[test]
    fn values_precede_variables_and_all_entries_must_match() {
        let mut tree = DescriptorTree::default();
        for (id, text) in (0..).zip(["ip!7", "ip=1", "plan=free user", "plan user=root"]) {
            tree.insert(&descriptor(text), LimitId(id));
        }
        let find = |domain: &str, text: &str| {
            let entry =
                |it: EntryMatch| Entry { key: it.key.into(), value: it.value.unwrap().into() };
            let entries: Vec<_> = descriptor(text).entries.into_iter().map(entry).collect();
            let matched = tree.find(domain.as_bytes(), &entries)?;
            Some((matched.limit.0, matched.key.concat()))
        };

        assert_eq!(find("shop", "ip=2"), Some((0, b"2".to_vec())));
        assert_eq!(find("shop", "ip=1"), Some((1, Vec::new())));
        assert_eq!(find("shop", "plan=free user=root"), Some((2, b"root".to_vec())));
        assert_eq!(find("shop", "plan=paid user=root"), Some((3, b"paid".to_vec())));

        for text in ["ip=7", "plan=free", "ip=2 user=a", "user=root plan=free"] {
            assert_eq!(find("shop", text), None, "{text}");
        }
        assert_eq!(find("other", "ip=2"), None);
    }
}
