//! The workloads of `corelane-bench scaling`.

use crate::options::LoadOptions;

/// A load that is run against each server and thread count.
pub(crate) struct Workload {
    /// Name on the command line.
    pub(crate) name: &'static str,
    pub(crate) title: &'static str,
    pub(super) kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A command template that memcached also supports, and its pipeline depth. `{others}` expands
    /// to 19 more keys.
    KeyValue(&'static str, u32),
    Redis(&'static str),
    /// Two writes of different keys between MULTI and EXEC.
    Transaction,
    /// PUBLISH to [`CHANNEL`], which has subscribers.
    Publish,
    /// Job processing by the BullMQ queue library, run in Node.js.
    BullMq,
    /// HTTP requests through a route whose rate limit is never reached.
    Proxy,
}

pub(super) const CHANNEL: &str = "news";
const TRANSACTION_COMMANDS: u32 = 2;

const fn workload(name: &'static str, title: &'static str, kind: Kind) -> Workload {
    Workload { name, title, kind }
}

/// All workloads of the scaling benchmark. Their Lua scripts contain no spaces, because a space
/// would split the command template's argument.
pub(crate) const WORKLOADS: [Workload; 11] = [
    workload("get", "GET", Kind::KeyValue("GET {key}", 1)),
    workload("set", "SET", Kind::KeyValue("SET {key} {value}", 1)),
    workload("get-pipelined", "GET, pipeline of 32", Kind::KeyValue("GET {key}", 32)),
    workload("set-pipelined", "SET, pipeline of 32", Kind::KeyValue("SET {key} {value}", 32)),
    workload("mget", "MGET of 20", Kind::KeyValue("MGET {key} {others}", 1)),
    workload("multi", "MULTI with two SETs", Kind::Transaction),
    workload(
        "script",
        "script with two keys",
        Kind::Redis(
            "EVAL redis.call('set',KEYS[1],ARGV[1]);return(redis.call('get',KEYS[2])) \
             2 {key} {other} {value}",
        ),
    ),
    workload(
        "script-names",
        "script that builds key names",
        Kind::Redis(
            "EVAL redis.call('set',ARGV[1]..':a',1);return(redis.call('get',ARGV[1]..':b')) 0 {key}",
        ),
    ),
    workload("publish", "PUBLISH to 4 subscribers", Kind::Publish),
    workload("bullmq", "BullMQ job, no hash tags", Kind::BullMq),
    workload("proxy", "rate-limited proxy route", Kind::Proxy),
];

impl Kind {
    /// Returns `base` with the requests of this workload.
    pub(super) fn load(self, base: &LoadOptions) -> LoadOptions {
        let mut load = base.clone();
        let command = match self {
            Kind::KeyValue(command, depth) => {
                load.pipeline = Some(depth.to_string());
                command.replace("{others}", &"{other} ".repeat(19))
            }
            Kind::Redis(command) => command.to_owned(),
            Kind::Transaction => {
                load.transaction = Some(TRANSACTION_COMMANDS.to_string());
                "SET {key} {value}".to_owned()
            }
            Kind::Publish => format!("PUBLISH {CHANNEL} {{value}}"),
            Kind::BullMq | Kind::Proxy => return load,
        };
        LoadOptions { command: vec![command], fill: true, ..load }
    }

    /// Number of Redis commands that count as one request of this workload: 1, or a whole
    /// transaction including MULTI and EXEC.
    pub(super) fn commands(self) -> u32 {
        if self == Kind::Transaction { TRANSACTION_COMMANDS + 2 } else { 1 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Plan;

    #[test]
    fn every_workload_has_a_valid_plan() {
        for workload in &WORKLOADS {
            let base = LoadOptions { closed: true, ..LoadOptions::default() };
            let mut load = workload.kind.load(&base);
            Plan::new(&load).unwrap();
            load.url = Some("memcached://127.0.0.1".into());
            let is_shared = matches!(workload.kind, Kind::KeyValue(..));
            assert!(!is_shared || Plan::new(&load).is_ok(), "{}", workload.name);
        }
    }
}
