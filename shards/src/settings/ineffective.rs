//! Finds the values of CONFIG SET that are accepted, as scripts for Redis expect, but cannot take effect.

#![forbid(unsafe_code)]

use super::{Parameter, Settings, UNUSED};

impl Settings {
    /// Why `value`, which has just been set, has no effect on this node; `None` if it has one.
    pub(crate) fn why_ineffective(&self, parameter: &Parameter, value: &[u8]) -> Option<String> {
        let is_unused = UNUSED.iter().any(|unused| unused.name() == parameter.name);
        let is_default = || (parameter.get)(self) == (parameter.get)(&Settings::default());

        let reason = match parameter.name {
            "maxclients" => {
                let limit = self.sources.client_limit.filter(|limit| *limit < self.maxclients)?;
                return Some(format!(
                    "the limit of open files allows only {limit} clients; raise `ulimit -n`, and restart"
                ));
            }
            "stop-writes-on-bgsave-error" if !is_default() && !self.is_journal_optional() => {
                "only `corelane redis-server` without appendonly accepts writes that it cannot store"
            }
            "save" if !self.save.is_empty() && self.redis_server.is_none() => {
                "only `corelane redis-server` has save points"
            }
            "masterauth" | "masteruser" if !value.is_empty() => "no node logs in to a primary",
            "list-compress-depth" if !is_default() => "lists are never compressed",
            _ if is_unused && !is_default() => "it tunes a mechanism that Corelane does not have",
            _ => return None,
        };
        Some(reason.into())
    }
}

#[cfg(test)]
mod tests {
    use super::super::parameter;
    use super::*;

    #[test]
    fn only_a_value_without_an_effect_has_a_reason() {
        for (name, value, is_ineffective) in [
            ("maxclients", "191", false),
            ("maxclients", "192", true),
            ("stop-writes-on-bgsave-error", "yes", false),
            ("stop-writes-on-bgsave-error", "no", true),
            ("hz", "10", false),
            ("hz", "50", true),
            ("masterauth", "secret", true),
            ("timeout", "5", false),
        ] {
            let mut settings = Settings::default();
            settings.sources.client_limit = Some(191);

            let parameter = parameter(name).unwrap();
            parameter.set.unwrap()(&mut settings, value.as_bytes()).unwrap();

            let reason = settings.why_ineffective(parameter, value.as_bytes());
            assert_eq!(reason.is_some(), is_ineffective, "{name} {value}");
        }
    }
}
