//! Validates that every index in a compiled configuration is in range.
//!
//! rkyv has already checked the layout. This ensures that reading never panics and every search
//! terminates.

#![forbid(unsafe_code)]

use super::tables::{ArchivedConfig, ArchivedHashEntry, ArchivedRange, HostKind, NONE};

type Check = Result<(), &'static str>;

impl ArchivedConfig {
    /// Checks that every index in the archive is in range.
    ///
    /// # Errors
    ///
    /// Names the table with an invalid reference.
    pub(super) fn check(&self) -> Check {
        ensure(std::str::from_utf8(&self.text).is_ok(), "text")?;
        self.check_search()?;
        self.check_rules()?;
        self.check_rest()?;
        table(&self.host_table, self.hosts.len(), "table of hosts")?;
        table(&self.path_table, self.paths.len(), "table of places")?;
        table(&self.limit_table, self.limits.len(), "table of limits")
    }

    fn check_search(&self) -> Check {
        for port in self.ports.iter() {
            ensure(port.number.to_native() <= 0xffff, "port")?;
            within(&port.listeners, self.listeners.len(), "port")?;
        }
        for listener in self.listeners.iter() {
            self.text_at(&listener.name)?;
            self.text_at(&listener.hostname)?;
            row(listener.any.to_native(), self.hosts.len(), "listener")?;
            within(&listener.wildcard_lengths, self.lengths.len(), "listener")?;
        }
        for (n, host) in self.hosts.iter().enumerate() {
            ensure((host.listener.to_native() as usize) < self.listeners.len(), "host")?;
            self.text_at(&host.pattern)?;
            row(host.root.to_native(), self.paths.len(), "root of a host")?;
            within(&host.patterns, self.paths.len(), "patterns of a host")?;
            // An earlier row, so that following parents ends.
            row(host.parent.to_native(), n, "parent of a host")?;
            let any = host.kind == HostKind::Any;
            ensure(!any || host.parent.to_native() == NONE, "parent of a host")?;
        }
        for (n, place) in self.paths.iter().enumerate() {
            ensure((place.host.to_native() as usize) < self.hosts.len(), "place")?;
            self.text_at(&place.path)?;
            row(place.parent.to_native(), n, "parent of a place")?;
            within(&place.matches, self.matches.len(), "place")?;
            row(place.pattern.to_native(), self.patterns.len(), "place")?;
        }
        for route_match in self.matches.iter() {
            self.text_at(&route_match.string_prefix)?;
            self.text_at(&route_match.method)?;
            within(&route_match.headers, self.field_matches.len(), "candidate")?;
            within(&route_match.params, self.field_matches.len(), "candidate")?;
            within(&route_match.header_patterns, self.field_patterns.len(), "candidate")?;
            ensure((route_match.rule.to_native() as usize) < self.rules.len(), "candidate")?;
        }
        for condition in self.field_matches.iter() {
            self.text_at(&condition.name)?;
            self.text_at(&condition.value)?;
        }
        for condition in self.field_patterns.iter() {
            self.text_at(&condition.name)?;
            row(condition.pattern.to_native(), self.patterns.len(), "candidate")?;
        }
        self.patterns.iter().try_for_each(|pattern| self.text_at(pattern))
    }

    fn check_rules(&self) -> Check {
        for rule in self.rules.iter() {
            self.text_at(&rule.route)?;
            self.text_at(&rule.name)?;
            within(&rule.weighted_backends, self.weighted_backends.len(), "shares of a rule")?;
            within(&rule.limits, self.rule_limits.len(), "limits of a rule")?;
            row(rule.filters.to_native(), self.filters.len(), "filters of a rule")?;
            let mut last = 0;
            for share in rule.weighted_backends.of(&self.weighted_backends) {
                ensure(share.upto.to_native() > last, "weights")?;
                last = share.upto.to_native();
            }
        }
        for share in self.weighted_backends.iter() {
            row(share.backend.to_native(), self.backends.len(), "share")?;
        }
        for limit in self.rule_limits.iter() {
            ensure((limit.to_native() as usize) < self.limits.len(), "limit of a rule")?;
        }
        Ok(())
    }

    fn check_rest(&self) -> Check {
        for backend in self.backends.iter() {
            self.text_at(&backend.name)?;
            within(&backend.members, self.members.len(), "backend")?;
            within(&backend.names, self.endpoint_names.len(), "backend")?;
            row(backend.health_check.to_native(), self.health_checks.len(), "backend")?;
            within(&backend.retry_statuses, self.retry_statuses.len(), "backend")?;
            row(backend.hash_key.to_native(), self.keys.len(), "backend")?;
        }
        self.endpoint_names.iter().try_for_each(|one| self.text_at(&one.name))?;
        for check in self.health_checks.iter() {
            self.text_at(&check.target)?;
            self.text_at(&check.host)?;
        }
        for member in self.members.iter() {
            ensure((member.to_native() as usize) < self.endpoints.len(), "member")?;
        }
        for limit in self.limits.iter() {
            self.text_at(&limit.name)?;
            within(&limit.keys, self.keys.len(), "keys of a limit")?;
        }
        for key in self.keys.iter() {
            if let super::tables::ArchivedKey::Header(name)
            | super::tables::ArchivedKey::Query(name)
            | super::tables::ArchivedKey::Claim(name) = key
            {
                self.text_at(name)?;
            }
        }
        Ok(())
    }

    fn text_at(&self, range: &ArchivedRange) -> Check {
        within(range, self.text.len(), "text")?;
        let start = range.start.to_native() as usize;
        let end = start + range.len.to_native() as usize;
        // UTF-8 continuation bytes begin with the bits 10.
        let is_boundary = |at: usize| self.text.get(at).is_none_or(|byte| byte & 0xc0 != 0x80);
        ensure(is_boundary(start) && is_boundary(end), "text")
    }
}

fn ensure(holds: bool, what: &'static str) -> Check {
    if holds { Ok(()) } else { Err(what) }
}

/// Checks that `row` is below `len`, or is [`NONE`].
fn row(row: u32, len: usize, what: &'static str) -> Check {
    ensure(row == NONE || (row as usize) < len, what)
}

fn within(range: &ArchivedRange, len: usize, what: &'static str) -> Check {
    let end = range.start.to_native().checked_add(range.len.to_native());
    ensure(end.is_some_and(|end| end as usize <= len), what)
}

fn table(slots: &[ArchivedHashEntry], rows: usize, what: &'static str) -> Check {
    ensure(slots.len().is_power_of_two(), what)?;
    slots.iter().try_for_each(|slot| row(slot.row.to_native(), rows, what))
}
