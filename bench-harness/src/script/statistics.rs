//! The arguments of a script's `done(summary, latency, requests)`.

use hdrhistogram::Histogram;
use mlua::{Lua, MetaMethod, Table, UserData, UserDataFields, UserDataMethods, Value};

use crate::run::Outcome;

/// Nanoseconds per microsecond, the unit in which wrk reports times.
const NANOS_PER_MICRO: u64 = 1_000;

/// A distribution, with the fields and methods of wrk2's statistics object.
pub(super) struct Statistics {
    histogram: Histogram<u64>,
    /// Divisor that converts recorded values to the reported unit.
    scale: u64,
}

impl Statistics {
    fn quantile(&self, quantile: f64) -> u64 {
        self.histogram.value_at_quantile(quantile) / self.scale
    }
}

impl UserData for Statistics {
    fn add_fields<F: UserDataFields<Self>>(fields: &mut F) {
        fields.add_field_method_get("min", |_, this| Ok(this.histogram.min() / this.scale));
        fields.add_field_method_get("max", |_, this| Ok(this.histogram.max() / this.scale));
        fields
            .add_field_method_get("mean", |_, this| Ok(this.histogram.mean() / this.scale as f64));
        fields.add_field_method_get("stdev", |_, this| {
            Ok(this.histogram.stdev() / this.scale as f64)
        });
    }

    fn add_methods<M: UserDataMethods<Self>>(methods: &mut M) {
        methods
            .add_method("percentile", |_, this, percent: f64| Ok(this.quantile(percent / 100.0)));
        methods.add_meta_method(MetaMethod::Len, |_, this, ()| Ok(this.histogram.len()));
        // `latency[n]` is the n-th smallest sample.
        methods.add_meta_method(MetaMethod::Index, |_, this, index: Value| {
            let count = this.histogram.len();
            let rank = index.as_u64().filter(|rank| (1..=count).contains(rank));
            Ok(rank.map(|rank| this.quantile((rank as f64 - 0.5) / count as f64)))
        });
    }
}

/// Builds the arguments of the script's `done`: the summary, the latencies, and the threads'
/// request rates.
pub(super) fn arguments(
    lua: &Lua,
    outcome: &Outcome,
) -> mlua::Result<(Table, Statistics, Statistics)> {
    let counts = &outcome.record.counts;
    let errors = lua.create_table_from([
        ("connect", counts.sockets.connect),
        ("read", counts.sockets.read),
        ("write", counts.sockets.write),
        ("timeout", counts.sockets.timeout),
        ("status", counts.wrong_statuses()),
    ])?;
    let summary = lua.create_table_from([
        ("duration", outcome.measured.0 / NANOS_PER_MICRO),
        ("requests", counts.answered),
        ("bytes", counts.received),
    ])?;
    summary.set("errors", errors)?;
    let latency = Statistics { histogram: outcome.latency(), scale: NANOS_PER_MICRO };
    let rates = Statistics { histogram: outcome.record.thread_rates(outcome.measured), scale: 1 };
    Ok((summary, latency, rates))
}
